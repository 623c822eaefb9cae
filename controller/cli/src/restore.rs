//! `restore`: a saved process goes on.
//!
//! It needs no daemon: CRIU makes the process again as a child of this program. Who can write the images decides what runs as whom, so the folder must be root's.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, bail};
use clap::{Args, ValueHint};
use mosix_attributes::cpu_time;
use mosix_criu::images::file::{Image, Kind};
use mosix_criu::images::messages::{Timens, Timespec};
use mosix_criu::images::{descriptors_of, fpu, written};
use mosix_criu::{Criu, Reply as Answer, RestoreOptions, RestoreRequest, Stage};
use mosix_wire::checkpoint::{Checkpoint, SavedFile, newest};
use mosix_wire::control::{Reply, Request};
use mosix_wire::words::files;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::time::ClockId;
use nix::unistd::{Pid, Uid, geteuid, setfsuid};
use serde_json::json;
use signal_hook::iterator::Signals;

use crate::client::Client;
use crate::format::clean;
use crate::output::Output;
use crate::rights::Rights;
use crate::run;

/// For CRIU to read the images. Many gigabytes take minutes.
const PATIENCE: Duration = Duration::from_secs(1800);
/// Image with the clocks of the process, and what the clocks of one machine may differ by.
const CLOCKS: &str = "timens-0.img";
const CLOCK_SLACK_S: f64 = 5.0;
/// Tells this program that it is the first process of a namespace.
const INIT: &str = "MOSIXCTL_RESTORE_INIT";

#[derive(Debug, Args)]
#[command(after_help = "Exit codes: those of the process; 128 + signal if it was killed, 1 if it could not be restored.")]
pub(crate) struct Options {
    /// Folder of the checkpoint, which stays as it is; of several in it the newest counts
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,
    /// First cut the files that it writes to their size at that time, so that it writes nothing twice
    #[arg(long)]
    cut_files: bool,
    /// If its pids are taken, keep them in a namespace of its own; it then stays on this node
    #[arg(long)]
    own_pids: bool,
    /// Even if it may still run, or has files now that its user may not open
    #[arg(long)]
    force: bool,
}

/// Makes a process again, and waits for its end.
pub(crate) fn execute(options: &Options, client: &Client, output: Output) -> Result<ExitCode> {
    if !geteuid().is_root() {
        bail!("only root may restore processes: images say as which user they run");
    }
    let dir = newest(&options.dir).canonicalize().with_context(|| format!("there is no {}", options.dir.display()))?;
    expect_own(&dir)?;
    let saved = Checkpoint::read(&dir)?;
    let is_init = std::env::var_os(INIT).is_some();
    if is_init {
        // Home's mounts stay visible; only this one is the namespace's own.
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>).context("cannot separate mounts")?;
        mount(Some("proc"), "/proc", Some("proc"), MsFlags::empty(), None::<&str>).context("cannot mount /proc")?;
    } else {
        if !options.force {
            expect_gone(client, &saved)?;
        }
        if let Some(taken) = taken(&saved) {
            if !options.own_pids || taken.is_same && !options.force {
                let hint = if taken.is_same { "" } else { ", or add --own-pids" };
                bail!(
                    "there is a process {} ({}), whose number the saved one needs: end it, or wait until it has ended{hint}",
                    taken.pid,
                    clean(&taken.name)
                );
            }
            prepare_files(&saved, options.cut_files)?;
            return in_namespace();
        }
        prepare_files(&saved, options.cut_files)?;
    }
    let images = prepare(&dir, saved.time_ms)?;
    let request = RestoreRequest { images_dir: images.path(), inherit: &[], terminal: None, shell_job: saved.shell_job };
    let signals = Signals::new(run::watched(&run::own_status())).context("cannot watch signals")?;
    let rights = Rights::of(saved.uid);
    let look = || saved.processes.iter().try_for_each(|pid| rights.expect(*pid, &descriptors_of(&dir, *pid)?));
    let mut judge = |stage| {
        if stage == Stage::PostRestore {
            if let Some(error) = (!options.force).then(look).and_then(Result::err) {
                return Answer::Veto(format!("{error:#}"));
            }
            let failures = [cpu_time::restore(&saved.processes, &dir), mosix_attributes::file_identity::restore(&saved.processes, &dir)];
            failures.iter().flatten().for_each(|why| eprintln!("mosixctl: {why}"));
        }
        Answer::Continue
    };
    let pid = Criu::at(&saved.criu)
        .restore(&request, &RestoreOptions::default(), PATIENCE, &mut judge)
        .with_context(|| format!("process {} could not be restored", saved.pid))?;
    if output.is_json() {
        // On one line, for whoever waits for it. The process has outputs of its own.
        println!("{}", json!({ "pid": saved.pid, "own_pids": is_init, "from": dir }));
    }
    let passing_on = signals.handle();
    run::pass_on(signals, Pid::from_raw(pid))?;
    let code = wait(Pid::from_raw(pid))?;
    passing_on.close();
    if is_init {
        // With this process all others of the namespace would end.
        while !matches!(waitpid(None, None), Err(Errno::ECHILD)) {}
    }
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

