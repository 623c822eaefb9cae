//! A record on the disk, see [`mosix_api::segments`]. The oldest file goes when it would become too large.
//!
//! After a torn line the next one begins after a line feed, and readers skip what is no event.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use mosix_api::events::{Event, Query, Reader};
use mosix_api::segments::{self, EXTENSION, files, is_packed};
use mosix_sys::modes;

/// Into so many files a record is divided at least.
const LEAST_FILES: u64 = 8;
/// Longest file, which readers have in memory.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// An empty file in a public record. Files that were written before it can have private texts.
const PUBLIC_MARKER: &str = "public";
const PUBLIC_MODE: u32 = 0o644;

/// The writing end.
pub(super) struct Segments {
    dir: PathBuf,
    /// Of all files.
    limit_bytes: u64,
    file_bytes: u64,
    /// All users may read its new files.
    is_public: bool,
    current: Option<Current>,
}

/// The newest file.
struct Current {
    file: File,
    length: u64,
    is_torn: bool,
}

impl Segments {
    /// Nothing is opened before the first event.
    pub(super) fn new(dir: PathBuf, limit_bytes: u64) -> Self {
        Self { dir, limit_bytes, file_bytes: (limit_bytes / LEAST_FILES).min(MAX_FILE_BYTES), is_public: false, current: None }
    }

    /// The same for a record without private texts.
    pub(super) fn public(dir: PathBuf, limit_bytes: u64) -> Self {
        let marker = dir.join(PUBLIC_MARKER);
        let close_old = || {
            files(&dir).iter().try_for_each(|(_, path)| modes::make_private(path))?;
            modes::create_public_dirs(&dir).and_then(|()| File::create(&marker)).map(drop)
        };
        if let Some(Err(error)) = (!marker.exists()).then(close_old) {
            tracing::warn!("cannot prepare {}: {error}", dir.display());
        }
        Self { is_public: true, ..Self::new(dir, limit_bytes) }
    }

    /// Whether a line of this length goes to the file of the one before.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.current.as_ref().is_some_and(|current| current.length + (bytes as u64) < self.file_bytes)
    }

    /// Writes a line, which ends with a line feed. A new file is named by `seq`, or by a higher number if an older one has that.
    ///
    /// # Errors
    /// It is not written, or in part. The next call tries anew.
    pub(super) fn append(&mut self, seq: u64, line: &[u8]) -> io::Result<()> {
        let current = match self.current.take() {
            None => self.newest()?,
            current => current,
        };
        let mut current = match current {
            Some(current) if current.length + (line.len() as u64) < self.file_bytes => current,
            _ => self.begin(seq)?,
        };
        // If this fails the file is opened again next time, and shows how it ends.
        current.append(line)?;
        self.current = Some(current);
        Ok(())
    }

    fn newest(&self) -> io::Result<Option<Current>> {
        let is_open = |path: &Path| !self.is_public || path.metadata().is_ok_and(|found| found.mode() & PUBLIC_MODE == PUBLIC_MODE);
        files(&self.dir).last().filter(|(_, path)| !is_packed(path) && is_open(path)).map(|(_, path)| Current::open(path)).transpose()
    }

    fn begin(&self, seq: u64) -> io::Result<Current> {
        if self.is_public { modes::create_public_dirs(&self.dir) } else { std::fs::create_dir_all(&self.dir) }?;
        let mut old = files(&self.dir);
        let seq = old.last().map_or(seq, |(last, _)| seq.max(last + 1));
        for (_, path) in old.iter_mut().filter(|(_, path)| !is_packed(path)) {
            // On a full disk it stays as it is, until the oldest have made room.
            if let Ok(packed) = segments::pack(path) {
                *path = packed;
            }
        }
        let mut left: u64 = old.iter().map(|(_, path)| size(path)).sum();
        for (_, path) in old {
            if left + self.file_bytes <= self.limit_bytes {
                break;
            }
            left -= size(&path);
            std::fs::remove_file(path)?;
        }
        let new = Current::open(&self.dir.join(format!("{seq:020}.{EXTENSION}")))?;
        if self.is_public {
            new.file.set_permissions(PermissionsExt::from_mode(PUBLIC_MODE))?;
        }
        Ok(new)
    }
}

impl Current {
    fn open(path: &Path) -> io::Result<Self> {
        let mut file = File::options().read(true).append(true).create(true).open(path)?;
        let length = file.metadata()?.len();
        let mut end = [b'\n'];
        if length > 0 {
            file.seek(SeekFrom::End(-1))?;
            file.read_exact(&mut end)?;
        }
        Ok(Self { file, length, is_torn: end != [b'\n'] })
    }

