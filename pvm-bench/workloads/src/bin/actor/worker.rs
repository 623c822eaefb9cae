//! A worker: its descriptors and mappings by name, and its loop.

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::os::fd::OwnedFd;
use std::str::FromStr;
use std::time::Duration;

use nix::errno::Errno;

use crate::sys::Mapping;
use crate::{files, streams};

/// What an operation observed; `None` if the request is unknown.
pub(crate) type Outcome = io::Result<Option<String>>;

pub(crate) struct Worker {
    /// Descriptors that outlive a program.
    inherited: BTreeMap<&'static str, File>,
    open: BTreeMap<String, File>,
    pub(crate) mappings: BTreeMap<String, Mapping>,
    pub(crate) wait: Duration,
}

impl Worker {
    pub(crate) fn new(inherited: Vec<(&'static str, OwnedFd)>, wait: Duration) -> Self {
        let inherited = inherited.into_iter().map(|(name, fd)| (name, fd.into())).collect();
        Self { inherited, open: BTreeMap::new(), mappings: BTreeMap::new(), wait }
    }

    pub(crate) fn serve(mut self, input: PipeReader, mut output: PipeWriter) -> io::Result<()> {
        for line in BufReader::new(input).lines() {
            let answer = answer(self.run(&line?.split(' ').collect::<Vec<_>>()));
            output.write_all(format!("{answer}\n").as_bytes())?;
        }
        Ok(())
    }

    fn run(&mut self, words: &[&str]) -> Outcome {
        match *words {
            ["enter", dir] => done(std::env::set_current_dir(dir)?),
            ["leave"] => {
                self.open.clear();
                self.mappings.clear();
                done(std::env::set_current_dir("/")?)
            }
            ["close", slot] => done(nix::unistd::close(self.open.remove(slot).ok_or(Errno::EBADF)?)?),
            _ => {
                for group in [files::by_name, files::by_descriptor, files::locks, files::mappings, streams::connect, streams::transfer] {
                    if let Some(seen) = group(self, words)? {
                        return Ok(Some(seen));
                    }
                }
                Ok(None)
            }
        }
    }

    pub(crate) fn file(&self, slot: &str) -> io::Result<&File> {
        Ok(self.open.get(slot).or_else(|| self.inherited.get(slot)).ok_or(Errno::EBADF)?)
    }

    /// Closes the descriptor that had this name.
    pub(crate) fn keep(&mut self, slot: &str, fd: impl Into<OwnedFd>) {
        self.open.insert(slot.to_owned(), fd.into().into());
    }
}

/// `ok` and what was observed, or the name of the error.
pub(crate) fn answer(outcome: Outcome) -> String {
    match outcome {
        Ok(Some(seen)) => format!("ok {seen}").trim_end().to_owned(),
        Ok(None) => "unknown".into(),
        Err(error) => error.raw_os_error().map_or_else(|| format!("{:?}", error.kind()), |code| format!("{:?}", Errno::from_raw(code))),
    }
}

/// An operation that observes nothing but its success.
pub(crate) fn done<T>(_: T) -> Outcome {
    Ok(Some(String::new()))
}

pub(crate) fn seen(what: impl ToString) -> Outcome {
    Ok(Some(what.to_string()))
}

pub(crate) fn number<T: FromStr>(word: &str) -> io::Result<T> {
    word.parse().map_err(|_| io::ErrorKind::InvalidInput.into())
}

/// So many bytes, none of them zero, that depend on their position and on `salt`.
pub(crate) fn data(length: &str, salt: &str) -> io::Result<Vec<u8>> {
    let (length, salt): (u16, usize) = (number(length)?, number::<u16>(salt)?.into());
    Ok((0..usize::from(length)).map(|at| 1 + ((salt + at * (salt % 7 + 1)) % 251) as u8).collect())
}

/// Length and hash.
pub(crate) fn summary(bytes: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    format!("{} bytes {:08x}", bytes.len(), hasher.finish() >> 32)
}
