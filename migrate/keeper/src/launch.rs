//! Jobs that begin under a keeper, for `mosixctl run --detach`.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use mosix_api::format::clean;
use mosix_api::jobs::{Bytes, JobRow};
use mosix_api::procedure::Procedure;
use mosix_attributes::{Attribute, Cpus};
use mosix_criu::freezer::enter_or_gone;
use mosix_sys::procfs;
use nix::sys::signal::SigSet;
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid, setsid};
use serde::{Deserialize, Serialize};

use crate::store::{self, Folder};

/// The [`Launch`] in a job's directory.
pub const FILE: &str = "launch.json";
const MAX_COMMAND_CHARS: usize = 200;

/// Starts a job as the caller, on the caller's node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Start {
    /// The program and its arguments.
    pub words: Vec<Bytes>,
    /// The names and values of its variables.
    pub environment: Vec<(Bytes, Bytes)>,
    /// Its working directory.
    pub dir: Bytes,
    /// How often it is started again if one of its processes is lost.
    pub retries: u32,
}

impl Procedure for Start {
    const NAME: &'static str = "start";
    type Output = JobRow;
}

/// All that is needed to start a job, also again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Launch {
    start: Start,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    umask: u32,
    /// Limits and scheduling.
    settings: Vec<Attribute>,
    /// The [`store::boot`] of its last keeper.
    boot: String,
}

impl Launch {
    /// Takes the IDs, limits and priority of the calling process `pid` of user `uid`.
    pub fn of_caller(start: Start, uid: u32, pid: i32) -> Result<Self> {
        ensure!(!start.words.is_empty(), "no program to run");
        let status = procfs::leader_text(pid, "status")?;
        let ids = |name| procfs::list::<u32>(procfs::field(&status, name).unwrap_or_default()).collect::<Vec<_>>();
        ensure!(ids("Uid") == [uid; 4], "the caller has several user IDs");
        expect_unconfined(pid, &status)?;
        let is_kept = |setting: &Attribute| matches!(setting, Attribute::Limit(_) | Attribute::Scheduling(_));
        Ok(Self {
            start,
            uid,
            gid: *ids("Gid").first().context("the caller has no group")?,
            groups: ids("Groups"),
            umask: u32::from_str_radix(procfs::field(&status, "Umask").context("the caller has no umask")?, 8)?,
            settings: mosix_attributes::settings(pid, &Cpus::of(pid)?)?.into_iter().filter(is_kept).collect(),
            boot: store::boot(),
        })
    }

    /// `None` for a job that began as an ordinary process, or on another node.
    pub fn load(folder: &Folder) -> Result<Option<Self>> {
        store::load(&folder.0.join(FILE))
    }

    /// Returns when it is on disk, as that of the present boot.
    pub fn store(&mut self, folder: &Folder) -> Result<()> {
        self.boot = store::boot();
        store::store(&folder.0.join(FILE), self)
    }

    /// The job's group.
    pub fn gid(&self) -> u32 {
        self.gid
    }

    /// Its command line, shortened.
    pub fn command(&self) -> String {
        let words: Vec<_> = self.start.words.iter().map(|word| String::from_utf8_lossy(&word.0)).collect();
        words.join(" ").split_whitespace().collect::<Vec<_>>().join(" ").chars().take(MAX_COMMAND_CHARS).collect()
    }

    /// The name of its program, without the directory.
    pub fn program(&self) -> String {
        let path = self.start.words.first().map(|word| Path::new(OsStr::from_bytes(&word.0)));
        path.and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Whether its last keeper ran before this machine was started.
    pub fn has_rebooted(&self) -> bool {
        self.boot != store::boot()
    }

    /// How often it may still be started again.
    pub fn retries(&self) -> u32 {
        self.start.retries
    }

    /// Uses up a retry. Returns the line for the job's standard error.
    pub(crate) fn take_retry(&mut self, folder: &Folder, why: &str) -> Result<String> {
        self.start.retries = self.start.retries.checked_sub(1).context("the job has no retry left")?;
        self.store(folder)?;
        Ok(format!("mosix: {why}, so the job starts again; retries left: {}\n", self.start.retries))
    }

    /// Starts the program in a new session and in these `cgroups`. Returns its PID, and pipes from its standard output and error. The caller
    /// must have one thread.
    pub(crate) fn spawn(&self, cgroups: &[PathBuf]) -> Result<(i32, [File; 2])> {
        let text = |bytes: &Bytes| OsStr::from_bytes(&bytes.0).to_owned();
        let (program, arguments) = self.start.words.split_first().context("no program to run")?;
        let ((output, output_end), (error, error_end)) = (io::pipe()?, io::pipe()?);
        // It may open /dev/stdout.
        [&output, &error].into_iter().try_for_each(|pipe| std::os::unix::fs::fchown(pipe, Some(self.uid), None))?;
        let mut command = Command::new(text(program));
        command
            .args(arguments.iter().map(text))
            .env_clear()
            .envs(self.start.environment.iter().map(|(name, value)| (text(name), text(value))));
        command.stdin(Stdio::null()).stdout(output_end).stderr(error_end);
        let (launch, cgroups, dir) = (self.clone(), cgroups.to_owned(), PathBuf::from(text(&self.start.dir)));
        let failed = format!("cannot start {} in {}", text(program).display(), dir.display());
        crate::place::before_exec(&mut command, move || launch.enter(&cgroups, &dir))?;
        let child = command.spawn().with_context(|| clean(&failed))?;
        Ok((child.id().cast_signed(), [output, error].map(|pipe| File::from(std::os::fd::OwnedFd::from(pipe)))))
    }

    fn enter(&self, cgroups: &[PathBuf], dir: &Path) -> io::Result<()> {
        setsid()?;
        cgroups.iter().try_for_each(|cgroup| enter_or_gone(cgroup, std::process::id().cast_signed()))?;
        for setting in &self.settings {
            // Without CAP_SYS_RESOURCE, a limit above that of `mosixd` cannot be set.
            let _ = Cpus::of(0).map(|cpus| mosix_attributes::set(0, setting, &cpus));
        }
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(self.umask));
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        setgroups(&self.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
        setresgid(gid, gid, gid)?;
        setresuid(uid, uid, uid)?;
        std::env::set_current_dir(dir)?;
        Ok(SigSet::empty().thread_set_mask()?)
    }
}

/// A job would leave the caller's container or sandbox.
fn expect_unconfined(pid: i32, status: &str) -> Result<()> {
    let own = procfs::text("self", "status")?;
    let inode = |pid: &str, link: &str| std::fs::metadata(format!("/proc/{pid}/{link}")).ok().map(|found| (found.dev(), found.ino()));
    let label = |pid: &str| std::fs::read(format!("/proc/{pid}/attr/current")).ok();
    let has_more = |name: &&str| procfs::number::<u32>(status, name) > procfs::number(&own, name);
    let pid = &pid.to_string();
    let link = ["ns/user", "ns/mnt", "ns/pid", "ns/net", "root"].into_iter().find(|link| inode(pid, link) != inode("self", link));
    let what =
        link.or(["NoNewPrivs", "Seccomp_filters"].into_iter().find(has_more)).or((label(pid) != label("self")).then_some("security label"));
    ensure!(
        what.is_none(),
        "a job cannot be detached from a container, a sandbox or a guest: its {} differs from mosixd's",
        what.unwrap_or_default()
    );
    Ok(())
}
