//! What outlives the daemon: rules, and terms for guests that differ from the configuration. One JSON file, which is replaced as a whole.

use std::path::Path;

use anyhow::Result;
use mosix_api::rules::{GuestTerms, RuleKind};
use mosix_scheduler::process::Process;
use serde::{Deserialize, Serialize};

use crate::state_file;

/// Of the file. It rises when an older daemon would misunderstand the content.
const VERSION: u32 = 1;

/// The file's content.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Kept {
    version: u32,
    /// Run of the machine to which process numbers belong.
    boot: String,
    /// Of rules.
    pub(super) last_id: u64,
    pub(super) rules: Vec<Rule>,
    pub(super) guests: GuestTerms,
}

/// One rule.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Rule {
    pub(super) id: u64,
    pub(super) kind: RuleKind,
    /// Who made it.
    pub(super) uid: u32,
    pub(super) who: Vec<Who>,
    /// Member names.
    pub(super) nodes: Vec<String>,
}

/// For whom a rule holds, with all descendants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Who {
    /// All processes of this program.
    Program(String),
    Process(Process),
}

impl Kept {
    /// Nothing.
    pub(super) fn new(boot: &str) -> Self {
        Self { version: VERSION, boot: boot.to_owned(), last_id: 0, rules: Vec::new(), guests: GuestTerms::default() }
    }

    /// What the daemon before has written; nothing if there was none. Processes of an earlier run of the machine are left out.
    ///
    /// # Errors
    /// As [`state_file::load`].
    pub(super) fn load(path: &Path, boot: &str) -> Result<Self> {
        let Some(mut kept) = state_file::load::<Self>(path, VERSION)? else { return Ok(Self::new(boot)) };
        if kept.boot != boot {
            kept.boot = boot.to_owned();
            for rule in &mut kept.rules {
                rule.who.retain(|who| matches!(who, Who::Program(_)));
            }
            kept.rules.retain(|rule| !rule.who.is_empty());
        }
        Ok(kept)
    }

    /// Replaces the file.
    ///
    /// # Errors
    /// As [`state_file::save`].
    pub(super) fn save(&self, path: &Path) -> Result<()> {
        state_file::save(path, self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(id: u64, who: Vec<Who>) -> Rule {
        Rule { id, kind: RuleKind::Avoid, uid: 7, who, nodes: vec!["ws3".into()] }
    }

    #[test]
    fn a_restart_keeps_all_and_a_reboot_keeps_programs() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rules.json");
        assert_eq!(Kept::load(&path, "a").unwrap(), Kept::new("a"));
        let process = || Who::Process(Process { pid: 5, started_ns: 77, name: "x".into() });
        let program = || Who::Program("make".into());
        let mut kept = Kept::new("a");
        kept.rules = vec![rule(1, vec![process()]), rule(2, vec![program(), process()])];
        kept.guests.max = Some(3);
        kept.save(&path).unwrap();
        kept.save(&path).unwrap();
        assert_eq!(Kept::load(&path, "a").unwrap(), kept);
        let later = Kept::load(&path, "b").unwrap();
        assert_eq!((later.rules, later.guests), (vec![rule(2, vec![program()])], kept.guests));
    }

    #[test]
    fn what_is_damaged_or_of_the_future_is_an_error_and_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rules.json");
        let mut text = serde_json::to_string(&Kept::new("a")).unwrap();
        for (bad, why) in [(text.split_off(20), "expected"), (r#"{"version":2,"laws":[]}"#.into(), "version 2"), (String::new(), "EOF")] {
            std::fs::write(&path, &bad).unwrap();
            let error = Kept::load(&path, "a").unwrap_err().to_string();
            assert!(error.contains(why), "{bad}: {error}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), bad);
        }
    }
}