    fn append(&mut self, line: &[u8]) -> io::Result<()> {
        if self.is_torn {
            self.file.write_all(b"\n")?;
            self.is_torn = false;
        }
        self.file.write_all(line)?;
        self.length += line.len() as u64;
        Ok(())
    }
}

fn size(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |file| file.len())
}

/// Events of a file, newest first.
fn newest_first(bytes: &[u8]) -> impl Iterator<Item = Event> {
    bytes.split(|byte| *byte == b'\n').rev().filter_map(|line| serde_json::from_slice(line).ok())
}

/// Number of the last event; 0 if there is none.
pub(super) fn last(dir: &Path) -> u64 {
    let last_in = |(first, path): (u64, PathBuf)| {
        let bytes = segments::read(&path).unwrap_or_default();
        Some(newest_first(&bytes).next().map_or(first, |event| event.seq))
    };
    files(dir).into_iter().rev().find_map(last_in).unwrap_or(0)
}

/// The newest events below number `before` that a query selects, newest first, at most `count`.
pub(super) fn read(dir: &Path, before: u64, count: usize, query: &Query, reader: Reader) -> Vec<Event> {
    let mut found = Vec::new();
    for (_, path) in files(dir).into_iter().rev().filter(|(first, _)| *first < before) {
        // It may have been the oldest and be gone.
        let Ok(bytes) = segments::read(&path) else { continue };
        let mut is_older = false;
        for event in newest_first(&bytes) {
            if found.len() >= count {
                return found;
            }
            is_older = query.since_ms.is_some_and(|since| event.time_ms < since) || query.after.is_some_and(|after| event.seq <= after);
            if event.seq < before && query.selects(&event) {
                found.extend(event.shown_to(reader));
            }
        }
        if is_older {
            break;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use mosix_api::events::What;

    use super::*;

    fn line(seq: u64) -> Vec<u8> {
        let mut line = serde_json::to_vec(&Event { seq, time_ms: seq * 10, what: What::Stopped }).unwrap();
        line.push(b'\n');
        line
    }

    fn total(dir: &Path) -> u64 {
        files(dir).iter().map(|(_, path)| size(path)).sum()
    }

    #[test]
    fn the_oldest_events_make_room() {
        let dir = tempfile::tempdir().unwrap();
        let mut segments = Segments::new(dir.path().join("events"), 8000);
        (1..=5000).for_each(|seq| segments.append(seq, &line(seq)).unwrap());
        assert!(total(&segments.dir) <= 8000, "{}", total(&segments.dir));
        let all = read(&segments.dir, 4901, usize::MAX, &Query::default(), Reader::Anybody);
        assert!(all[0].seq == 4900 && all.is_sorted_by(|a, b| a.seq == b.seq + 1), "{} events", all.len());
        assert!((500..4500).contains(&all.len()), "compressed there is room for more than 200: {}", all.len());
        assert_eq!(read(&segments.dir, 9000, usize::MAX, &Query { since_ms: Some(49_990), ..Query::default() }, Reader::Anybody).len(), 2);
        assert_eq!(last(&segments.dir), 5000);
    }

    #[test]
    fn only_the_new_files_of_a_public_record_are_readable_for_all() {
        let dir = tempfile::tempdir().unwrap();
        Segments::new(dir.path().into(), 8000).append(1, &line(1)).unwrap();
        for seq in [2, 3] {
            Segments::public(dir.path().into(), 8000).append(seq, &line(seq)).unwrap();
        }
        let modes: Vec<u32> = files(dir.path()).iter().map(|(_, path)| path.metadata().unwrap().mode() & 0o777).collect();
        assert_eq!((modes, last(dir.path())), (vec![0o600, 0o644], 3));
    }

    #[test]
    fn a_larger_record_from_before_is_compressed_and_not_cut() {
        let dir = tempfile::tempdir().unwrap();
        for first in (1..=1000).step_by(100) {
            let lines: Vec<u8> = (first..first + 100).flat_map(line).collect();
            std::fs::write(dir.path().join(format!("{first:020}.{EXTENSION}")), lines).unwrap();
        }
        assert!(total(dir.path()) > 16_000);
        let mut segments = Segments::new(dir.path().into(), 16_000);
        segments.append(1001, &line(1001)).unwrap();
        assert!(total(dir.path()) <= 16_000);
        assert_eq!(read(dir.path(), 2000, usize::MAX, &Query::default(), Reader::Anybody).len(), 1001);
    }
}
