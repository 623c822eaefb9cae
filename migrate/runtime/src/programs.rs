//! The agent and the CRIU of a shim. An upgrade replaces their files while the shim still carries processes, so it keeps both open.
//!
//! They are executed by links to these descriptors, in `STATE_DIR/programs/PID`. The links give the processes their usual names.

use std::fs::{self, File};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_config::Config;
use mosix_sys::fd_table;

const NAMES: [&str; 2] = ["mosix-agent", "criu"];

/// Both programs.
#[derive(Debug)]
pub struct Programs {
    files: [File; 2],
    dir: PathBuf,
}

impl Programs {
    /// Opens those that are installed now.
    ///
    /// # Errors
    /// One is missing, or the state directory cannot be written.
    pub fn installed(config: &Config) -> Result<Self> {
        let open = |path: PathBuf| File::open(&path).with_context(|| format!("cannot open {}", path.display()));
        Self::link([open(config.agent()?)?, open(config.criu()?)?], &config.state_dir)
    }

    /// Takes over the [descriptors](Self::descriptors) of the shim that has started this one.
    ///
    /// # Errors
    /// They were not inherited, or the state directory cannot be written.
    pub fn inherited([agent, criu]: [RawFd; 2], state_dir: &Path) -> Result<Self> {
        let take = |fd| {
            let copy = mosix_sys::sys::fd_of(fd_table::own(), fd).context("the agent and CRIU were not inherited")?;
            nix::unistd::close(fd)?;
            anyhow::Ok(File::from(copy))
        };
        Self::link([take(agent)?, take(criu)?], state_dir)
    }

    fn link(files: [File; 2], state_dir: &Path) -> Result<Self> {
        let dir = std::path::absolute(directory(state_dir).join(std::process::id().to_string()))?;
        let create = || {
            // A killed shim may have had this PID.
            let _ = fs::remove_dir_all(&dir);
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            let target = |file: &File| format!("/proc/{}/fd/{}", fd_table::own(), file.as_raw_fd());
            files.iter().zip(NAMES).try_for_each(|(file, name)| symlink(target(file), dir.join(name)))
        };
        create().with_context(|| format!("cannot create {}", dir.display()))?;
        Ok(Self { files, dir })
    }

    /// The path by which the agent is executed.
    pub fn agent(&self) -> PathBuf {
        self.dir.join(NAMES[0])
    }

    /// The same for CRIU.
    pub fn criu(&self) -> PathBuf {
        self.dir.join(NAMES[1])
    }

    /// What a further shim must inherit.
    pub fn descriptors(&self) -> [RawFd; 2] {
        self.files.each_ref().map(AsRawFd::as_raw_fd)
    }
}

fn directory(state_dir: &Path) -> PathBuf {
    state_dir.join("programs")
}

/// Removes the links of shims that have exited. Only the node's shim sees all their PIDs.
pub fn remove_stale(state_dir: &Path) {
    for entry in fs::read_dir(directory(state_dir)).into_iter().flatten().flatten() {
        if !Path::new("/proc").join(entry.file_name()).exists() {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_replaced_program_still_runs_under_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("installed");
        assert!(Command::new("cp").arg("/bin/sh").arg(&path).status().unwrap().success());
        let programs = Programs::link([(); 2].map(|()| File::open(&path).unwrap()), dir.path()).unwrap();
        fs::remove_file(&path).unwrap();
        fs::write(&path, "another release").unwrap();
        remove_stale(dir.path());
        let output = Command::new(programs.criu()).args(["-c", "read name </proc/$$/comm; echo $name"]).output().unwrap();
        assert_eq!(output.stdout, b"criu\n");
    }
}
