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
use mosix_api::job_calls::Start;
use mosix_api::jobs::Bytes;
use mosix_api::stored::job::Launch;
use mosix_attributes::{Attribute, Cpus};
use mosix_criu::freezer::enter_or_gone;
use mosix_sys::procfs;
use nix::sys::signal::SigSet;
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid, setsid};

use crate::store::{self, Folder};

/// The [`Launch`] in a job's directory.
pub const FILE: &str = "launch.json";
/// Takes the IDs, limits and priority of the calling process `pid` of user `uid`.
pub fn of_caller(start: Start, uid: u32, pid: i32) -> Result<Launch> {
    ensure!(!start.words.is_empty(), "no program to run");
    let status = procfs::leader_text(pid, "status")?;
    let ids = |name| procfs::list::<u32>(procfs::field(&status, name).unwrap_or_default()).collect::<Vec<_>>();
    ensure!(ids("Uid") == [uid; 4], "the caller has several user IDs");
    expect_unconfined(pid, &status)?;
    let is_kept = |setting: &Attribute| matches!(setting, Attribute::Limit(_) | Attribute::Scheduling(_));
    Ok(Launch {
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
pub fn load(folder: &Folder) -> Result<Option<Launch>> {
    store::load(&folder.0.join(FILE))
}

/// Returns when it is on disk, as that of the present boot.
pub fn store(launch: &mut Launch, folder: &Folder) -> Result<()> {
    launch.boot = store::boot();
    store::store(&folder.0.join(FILE), launch)
}

/// Whether its last keeper ran before this machine was started.
pub fn has_rebooted(launch: &Launch) -> bool {
    launch.boot != store::boot()
}

/// Uses up a retry. Returns the line for the job's standard error.
pub(crate) fn take_retry(launch: &mut Launch, folder: &Folder, why: &str) -> Result<String> {
    launch.start.retries = launch.start.retries.checked_sub(1).context("the job has no retry left")?;
    store(launch, folder)?;
    Ok(format!("mosix: {why}, so the job starts again; retries left: {}\n", launch.start.retries))
}

/// Starts the program in a new session and in these `cgroups`. Returns its PID, and pipes from its standard output and error. The caller
/// must have one thread.
pub(crate) fn spawn(launch: &Launch, cgroups: &[PathBuf]) -> Result<(i32, [File; 2])> {
    let text = |bytes: &Bytes| OsStr::from_bytes(&bytes.0).to_owned();
    let (program, arguments) = launch.start.words.split_first().context("no program to run")?;
    let ((output, output_end), (error, error_end)) = (io::pipe()?, io::pipe()?);
    // It may open /dev/stdout.
    [&output, &error].into_iter().try_for_each(|pipe| std::os::unix::fs::fchown(pipe, Some(launch.uid), None))?;
    let mut command = Command::new(text(program));
    command
        .args(arguments.iter().map(text))
        .env_clear()
        .envs(launch.start.environment.iter().map(|(name, value)| (text(name), text(value))));
    command.stdin(Stdio::null()).stdout(output_end).stderr(error_end);
    let (launch, cgroups, dir) = (launch.clone(), cgroups.to_owned(), PathBuf::from(text(&launch.start.dir)));
    let failed = format!("cannot start {} in {}", text(program).display(), dir.display());
    crate::place::before_exec(&mut command, move || enter(&launch, &cgroups, &dir))?;
    let child = command.spawn().with_context(|| clean(&failed))?;
    Ok((child.id().cast_signed(), [output, error].map(|pipe| File::from(std::os::fd::OwnedFd::from(pipe)))))
}

fn enter(launch: &Launch, cgroups: &[PathBuf], dir: &Path) -> io::Result<()> {
    setsid()?;
    cgroups.iter().try_for_each(|cgroup| enter_or_gone(cgroup, std::process::id().cast_signed()))?;
    for setting in &launch.settings {
        // Without CAP_SYS_RESOURCE, a limit above that of `mosixd` cannot be set.
        let _ = Cpus::of(0).map(|cpus| mosix_attributes::set(0, setting, &cpus));
    }
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(launch.umask));
    let (uid, gid) = (Uid::from_raw(launch.uid), Gid::from_raw(launch.gid));
    setgroups(&launch.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)?;
    std::env::set_current_dir(dir)?;
    Ok(SigSet::empty().thread_set_mask()?)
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
