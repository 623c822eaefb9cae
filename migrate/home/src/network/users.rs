//! Remembers the programs that have created a socket away from home. Their next moves take home's network along, which would only delay others.
//!
//! All shims of a node share one file, with a byte for each class of programs. A program that shares the class of another one just gets the
//! network without needing it.

use std::fs::{File, OpenOptions};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use mosix_eligibility::program::Program;

/// In the state directory.
const FILE: &str = "socket-users";
const CLASSES: u64 = 1 << 16;

fn class_of(program: &Program) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(program) % CLASSES
}

pub(crate) fn add(state_dir: &Path, program: &Program) -> io::Result<()> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(state_dir.join(FILE))?
        .write_all_at(&[1], class_of(program))
}

pub(crate) fn contains(state_dir: &Path, program: &Program) -> bool {
    let mut byte = [0];
    File::open(state_dir.join(FILE)).and_then(|file| file.read_exact_at(&mut byte, class_of(program))).is_ok() && byte == [1]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_added_programs_are_known() {
        let (dir, [client, solver]) = (tempfile::tempdir().unwrap(), ["client", "solver"].map(Program::first_named));
        assert!(!contains(dir.path(), &client));
        add(dir.path(), &client).unwrap();
        assert!(contains(dir.path(), &client) && !contains(dir.path(), &solver));
    }
}