fn wait(pid: Pid) -> Result<i32> {
    loop {
        // Any of them: what its children leave behind may be ours.
        match waitpid(None, None) {
            Ok(WaitStatus::Exited(of, code)) if of == pid => return Ok(code),
            Ok(WaitStatus::Signaled(of, signal, _)) if of == pid => return Ok(128 + signal as i32),
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => bail!("cannot wait for process {pid}: {errno}"),
        }
    }
}

/// Two of the same must never run. A process at home shows by its number; but this may be another node, or another daemon's.
fn expect_gone(client: &Client, saved: &Checkpoint) -> Result<()> {
    let Checkpoint { pid, home, lease_ms, .. } = saved;
    let status = match client.ask(&Request::Status) {
        Ok(Reply::Status(status)) => status,
        _ => {
            eprintln!("mosixctl: no mosixd tells whether process {pid} of {} still runs: make sure that it does not", clean(home));
            return Ok(());
        }
    };
    let Some(row) = status.nodes.iter().find(|row| row.name == *home && row.name != status.this_node) else { return Ok(()) };
    if ["up", "closed"].contains(&row.state.as_str()) {
        bail!("{home} is up, where process {pid} may still run, or be known: restore it there, or end it and add --force");
    }
    // Those of a lost home run on for so long where they are guests.
    let left_s = (*lease_ms as f64 * 1.25 / 1000.0) - row.age_s.unwrap_or(f64::INFINITY);
    if left_s > 0.0 {
        bail!("{home} has just been lost, and process {pid} may run on elsewhere for {left_s:.0} s: try again then");
    }
    Ok(())
}

/// A process that has a number of the saved ones.
struct Taken {
    pid: i32,
    name: String,
    /// It may be the saved process itself.
    is_same: bool,
}

fn taken(saved: &Checkpoint) -> Option<Taken> {
    let home = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    saved.processes.iter().find_map(|pid| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (head, rest) = stat.rsplit_once(") ")?;
        let name = head.split_once(" (")?.1.to_owned();
        let is_same = *pid == saved.pid && name == saved.command && !rest.starts_with('Z') && home.trim() == saved.home;
        Some(Taken { pid: *pid, name, is_same })
    })
}

/// Starts this program again as the first process of new namespaces, and ends as it does.
fn in_namespace() -> Result<ExitCode> {
    let signals = Signals::new(run::watched(&run::own_status())).context("cannot watch signals")?;
    // A thread that has done this can start no others.
    let starting = thread::spawn(|| -> Result<Child> {
        unshare(CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS).context("cannot make namespaces")?;
        let mut arguments = std::env::args_os();
        let mut command = Command::new(std::env::current_exe()?);
        command.arg0(arguments.next().unwrap_or_default()).args(arguments).env(INIT, "1");
        Ok(command.spawn()?)
    });
    let mut child = starting.join().map_err(|_| anyhow!("cannot start the first process of the namespace"))??;
    let passing_on = signals.handle();
    run::pass_on(signals, run::pid_of(&child)?)?;
    let status = child.wait()?;
    passing_on.close();
    Ok(run::exit_code(status))
}

/// Names the files that were written since then, or cuts them.
fn prepare_files(saved: &Checkpoint, cut: bool) -> Result<()> {
    let changed: Vec<&SavedFile> = saved.changed_files().collect();
    if changed.is_empty() {
        return Ok(());
    }
    if !cut {
        eprintln!("mosixctl: written since then, and now again: {} (--cut-files cuts them to their size at that time)", files(changed));
        return Ok(());
    }
    for file in &changed {
        self::cut(file, saved.uid).with_context(|| format!("cannot cut {}", file.path.display()))?;
    }
    eprintln!("mosixctl: cut to their size at that time: {}", files(changed));
    Ok(())
}

