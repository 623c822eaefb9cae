//! The files that a process has written since its checkpoint.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use mosix_api::checkpoint::{Checkpoint, CheckpointError, Manifest, SavedFile, written_by_others};
use mosix_api::words::files;
use mosix_criu::images::written;
use mosix_criu::log::{misses_file, names_file};
use nix::unistd::{Uid, setfsuid};

/// Maximum wait for other processes to close an output file.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Names the output files that do not exist here, if CRIU has failed for want of a file.
pub(super) fn explain(saved: &Checkpoint, error: anyhow::Error) -> anyhow::Error {
    let text = error.to_string();
    let missing: Vec<&SavedFile> = saved.files.iter().filter(|file| !file.path.exists()).collect();
    if !misses_file(&text) || !missing.iter().any(|file| names_file(&text, &file.path)) {
        return error;
    }
    anyhow!(
        "its output is missing on this node: {}. A checkpoint does not contain these files: copy them here",
        files(missing.iter().copied())
    )
}

/// Fails if the process would continue behind a hole, or behind output that is gone. A log that it appends to may have been renamed beside it.
pub(super) fn expect_whole(dir: &Path, manifest: &Manifest) -> Result<(), CheckpointError> {
    let (changed, open) = (Changed::find(manifest, false), written::written(dir).unwrap_or_default());
    let has_offset =
        |file: &SavedFile| open.iter().any(|it| written::path_of(it) == file.path && it.flags.cast_signed() & nix::libc::O_APPEND == 0);
    let is_rotated = |file: &SavedFile| {
        let mut all = manifest.checkpoint.files.iter().zip(&manifest.identities);
        !has_offset(file) && all.any(|(saved, identity)| saved.path == file.path && identity.as_ref().is_some_and(|it| it.is_beside(file)))
    };
    let replaced = changed.replaced.iter().filter(|file| is_shorter(file) && !is_rotated(file));
    let short: Vec<&SavedFile> = changed.shortened.iter().chain(replaced).copied().collect();
    if short.is_empty() { Ok(()) } else { Err(CheckpointError::OutputLost { dir: dir.to_owned(), files: files(short) }) }
}

fn is_shorter(file: &SavedFile) -> bool {
    file.path.metadata().is_ok_and(|now| now.len() < file.bytes)
}

/// What is to become of them.
#[derive(Default)]
pub(super) struct Changed<'a> {
    uid: u32,
    to_cut: Vec<&'a SavedFile>,
    /// Other processes write these, too: a cut would remove their output.
    shared: Vec<&'a SavedFile>,
    /// Other files have taken these names.
    replaced: Vec<&'a SavedFile>,
    /// A cut is not wanted.
    left: Vec<&'a SavedFile>,
    /// They have lost their end.
    shortened: Vec<&'a SavedFile>,
}

impl<'a> Changed<'a> {
    /// Call this while `/proc` shows all processes of the machine.
    pub(super) fn find(Manifest { checkpoint: saved, shared_files, identities, .. }: &'a Manifest, cuts: bool) -> Self {
        let open_now = if cuts { other_writers(&saved.files, shared_files) } else { Vec::new() };
        let mut changed = Self { uid: saved.uid, ..Self::default() };
        for (index, file) in saved.files.iter().enumerate() {
            let is_replaced = identities.get(index).and_then(Option::as_ref).is_some_and(|identity| identity.is_replaced(file));
            match (cuts, shared_files.contains(&index) || open_now.contains(&index)) {
                // Checkpoints of earlier releases list deleted files, too.
                _ if !file.path.is_file() => {}
                _ if is_replaced => changed.replaced.push(file),
                _ if is_shorter(file) => changed.shortened.push(file),
                _ if !file.has_changed(saved.time_ms) => {}
                (false, _) => changed.left.push(file),
                (true, true) => changed.shared.push(file),
                (true, false) => changed.to_cut.push(file),
            }
        }
        changed
    }

    /// Fails if the process in the images of `dir` would write over the contents of a file that has replaced one of its own.
    pub(super) fn expect_nothing_overwritten(&self, dir: &Path) -> Result<()> {
        let open = written::written(dir)?;
        let overwrites = |file: &SavedFile| {
            let bytes = file.path.metadata().map_or(0, |now| now.len());
            open.iter().any(|it| written::path_of(it) == file.path && it.flags.cast_signed() & nix::libc::O_APPEND == 0 && it.pos < bytes)
        };
        let endangered: Vec<&SavedFile> = self.replaced.iter().copied().filter(|file| overwrites(file)).collect();
        ensure!(
            endangered.is_empty(),
            "cannot restore: the process would overwrite another file that has replaced its output: {}. Put the original back, or add --force",
            files(endangered.iter().copied())
        );
        Ok(())
    }

