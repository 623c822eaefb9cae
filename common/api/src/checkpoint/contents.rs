//! Sizes and checksums of a checkpoint's files.
//!
//! [`FILE`] lists them, and [`SUM_FILE`] has the checksum of that. Each of the two shows that the other must exist, so no single damage makes a checkpoint
//! look like one of the first release, which has neither. Checksums are XXH3 with 128 bits: they find damage, not forgery.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use super::{Checkpoint, CheckpointError, FILE, FileIdentity, numbers};

/// Name of the file with the checksum of [`FILE`].
pub const SUM_FILE: &str = "checkpoint.sum";
/// The line of [`FILE`] that its checksum leaves out: an administrator may edit it.
const CRIU_LINE: &[u8] = b"  \"criu\": \"";
const BUFFER_BYTES: usize = 256 << 10;

/// What a file holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// Its size.
    pub bytes: u64,
    /// Its checksum, in hexadecimal.
    pub xxh3: String,
}

impl Content {
    /// Reads a file to its end.
    ///
    /// # Errors
    /// Reading fails.
    pub fn of(file: &File) -> io::Result<Self> {
        let mut sum = Xxh3::new();
        let bytes = io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, file), &mut sum)?;
        Ok(Self { bytes, xxh3: format!("{:032x}", sum.digest128()) })
    }
}

/// All of [`FILE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The saved process.
    #[serde(flatten)]
    pub checkpoint: Checkpoint,
    /// Indexes of those [`Checkpoint::files`] that other processes had open for writing, too.
    #[serde(default)]
    pub shared_files: Vec<usize>,
    /// For each of [`Checkpoint::files`]. Empty in checkpoints of earlier releases.
    #[serde(default)]
    pub identities: Vec<Option<FileIdentity>>,
    /// The other files of the folder, by name. Empty in checkpoints of the first release.
    #[serde(default)]
    pub contents: std::collections::BTreeMap<String, Content>,
}

fn sum_of(text: &[u8]) -> String {
    let mut sum = Xxh3::new();
    text.split_inclusive(|byte| *byte == b'\n').filter(|line| !line.starts_with(CRIU_LINE)).for_each(|line| sum.update(line));
    format!("{:032x}\n", sum.digest128())
}

fn corrupt(dir: &Path, name: &str, what: impl ToString) -> CheckpointError {
    CheckpointError::Corrupt { path: dir.join(name), what: what.to_string() }
}

impl Manifest {
    /// Completes a checkpoint: lists the files in `dir`, and writes their contents to the disk.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn write(dir: &Path, checkpoint: Checkpoint, shared_files: Vec<usize>) -> io::Result<Self> {
        let identities = checkpoint.files.iter().map(FileIdentity::of).collect();
        let mut manifest = Self { checkpoint, shared_files, identities, contents: Default::default() };
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let file = File::open(entry.path())?;
            manifest.contents.insert(entry.file_name().to_string_lossy().into_owned(), Content::of(&file)?);
            file.sync_all()?;
        }
        manifest.checkpoint.bytes = manifest.contents.values().map(|content| content.bytes).sum();
        let text = serde_json::to_vec_pretty(&manifest)?;
        for (name, bytes) in [(SUM_FILE, sum_of(&text).as_bytes()), (FILE, &text)] {
            let mut file = File::create_new(dir.join(name))?;
            file.write_all(bytes).and_then(|()| file.sync_all())?;
        }
        Ok(manifest)
    }

    /// Reads and checks [`FILE`], but no other file.
    ///
    /// # Errors
    /// It is missing, damaged or of a later version.
    pub fn read(dir: &Path) -> Result<Self, CheckpointError> {
        let text = fs::read(Checkpoint::path(dir)).map_err(|source| CheckpointError::Missing { dir: dir.to_owned(), source })?;
        let sum = match fs::read(dir.join(SUM_FILE)) {
            Ok(sum) if sum != sum_of(&text).as_bytes() => return Err(corrupt(dir, FILE, format!("the contents do not match {SUM_FILE}"))),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(corrupt(dir, SUM_FILE, error)),
            sum => sum,
        };
        Checkpoint::read(dir)?;
        let manifest: Self = serde_json::from_slice(&text).map_err(|source| CheckpointError::Damaged { dir: dir.to_owned(), source })?;
        match sum {
            Err(error) if !manifest.contents.is_empty() => Err(corrupt(dir, SUM_FILE, error)),
            _ => Ok(manifest),
        }
    }

    /// Reads a checkpoint, and checks all its files.
    ///
    /// # Errors
    /// The first damage.
    pub fn verify(dir: &Path) -> Result<Self, CheckpointError> {
        let manifest = Self::read(dir)?;
        // Sizes first: that takes no time.
        for (name, content) in &manifest.contents {
            let bytes = fs::metadata(dir.join(name)).map_err(|error| corrupt(dir, name, error))?.len();
            if bytes != content.bytes {
                return Err(corrupt(dir, name, format!("the file has {bytes} bytes instead of {}", content.bytes)));
            }
        }
        for (name, content) in &manifest.contents {
            if File::open(dir.join(name)).and_then(|file| Content::of(&file)).map_err(|error| corrupt(dir, name, error))? != *content {
                return Err(corrupt(dir, name, "the checksum is wrong"));
            }
        }
        // All that is known of a checkpoint without checksums.
        let images = fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| entry.file_name() != FILE);
        match manifest.checkpoint.bytes.saturating_sub(images.filter_map(|entry| Some(entry.metadata().ok()?.len())).sum()) {
            0 => Ok(manifest),
            bytes => Err(CheckpointError::Corrupt { path: dir.to_owned(), what: format!("{bytes} bytes of its images are missing") }),
        }
    }
}

