//! A file beside CRIU's images that holds one kind of state: JSON, a value for each process, by its PID at home.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use mosix_sys::procfs::innermost_pid;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The value for one process. Saved jobs fix its format.
pub(crate) trait SideFile: Serialize + DeserializeOwned {
    /// The name in the image directory.
    const NAME: &str;
    /// What a process loses without it.
    const SUBJECT: &str;

    fn store(all: &BTreeMap<i32, Self>, dir: &Path) -> io::Result<()> {
        if all.is_empty() { Ok(()) } else { fs::write(dir.join(Self::NAME), serde_json::to_vec(all)?) }
    }

    /// A missing file is an empty one.
    fn load(dir: &Path) -> io::Result<BTreeMap<i32, Self>> {
        match fs::read(dir.join(Self::NAME)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
            text => Ok(serde_json::from_slice(&text?)?),
        }
    }

    /// Calls `apply` for each of the restored `processes` that has a value. Returns the failures.
    fn apply(processes: &[i32], dir: &Path, mut apply: impl FnMut(i32, &Self) -> io::Result<()>) -> Vec<String> {
        let all = match Self::load(dir) {
            Ok(all) => all,
            Err(error) => return vec![format!("cannot restore {}: {}: {error}", Self::SUBJECT, Self::NAME)],
        };
        let failure = |pid: &i32| {
            let number = innermost_pid(*pid)?;
            let error = apply(*pid, all.get(&number)?).err()?;
            Some(format!("cannot restore {} of process {number}: {error}", Self::SUBJECT))
        };
        processes.iter().filter_map(failure).collect()
    }
}
