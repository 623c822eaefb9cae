//! Whether a node balances by itself.

use serde::{Deserialize, Serialize};

/// What automatic balancing does. In files and JSON: `true`, `false` or `"observe"`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Setting", into = "Setting")]
pub enum Balancing {
    /// Nothing.
    Off,
    /// It decides, and says what it would have moved.
    Observe,
    /// It moves processes.
    #[default]
    On,
}

impl Balancing {
    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Observe => "observe",
            Self::On => "on",
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Setting {
    Switch(bool),
    Name(String),
}

impl TryFrom<Setting> for Balancing {
    type Error = String;

    fn try_from(setting: Setting) -> Result<Self, String> {
        match setting {
            Setting::Switch(true) => Ok(Self::On),
            Setting::Switch(false) => Ok(Self::Off),
            Setting::Name(name) => {
                let all = [Self::Off, Self::Observe, Self::On];
                let found = all.into_iter().find(|state| state.name() == name);
                found.ok_or_else(|| format!("{name:?} should be true, false or \"observe\""))
            }
        }
    }
}

impl From<Balancing> for Setting {
    fn from(state: Balancing) -> Self {
        match state {
            Balancing::Off => Self::Switch(false),
            Balancing::Observe => Self::Name(state.name().to_owned()),
            Balancing::On => Self::Switch(true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_is_written_as_before() {
        for (state, json) in [(Balancing::Off, "false"), (Balancing::Observe, "\"observe\""), (Balancing::On, "true")] {
            assert_eq!(serde_json::to_string(&state).unwrap(), json);
            assert_eq!(serde_json::from_str::<Balancing>(json).unwrap(), state);
        }
        let error = serde_json::from_str::<Balancing>("\"watch\"").unwrap_err().to_string();
        assert!(error.contains("should be true, false or"), "{error}");
    }
}