/// With the rights of the process's owner, who may have put a link in the place of the file.
fn cut(file: &SavedFile, uid: u32) -> Result<()> {
    let own = setfsuid(Uid::from_raw(uid));
    let opened = OpenOptions::new().write(true).custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK).open(&file.path);
    setfsuid(own);
    let opened = opened?;
    let now = opened.metadata()?;
    if now.is_file() && now.len() > file.bytes {
        opened.set_len(file.bytes)?;
    }
    Ok(())
}

/// Nobody but root can have changed what is in it.
fn expect_own(dir: &Path) -> Result<()> {
    let all = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let paths: Vec<PathBuf> = all.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
    for path in paths.iter().map(PathBuf::as_path).chain([dir]) {
        let found = fs::symlink_metadata(path)?;
        if found.uid() != 0 || found.mode() & 0o022 != 0 || found.is_symlink() {
            bail!("{} could have been changed by others than root, who would become root with it", path.display());
        }
    }
    Ok(())
}

/// A folder with the images as CRIU needs them now. Files are as large as they are now: it compares. And it makes a time namespace if there are clocks to set.
fn prepare(dir: &Path, time_ms: u64) -> Result<tempfile::TempDir> {
    let new = tempfile::tempdir().context("cannot make a temporary folder")?;
    written::with_sizes(dir, new.path(), |file| {
        use std::os::unix::ffi::OsStrExt;
        fs::metadata(Path::new("/").join(std::ffi::OsStr::from_bytes(&file.name))).ok().map(|now| now.len())
    })?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let link = new.path().join(entry.file_name());
        let is_needed = entry.file_name() != CLOCKS || !has_own_clocks(&entry.path(), time_ms)?;
        if is_needed && !link.exists() {
            symlink(entry.path(), link)?;
        }
    }
    fpu::fit(new.path(), fpu::Cpu::own())?;
    Ok(new)
}

/// Whether this machine's clocks have gone on since then as if the process had only waited. After a restart of the machine, or on another one, they have not.
fn has_own_clocks(image: &Path, time_ms: u64) -> Result<bool> {
    let then: Timens = Image::open(image, Kind::Timens)?.only()?;
    let waited = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64() - time_ms as f64 / 1000.0;
    let went_on = |then: Timespec, clock: ClockId| -> Result<f64> {
        Ok(Duration::from(clock.now()?).as_secs_f64() - (then.tv_sec as f64 + then.tv_nsec as f64 / 1e9))
    };
    let is_same = |passed: f64| passed >= 0.0 && (passed - waited).abs() < CLOCK_SLACK_S;
    Ok(is_same(went_on(then.monotonic, ClockId::CLOCK_MONOTONIC)?) && went_on(then.boottime, ClockId::CLOCK_BOOTTIME)? >= 0.0)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn what_others_can_change_is_not_restored() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("core-1.img"), "").unwrap();
        fs::set_permissions(dir.path().join("core-1.img"), PermissionsExt::from_mode(0o666)).unwrap();
        let error = expect_own(dir.path()).unwrap_err().to_string();
        assert!(error.contains("could have been changed"), "{error}");
    }

    #[test]
    fn only_the_owners_own_files_are_cut() {
        if !geteuid().is_root() {
            return println!("skipped: not root");
        }
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let [own, foreign, link] = ["own", "foreign", "link"].map(|name| dir.path().join(name));
        [&own, &foreign].iter().for_each(|path| fs::write(path, "0123456789").unwrap());
        std::os::unix::fs::chown(&own, Some(1000), None).unwrap();
        symlink(&own, &link).unwrap();
        let cut = |path: &Path| super::cut(&SavedFile { path: path.into(), bytes: 4 }, 1000);
        assert!(cut(&foreign).is_err() && cut(&link).is_err());
        assert_eq!(fs::read(&own).unwrap().len(), 10);
        cut(&own).unwrap();
        assert_eq!((fs::read(&own).unwrap().len(), fs::read(&foreign).unwrap().len()), (4, 10));
    }
}
