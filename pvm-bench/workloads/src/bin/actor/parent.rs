//! The parent, which never moves: it owns a program's directory, and removes from answers what differs between correct runs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::files::status;
use crate::sys::MAPPED_BYTES;
use crate::worker::{Outcome, answer, done, seen, summary};

/// Operations that can create a file.
const CREATING: [&str; 4] = ["open", "put", "mkdir", "symlink"];

#[derive(Default)]
pub(crate) struct Parent {
    dir: PathBuf,
    /// Every file that the program ever had, so that no inode number is used twice.
    pinned: BTreeMap<u64, File>,
    /// Device and inode numbers in the order of their first appearance.
    numbers: Vec<String>,
    /// Of the last TCP listener.
    port: u16,
}

impl Parent {
    pub(crate) fn run(&mut self, request: &str) -> String {
        answer(self.outcome(request))
    }

    fn outcome(&mut self, request: &str) -> Outcome {
        match request.split_once(' ').unwrap_or((request, "")) {
            ("create", dir) => {
                *self = Self { dir: dir.into(), ..Self::default() };
                fs::create_dir_all(self.dir.join("d"))?;
                for (name, length) in [("a", 5000), ("d/a", 100), ("locked", 100), ("mapped", MAPPED_BYTES)] {
                    fs::write(self.dir.join(name), vec![b'.'; length])?;
                }
                done(self.pin()?)
            }
            ("inspect", _) => {
                let describe = |path: PathBuf| {
                    let found = fs::symlink_metadata(&path)?;
                    let content = if found.is_file() { answer(fs::read(&path).map(|bytes| Some(summary(&bytes)))) } else { String::new() };
                    Ok(format!("{}: {} {content}", path.strip_prefix(&self.dir).unwrap_or(&path).display(), status(&found)))
                };
                seen(tree(&self.dir)?.into_iter().map(describe).collect::<io::Result<Vec<_>>>()?.join("; "))
            }
            ("remove", _) => done(fs::remove_dir_all(std::mem::take(self).dir)?),
            _ => Ok(None),
        }
    }

    /// Has a worker run `request` by `ask`.
    pub(crate) fn relay(&mut self, request: &str, ask: impl FnOnce(&str) -> String) -> String {
        let verb = request.split(' ').next().unwrap_or_default();
        let said = if verb == "tcp-connect" { ask(&format!("{request} {}", self.port)) } else { ask(request) };
        if verb == "tcp-listen"
            && let Some(port) = said.strip_prefix("ok ").and_then(|port| port.parse().ok())
        {
            self.port = port;
            return "ok".into();
        }
        if CREATING.contains(&verb)
            && let Err(error) = self.pin()
        {
            return format!("{said}, but home cannot list the directory: {error}");
        }
        said.split(' ').map(|word| if word.starts_with('#') { self.ordinal(word) } else { word.to_owned() }).collect::<Vec<_>>().join(" ")
    }

    fn ordinal(&mut self, number: &str) -> String {
        let index = self.numbers.iter().position(|known| known == number).unwrap_or_else(|| {
            self.numbers.push(number.to_owned());
            self.numbers.len() - 1
        });
        format!("#{index}")
    }

    fn pin(&mut self) -> io::Result<()> {
        for path in tree(&self.dir)? {
            let file = File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path)?;
            self.pinned.insert(file.metadata()?.ino(), file);
        }
        Ok(())
    }
}

/// All paths below `dir`, sorted.
fn tree(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            paths.extend(tree(&entry.path())?);
        }
        paths.push(entry.path());
    }
    paths.sort();
    Ok(paths)
}
