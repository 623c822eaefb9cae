//! Restores the processes of a checkpoint as children of the caller: `mosixctl restore`, or the keeper of a job.

use std::collections::BTreeSet;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use mosix_api::checkpoint::Checkpoint;
use mosix_attributes::Cpus;
use mosix_attributes::carried::{Group, Restored};
use mosix_criu::images::{descriptors_of, processes_in, resumed};
use mosix_criu::log::missed_terminal;
use mosix_criu::{Criu, CriuError, Reply, RestoreOptions, RestoreRequest, Stage};
use nix::mount::{MsFlags, mount};

use crate::images::Images;
use crate::rights::Rights;

const LAST_PID: &str = "/proc/sys/kernel/ns_last_pid";
/// More PIDs than the processes and threads of a restore use up.
const PIDS_OF_A_RESTORE: i32 = 256;

/// One restore of a verified checkpoint.
#[derive(Debug)]
pub struct Restorer<'a> {
    /// A CRIU that has passed [`Criu::check_floor`].
    pub criu: &'a Criu,
    /// The directory of the checkpoint.
    pub dir: &'a Path,
    /// Its processes.
    pub saved: &'a Checkpoint,
    /// The user who must have access to all their files; `None` skips that check.
    pub user: Option<u32>,
    /// See [`RestoreRequest::inherit`].
    pub inherit: &'a [(String, BorrowedFd<'a>)],
    /// See [`RestoreRequest::terminal`].
    pub terminal: Option<BorrowedFd<'a>>,
    /// What the processes need besides.
    pub options: RestoreOptions<'a>,
}

/// Processes that run again.
#[derive(Debug)]
pub struct Resumed {
    /// The first one.
    pub pid: i32,
    /// The attributes that they could not get, in words.
    pub refused: Vec<String>,
}

impl Restorer<'_> {
    /// Both functions are called when the processes exist and have not run: `prepare` before their files are checked and their attributes are
    /// set, and `commit` as the last step that can fail. After an error no process is left.
    pub fn run(&self, images: &mut Images, prepare: impl Fn() -> Result<()>, commit: impl Fn() -> Result<()>) -> Result<Resumed> {
        let complete = || -> Result<Restored> {
            prepare()?;
            if let Some(uid) = self.user {
                self.expect_access(uid, &images.paths()?)?;
            }
            let attributes = Group::at_home(Cpus::of(0)?);
            attributes.restore_code(&self.saved.processes, self.dir)?;
            let restored = attributes.restore(&self.saved.processes, self.dir).context("cannot read the saved attributes")?;
            resumed::interrupt_calls(images.dir.path())?;
            commit()?;
            Ok(restored)
        };
        let request = RestoreRequest {
            images_dir: images.dir.path(),
            inherit: self.inherit,
            terminal: self.terminal,
            shell_job: self.saved.shell_job,
        };
        let options = RestoreOptions { no_breakpoints: true, ..self.options };
        let mut completed = Ok(Restored::default());
        let result = self.criu.restore(&request, &options, crate::save::TIMEOUT, &mut |stage| {
            if stage == Stage::PostRestore {
                completed = complete();
            }
            if completed.is_ok() { Reply::Continue } else { Reply::Veto("the restore was refused".into()) }
        });
        // The reason for a veto comes first.
        let restored = completed?;
        let pid = result.map_err(explain)?;
        images.unnamed.clear();
        Ok(Resumed { pid, refused: restored.finish() })
    }

    /// `paths` are those by which CRIU has opened the files.
    fn expect_access(&self, uid: u32, paths: &BTreeSet<PathBuf>) -> Result<()> {
        let rights = Rights::of(uid);
        for pid in &processes_in(self.dir)? {
            let (descriptors, rights) = (descriptors_of(self.dir, *pid)?, rights.of_saved(self.dir, *pid)?);
            rights.expect(*pid, &descriptors)?;
            rights.expect_reachable(*pid, &descriptors, |path| paths.contains(path))?;
        }
        Ok(())
    }
}

fn explain(error: CriuError) -> anyhow::Error {
    let Some(number) = missed_terminal(&error.to_string()) else { return error.into() };
    // The kernel gives out the lowest free number, and CRIU tries 32.
    let is_taken = Path::new(&format!("/dev/pts/{number}")).exists();
    let remedy = if is_taken { "close the terminal that has this number" } else { "open terminals until the next number is near that" };
    anyhow!("it needs its pseudo-terminal /dev/pts/{number} again: {remedy}")
}

/// Makes the kernel skip those `saved` PIDs that it would give out next, for example to CRIU. Call it before checking that they are free.
pub fn skip_pids(saved: &BTreeSet<i32>) -> Result<()> {
    let last: i32 = std::fs::read_to_string(LAST_PID)?.trim().parse()?;
    let skipped = saved.range(last..).fold(last, |last, pid| if pid - last <= PIDS_OF_A_RESTORE { *pid } else { last });
    if skipped == last { Ok(()) } else { std::fs::write(LAST_PID, skipped.to_string()).with_context(|| format!("cannot write {LAST_PID}")) }
}

/// Prepares new PID and mount namespaces, whose PID 1 is the caller. New processes, such as CRIU, get PIDs above the `highest` saved one.
pub fn prepare_namespaces(highest: i32) -> Result<()> {
    // The node's mounts stay visible; only `/proc` is the namespace's own.
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>).context("cannot separate mounts")?;
    mount(Some("proc"), "/proc", Some("proc"), MsFlags::empty(), None::<&str>).context("cannot mount /proc")?;
    std::fs::write(LAST_PID, highest.to_string()).with_context(|| format!("PID {highest} exceeds kernel.pid_max"))
}