/// The newest checkpoint of a folder that is not damaged.
#[derive(Debug)]
pub struct Intact {
    /// Its folder.
    pub dir: PathBuf,
    /// What it holds.
    pub manifest: Manifest,
    /// What is wrong with the newer ones.
    pub skipped: Vec<CheckpointError>,
}

impl Intact {
    /// Checks `dir` itself if it is a checkpoint, or else those in it, newest first.
    ///
    /// # Errors
    /// None is intact: the damage of the newest.
    pub fn find(dir: &Path) -> Result<Self, CheckpointError> {
        Self::find_usable(dir, |_, _| Ok(()))
    }

    /// Like [`Self::find`], and also skips those that `check` refuses.
    ///
    /// # Errors
    /// None is usable: what is wrong with the newest.
    pub fn find_usable(dir: &Path, check: impl Fn(&Path, &Manifest) -> Result<(), CheckpointError>) -> Result<Self, CheckpointError> {
        let series = if Checkpoint::path(dir).exists() { Vec::new() } else { numbers(dir) };
        let open = |dir: &Path| Manifest::verify(dir).and_then(|manifest| check(dir, &manifest).map(|()| manifest));
        let mut skipped = Vec::new();
        for dir in series.iter().rev().map(|number| dir.join(number.to_string())) {
            match open(&dir) {
                Ok(manifest) => return Ok(Self { dir, manifest, skipped }),
                Err(error) => skipped.push(error),
            }
        }
        match skipped.into_iter().next() {
            Some(newest) => Err(newest),
            None => Ok(Self { dir: dir.to_owned(), manifest: open(dir)?, skipped: Vec::new() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use super::super::SavedFile;
    use super::super::tests::saved;
    use super::*;

    fn make(dir: &Path) -> Manifest {
        fs::create_dir_all(dir).and_then(|()| fs::write(dir.join("pages-1.img"), [7; 100])).unwrap();
        Manifest::write(dir, saved(vec![SavedFile { path: OsStr::from_bytes(b"/caf\xe9").into(), bytes: 3 }]), vec![0]).unwrap()
    }

    #[test]
    fn every_single_damage_is_found_and_named() {
        let dir = tempfile::tempdir().unwrap();
        let manifest = make(dir.path());
        for name in [FILE, SUM_FILE, "pages-1.img"] {
            let (path, is_named) = (dir.path().join(name), || Manifest::verify(dir.path()).is_err_and(|it| it.to_string().contains(name)));
            let good = fs::read(&path).unwrap();
            let criu = good.windows(CRIU_LINE.len()).position(|bytes| bytes == CRIU_LINE).map_or(0..0, |at| at + CRIU_LINE.len()..at + 16);
            for at in 0..good.len() {
                fs::write(&path, &good[..at]).unwrap();
                assert!(is_named(), "{name} cut at {at}");
                fs::write(&path, [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat()).unwrap();
                assert!(is_named() || criu.contains(&at), "{name} changed at {at}");
            }
            fs::remove_file(&path).unwrap();
            assert!(is_named(), "{name} missing");
            fs::write(&path, good).unwrap();
            assert_eq!(Manifest::verify(dir.path()).unwrap(), manifest);
        }
        assert_eq!(Checkpoint::read(dir.path()).unwrap(), manifest.checkpoint);
    }

    #[test]
    fn the_newest_intact_one_counts() {
        let dir = tempfile::tempdir().unwrap();
        ["1", "2", "3"].iter().for_each(|name| drop(make(&dir.path().join(name))));
        fs::write(dir.path().join("3/pages-1.img"), [8; 100]).unwrap();
        let found = Intact::find(dir.path()).unwrap();
        assert_eq!((found.dir, found.skipped.len()), (dir.path().join("2"), 1));
        ["1", "2"].iter().for_each(|name| fs::write(dir.path().join(name).join(FILE), "").unwrap());
        assert!(Intact::find(dir.path()).unwrap_err().to_string().contains("3/pages-1.img"));
    }

    #[test]
    fn one_of_the_first_release_has_only_a_total_size() {
        let dir = tempfile::tempdir().unwrap();
        let text = r#"{"version":1,"pid":5,"command":"x","uid":0,"home":"a","time_ms":9,"processes":[5],"bytes":4,"shell_job":false,
            "criu":"/criu","files":[{"path":"/log","bytes":2}]}"#;
        fs::write(Checkpoint::path(dir.path()), text).and_then(|()| fs::write(dir.path().join("pages-1.img"), "1234")).unwrap();
        assert_eq!(Manifest::verify(dir.path()).unwrap().checkpoint.files, [SavedFile { path: "/log".into(), bytes: 2 }]);
        fs::write(dir.path().join("pages-1.img"), "123").unwrap();
        assert!(Manifest::verify(dir.path()).unwrap_err().to_string().contains("1 bytes of its images are missing"));
    }
}
