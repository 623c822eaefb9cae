//! Shows what the programs of a failed test have written.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

const MAX_FILES: usize = 20;
const MAX_DEPTH: usize = 3;
const MAX_LINES: usize = 20;
const MAX_BYTES: u64 = 2000;

/// The ends of the text files below `dir` that were written last. Directories named `except` are skipped.
pub(crate) fn recent(dir: &Path, except: &str) -> String {
    let mut files = files(dir, except, MAX_DEPTH);
    files.sort_by_cached_key(|path| path.metadata().and_then(|found| found.modified()).ok());
    let shown = files.iter().rev().filter_map(|path| Some(format!("--- the end of {}\n{}\n", path.display(), end(path)?)));
    shown.take(MAX_FILES).collect()
}

fn files(dir: &Path, except: &str, depth: usize) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let below = entries.flat_map(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() && depth > 0 && entry.file_name() != except => files(&entry.path(), except, depth - 1),
        Ok(kind) if kind.is_file() => vec![entry.path()],
        _ => Vec::new(),
    });
    below.collect()
}

/// `None` for an empty or binary file.
fn end(path: &Path) -> Option<String> {
    let (mut file, mut bytes) = (File::open(path).ok()?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata().ok()?.len().saturating_sub(MAX_BYTES))).ok()?;
    file.take(MAX_BYTES).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes).replace(|letter: char| letter.is_control() && !"\n\t".contains(letter), "?");
    let lines: Vec<&str> = text.lines().collect();
    (!bytes.is_empty() && !bytes.contains(&0)).then(|| lines[lines.len().saturating_sub(MAX_LINES)..].join("\n"))
}

#[test]
fn only_the_ends_of_text_files_are_shown() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("text"), "line\n".repeat(1000) + "last\x1b").unwrap();
    fs::write(dir.path().join("binary"), [1, 0]).unwrap();
    nix::unistd::mkfifo(&dir.path().join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let expected = format!("--- the end of {}/text\n{}last?\n", dir.path().display(), "line\n".repeat(MAX_LINES - 1));
    assert_eq!(recent(dir.path(), ""), expected);
}
