//! Terms on which a node takes processes of other homes.

use anyhow::{Result, bail};
use mosix_model::Hours;
use serde::{Deserialize, Serialize};

/// Longest time without use of keyboard, mouse and console: a week, in minutes.
const MAX_IDLE_MIN: u64 = 7 * 24 * 60;

/// Limits for guests. `mosixctl guests` can change them while the daemon runs.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Guests {
    /// Maximum number; absent: no limit.
    pub max: Option<u16>,
    /// Maximum memory of all guests together; absent: no limit.
    pub memory_mib: Option<u64>,
    /// Times of the week, in local time, at which guests may be here.
    pub welcome: Hours,
    /// Guests leave when keyboard, mouse or console are used, and may come back after so many minutes without; 0: they stay.
    pub idle_min: u64,
    /// Files whose readers show such use: devices of which the kernel tells that somebody has read from them. `*` at the end is a wildcard.
    pub console: Vec<String>,
}

impl Default for Guests {
    fn default() -> Self {
        let console = ["/dev/input/event*", "/dev/tty1", "/dev/tty2", "/dev/tty3", "/dev/tty4", "/dev/tty5", "/dev/tty6"];
        Self { max: None, memory_mib: None, welcome: Hours::default(), idle_min: 0, console: console.map(str::to_owned).into() }
    }
}

impl Guests {
    pub(crate) fn check(&self) -> Result<()> {
        if self.idle_min > MAX_IDLE_MIN {
            bail!("guests.idle_min = {} is above {MAX_IDLE_MIN}, a week", self.idle_min);
        }
        if let Some(path) = self.console.iter().find(|path| !path.starts_with('/')) {
            bail!("guests.console: {path:?} is not an absolute path");
        }
        Ok(())
    }
}
