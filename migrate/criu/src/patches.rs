//! Checks that a CRIU program has all our patches.
//!
//! `criu --version` prints their names (see `patches/README.md`). Asking costs one start of the program (about 3 ms), so the answer is kept
//! for as long as the file stays the same.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::OnceLock;

use antidote::Mutex;

use crate::Criu;
use crate::swrk::CriuError;

/// The names of the patches, in their order.
const NAMES: [&str; 50] = [
    "mosix-kerndat",
    "mosix-no-breakpoints",
    "mosix-rlimits",
    "mosix-skeleton",
    "mosix-trust",
    "mosix-smaps",
    "mosix-premem",
    "mosix-shared",
    "mosix-zombies",
    "mosix-cow",
    "mosix-cont",
    "mosix-timers",
    "mosix-ttin",
    "mosix-timerfd",
    "mosix-joined",
    "mosix-owners",
    "mosix-threads",
    "mosix-ended",
    "mosix-sockets",
    "mosix-guards",
    "mosix-elapsed",
    "mosix-folders",
    "mosix-failed",
    "mosix-sparse",
    "mosix-orphans",
    "mosix-uring",
    "mosix-detach",
    "mosix-personality",
    "mosix-oneshot",
    "mosix-pty",
    "mosix-packets",
    "mosix-options",
    "mosix-resets",
    "mosix-daemons",
    "mosix-stop",
    "mosix-lazy",
    "mosix-zombie-ids",
    "mosix-dispatch",
    "mosix-pty-owner",
    "mosix-squash",
    "mosix-mapped-locks",
    "mosix-mdwe",
    "mosix-ipc-owners",
    "mosix-container",
    "mosix-polled-ring",
    "mosix-untraced-root",
    "mosix-settings",
    "mosix-policies",
    "mosix-landlock",
    "mosix-interrupted",
];

/// Device, inode, size and time of change: another program at the same path differs in one of them.
type Identity = (u64, u64, u64, i64, i64);
/// Names of the patches that a program lacks.
type Missing = Vec<&'static str>;

impl Criu {
    /// Checks that the program has all our patches. Moves and saved jobs give wrong results with any other CRIU.
    ///
    /// # Errors
    /// The program lacks a patch, or does not start. The text names the remedy.
    pub fn require_patches(&self) -> Result<(), CriuError> {
        let missing = self.missing_patches()?;
        let problem = match missing.len() {
            0 => return Ok(()),
            count if count == NAMES.len() => "lacks the MOSIX patches".to_owned(),
            _ => format!("lacks some of the MOSIX patches ({})", missing.join(", ")),
        };
        Err(CriuError::Unsuitable { program: self.path.clone(), problem })
    }

    /// Checks that processes can be dumped and restored here: the kernel has the features of Linux 6.8, and the program our patches.
    ///
    /// # Errors
    /// What is missing, with the remedy.
    pub fn check_floor(&self) -> Result<(), String> {
        mosix_sys::kernel::check_floor()?;
        self.require_patches().map_err(|error| error.to_string())
    }

    /// Asks the program, or remembers.
    fn missing_patches(&self) -> Result<Missing, CriuError> {
        static KNOWN: OnceLock<Mutex<HashMap<PathBuf, (Identity, Missing)>>> = OnceLock::new();
        // A bare name is looked up by the system at each start: its file is not known here.
        let identity =
            std::fs::metadata(&self.path).ok().map(|meta| (meta.dev(), meta.ino(), meta.size(), meta.ctime(), meta.ctime_nsec()));
        let known = KNOWN.get_or_init(Mutex::default);
        if let Some(identity) = identity {
            let known = known.lock();
            if let Some((_, missing)) = known.get(&self.path).filter(|(seen, _)| *seen == identity) {
                return Ok(missing.clone());
            }
        }
        let (_, text) = self.describe()?;
        let listed = text.lines().find_map(|line| line.strip_prefix("Patches:")).unwrap_or_default();
        let missing: Missing = NAMES.into_iter().filter(|name| !listed.split_whitespace().any(|has| has == *name)).collect();
        if let Some(identity) = identity {
            known.lock().insert(self.path.clone(), (identity, missing.clone()));
        }
        Ok(missing)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use super::*;

    #[test]
    fn the_names_are_those_that_the_patches_add() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("patches");
        let mut files: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.sort();
        let text: String = files.iter().map(|file| fs::read_to_string(file).unwrap()).collect();
        let added = text.lines().filter_map(|line| line.strip_prefix("+\t\"")?.strip_suffix("\","));
        assert_eq!(added.filter(|name| name.starts_with("mosix-")).collect::<Vec<_>>(), NAMES);
    }

    #[test]
    fn each_program_at_a_path_is_judged_by_its_own_patches() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("criu");
        let judge = |script: &str| {
            let fresh = dir.path().join("new");
            fs::write(&fresh, format!("#!/bin/sh\n{script}\n")).unwrap();
            fs::set_permissions(&fresh, fs::Permissions::from_mode(0o755)).unwrap();
            fs::rename(&fresh, &path).unwrap();
            Criu::at(&path).require_patches().map_err(|error| error.to_string())
        };
        let with = |names: &[&str]| format!("echo Version: 4.2.1; echo Patches: {}", names.join(" "));
        for (script, problem) in [
            ("echo Version: 4.2.1".to_owned(), "lacks the MOSIX patches;"),
            (with(&NAMES[2..]), "(mosix-kerndat, mosix-no-breakpoints);"),
            ("echo libnet.so.1 is missing >&2; exit 127".to_owned(), "libnet.so.1 is missing"),
        ] {
            let why = judge(&script).unwrap_err();
            assert!(why.contains(path.to_str().unwrap()) && why.contains(problem) && why.contains("mosixctl build-criu"), "{why}");
        }
        assert_eq!(judge(&with(&NAMES[..])), Ok(()));
    }
}