    /// Cuts the files, or none if one cannot be opened. Call this when the process is restored and has not run yet.
    pub(super) fn cut(&self) -> Result<()> {
        let failed = |file: &SavedFile| format!("cannot truncate {}", file.path.display());
        let opened: Vec<File> = self.to_cut.iter().map(|file| open(file, self.uid).with_context(|| failed(file))).collect::<Result<_>>()?;
        for (opened, file) in opened.iter().zip(&self.to_cut) {
            if opened.metadata().is_ok_and(|now| now.is_file() && now.len() > file.bytes) {
                opened.set_len(file.bytes).with_context(|| failed(file))?;
            }
        }
        Ok(())
    }

    /// What has become of them, in words.
    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        let all = [
            (&self.to_cut, "truncated to their saved size: ", ""),
            (&self.shared, "not truncated, because other processes also write to them: ", ""),
            (&self.replaced, "replaced by other files since the checkpoint, and not truncated: ", ""),
            (&self.shortened, "shorter than at the checkpoint, so that output is missing: ", ""),
            (&self.left, "written since the checkpoint, and will be written again: ", " (--cut-files truncates them to their saved size)"),
        ];
        all.into_iter()
            .filter(|(list, ..)| !list.is_empty())
            .map(|(list, what, hint)| format!("{what}{}{hint}", files(list.iter().copied())))
    }
}

/// The indexes of the files that other processes have open for writing. The shim of a job that was away closes its files a moment after the job's
/// end, so this waits for writers of files that were not `shared` at the checkpoint.
fn other_writers(files: &[SavedFile], shared: &[usize]) -> Vec<usize> {
    let began = Instant::now();
    loop {
        let written = written_by_others(files, |_| false);
        if written.iter().all(|index| shared.contains(index)) || began.elapsed() > CLOSE_TIMEOUT {
            return written;
        }
        std::thread::sleep(CLOSE_TIMEOUT / 100);
    }
}

/// With the rights of the process's owner, who may have put a link in the place of the file.
fn open(file: &SavedFile, uid: u32) -> std::io::Result<File> {
    let own = setfsuid(Uid::from_raw(uid));
    let opened = OpenOptions::new().write(true).custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK).open(&file.path);
    setfsuid(own);
    opened
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    #[test]
    fn an_older_file_of_the_same_size_counts_as_a_replacement() {
        let dir = tempfile::tempdir().unwrap();
        let [output, other, saved] = ["output", "other", "saved"].map(|name| dir.path().join(name));
        fs::write(&output, "one").and_then(|()| fs::write(&other, "two")).and_then(|()| fs::create_dir(&saved)).unwrap();
        let checkpoint = serde_json::json!({
            "version": 1, "pid": 7, "command": "job", "uid": 1000, "home": "ws1", "time_ms": i64::MAX, "processes": [7], "bytes": 0,
            "shell_job": false, "criu": "criu", "files": [{ "path": output, "bytes": 3 }],
        });
        let manifest = Manifest::write(&saved, serde_json::from_value(checkpoint).unwrap(), Vec::new()).unwrap();
        assert!(Changed::find(&manifest, false).replaced.is_empty());
        fs::rename(&other, &output).unwrap();
        assert_eq!(Changed::find(&manifest, false).replaced.len(), 1);
    }

    #[test]
    fn only_the_owners_own_files_are_cut_and_all_or_none() {
        if !Uid::effective().is_root() {
            return println!("skipped: not root");
        }
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let [own, foreign, link] = ["own", "foreign", "link"].map(|name| dir.path().join(name));
        [&own, &foreign].iter().for_each(|path| fs::write(path, "0123456789").unwrap());
        chown(&own, Some(1000), None).and_then(|()| symlink(&own, &link)).unwrap();
        let cut = |paths: &[&Path]| {
            let all: Vec<SavedFile> = paths.iter().map(|path| SavedFile { path: path.into(), bytes: 4 }).collect();
            Changed { uid: 1000, to_cut: all.iter().collect(), ..Changed::default() }.cut()
        };
        assert!(cut(&[&own, &foreign]).is_err() && cut(&[&link]).is_err());
        assert_eq!(fs::read(&own).unwrap().len(), 10);
        cut(&[&own]).unwrap();
        assert_eq!((fs::read(&own).unwrap().len(), fs::read(&foreign).unwrap().len()), (4, 10));
    }
}
