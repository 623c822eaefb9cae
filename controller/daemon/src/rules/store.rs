//! What outlives the daemon: rules, and terms for guests that differ from the configuration. One JSON file, which is replaced as a whole.

use std::path::Path;

use anyhow::Result;
use mosix_api::stored::node::{StoredRules, VERSION, Who};

use crate::state_file;

/// What the daemon before has written; nothing if there was none. Processes of an earlier run of the machine are left out.
///
/// # Errors
/// As [`state_file::load`].
pub(super) fn load(path: &Path, boot: &str) -> Result<StoredRules> {
    let Some(mut kept) = state_file::load::<StoredRules>(path, VERSION)? else { return Ok(StoredRules::new(boot)) };
    if kept.boot != boot {
        kept.boot = boot.to_owned();
        for rule in &mut kept.rules {
            rule.who.retain(|who| matches!(who, Who::Program(_)));
        }
        kept.rules.retain(|rule| !rule.who.is_empty());
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mosix_api::rules::RuleKind;
    use mosix_api::stored::node::{Process, Rule};

    fn rule(id: u64, who: Vec<Who>) -> Rule {
        Rule { id, kind: RuleKind::Avoid, uid: 7, who, nodes: vec!["ws3".into()] }
    }

    #[test]
    fn a_restart_keeps_all_and_a_reboot_keeps_programs() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rules.json");
        assert_eq!(load(&path, "a").unwrap(), StoredRules::new("a"));
        let process = || Who::Process(Process { pid: 5, started_ns: 77, name: "x".into() });
        let program = || Who::Program("make".into());
        let mut kept = StoredRules::new("a");
        kept.rules = vec![rule(1, vec![process()]), rule(2, vec![program(), process()])];
        kept.guests.max = Some(3);
        state_file::save(&path, &kept).unwrap();
        state_file::save(&path, &kept).unwrap();
        assert_eq!(load(&path, "a").unwrap(), kept);
        let later = load(&path, "b").unwrap();
        assert_eq!((later.rules, later.guests), (vec![rule(2, vec![program()])], kept.guests));
    }

    #[test]
    fn what_is_damaged_or_of_the_future_is_an_error_and_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rules.json");
        let mut text = serde_json::to_string(&StoredRules::new("a")).unwrap();
        for (bad, why) in [(text.split_off(20), "expected"), (r#"{"version":2,"laws":[]}"#.into(), "version 2"), (String::new(), "EOF")] {
            std::fs::write(&path, &bad).unwrap();
            let error = load(&path, "a").unwrap_err().to_string();
            assert!(error.contains(why), "{bad}: {error}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), bad);
        }
    }
}
