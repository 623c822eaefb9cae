//! `restore`: a saved process goes on.
//!
//! It needs no daemon: CRIU makes the process again as a child of this program. Who can write the images decides what runs as whom, so the folder must be root's.

mod files;
mod only_one;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode};
use std::thread;

use anyhow::{Context, Result, anyhow, bail};
use clap::{Args, ValueHint};
use files::Changed;
use mosix_api::checkpoint::{CRIU_LINK, Checkpoint, Intact, Manifest};
use mosix_attributes::oom;
use mosix_criu::images::numbers_in;
use mosix_criu::{Criu, RestoreOptions};
use mosix_keeper::images::Images;
use mosix_keeper::restorer::{Restorer, Resumed, prepare_namespaces, skip_pids};
use mosix_sys::job_namespace::CHECKPOINT_MARK;
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, geteuid};
use signal_hook::iterator::Signals;

use crate::client::Client;
use crate::format::clean;
use crate::output::Output;
use crate::run;

/// Tells this program that it is the first process of a namespace, and which checkpoint has been verified.
const INIT: &str = "MOSIXCTL_RESTORE_INIT";

#[derive(Debug, Args)]
#[command(after_help = "Exit codes: those of the process; 128 + signal if it was killed, 1 if it could not be restored.")]
pub(crate) struct Options {
    /// Checkpoint directory, which is not changed; if it holds several, the newest intact one is used
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,
    /// Truncate files that only this process writes to their saved size, so that it writes nothing twice
    #[arg(long)]
    cut_files: bool,
    /// If its PIDs are in use, keep them in a new PID namespace; the process then stays on this node
    #[arg(long)]
    own_pids: bool,
    /// Restore even if the process may still run, has lost output, would overwrite another file, or would get files that its user cannot open
    #[arg(long)]
    force: bool,
}

/// Makes a process again, and waits for its end.
pub(crate) fn execute(options: &Options, client: &Client, output: Output) -> Result<ExitCode> {
    if !geteuid().is_root() {
        bail!("only root may restore processes: the images determine the user of the process");
    }
    if let Some(dir) = std::env::var_os(INIT).map(PathBuf::from) {
        return restore(options, (&dir, &Manifest::read(&dir)?), true, client, output);
    }
    let all = options.dir.canonicalize().with_context(|| format!("there is no {}", options.dir.display()))?;
    let Intact { dir, manifest, skipped } =
        if options.force { Intact::find(&all)? } else { Intact::find_usable(&all, files::expect_whole)? };
    skipped.iter().for_each(|why| eprintln!("mosixctl: an older checkpoint is used: {}", clean(&why.to_string())));
    let saved = &manifest.checkpoint;
    let is_home = !options.force && only_one::expect_gone(client, saved)?;
    skip_pids(&numbers_in(&dir)?)?;
    let taken = only_one::taken(saved, is_home && !dir.join(CHECKPOINT_MARK).exists());
    if let Some(taken) = taken.as_ref().filter(|taken| !options.own_pids || taken.is_same && !options.force) {
        let hint = if taken.is_same { "" } else { ", or add --own-pids" };
        bail!(
            "cannot restore: PID {} is in use by {}: terminate that process, or wait until it exits{hint}",
            taken.pid,
            clean(&taken.name)
        );
    }
    let _claim = (!options.force).then(|| only_one::claim(saved)).transpose()?;
    if taken.is_some() { in_namespace(&dir) } else { restore(options, (&dir, &manifest), false, client, output) }
}

/// `is_init`: this is the first process of a new PID namespace.
fn restore(options: &Options, (dir, manifest): (&Path, &Manifest), is_init: bool, client: &Client, output: Output) -> Result<ExitCode> {
    expect_own(dir)?;
    let (saved, changed) = (&manifest.checkpoint, Changed::find(manifest, options.cut_files));
    if is_init {
        prepare_namespaces(numbers_in(dir)?.pop_last().unwrap_or(1))?;
    }
    if !options.force {
        changed.expect_nothing_overwritten(dir)?;
    }
    let criu = find_criu(client.socket(), saved)?;
    criu.check_floor().map_err(anyhow::Error::msg)?;
    oom::unprotect_self().context("cannot reset oom_score_adj")?;
    let mut images = Images::prepare(dir, manifest)?;
    let signals = Signals::new(run::watched(&run::own_status())).context("cannot watch signals")?;
    let user = (!options.force).then_some(saved.uid);
    let restorer = Restorer { criu: &criu, dir, saved, user, inherit: &[], terminal: None, options: RestoreOptions::default() };
    let Resumed { pid, refused } = restorer
        .run(&mut images, || Ok(()), || changed.cut())
        .map_err(|error| files::explain(saved, error))
        .with_context(|| format!("process {} could not be restored", saved.pid))?;
    refused.iter().for_each(|why| eprintln!("mosixctl: {why}"));
    let replaced =
        images.replaced.iter().map(|path| format!("{} has changed: the process uses the saved version", clean(&path.to_string_lossy())));
    let notes: Vec<String> = changed.notes().chain(replaced).collect();
    notes.iter().for_each(|note| eprintln!("mosixctl: {note}"));
    if output.is_json() {
        // On one line, for whoever waits for it. The process has outputs of its own.
        let line = mosix_api::output::Restored { pid: saved.pid, own_pids: is_init, from: dir.to_string_lossy().into_owned(), notes };
        println!("{}", serde_json::to_string(&line)?);
    }
    let passing_on = signals.handle();
    // A process in a session of its own gets no signals from the keys of this terminal.
    run::pass_on_keys(signals, Pid::from_raw(pid), !saved.shell_job)?;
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

/// This node's CRIU, else the one that the process was saved with, else one on the `PATH`: the first with all patches, if any has them.
fn find_criu(socket: &Path, saved: &Checkpoint) -> Result<Criu> {
    let link = Some(socket.with_file_name(CRIU_LINK)).filter(|link| link.symlink_metadata().is_ok_and(|link| link.uid() == 0));
    let search = std::env::var_os("PATH").unwrap_or_default();
    let known = link.and_then(|link| link.canonicalize().ok()).into_iter().chain(mosix_config::private_criu()).chain([saved.criu.clone()]);
    let all = known.chain(std::env::split_paths(&search).map(|dir| dir.join("criu"))).filter(|path| path.is_file()).map(Criu::at);
    let all: Vec<Criu> = all.collect();
    all.iter()
        .find(|criu| criu.require_patches().is_ok())
        .or(all.first())
        .cloned()
        .context("there is no criu on the PATH: start mosixd, which knows its location, or run `mosixctl build-criu`")
}

/// Starts this program again as the first process of new namespaces, and ends as it does.
fn in_namespace(dir: &Path) -> Result<ExitCode> {
    let signals = Signals::new(run::watched(&run::own_status())).context("cannot watch signals")?;
    // A thread that has done this can start no others.
    let dir = dir.to_owned();
    let starting = thread::spawn(|| -> Result<Child> {
        unshare(CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS).context("cannot create namespaces")?;
        let mut arguments = std::env::args_os();
        let mut command = Command::new(std::env::current_exe()?);
        command.arg0(arguments.next().unwrap_or_default()).args(arguments).env(INIT, dir);
        Ok(command.spawn()?)
    });
    let mut child = starting.join().map_err(|_| anyhow!("cannot start the first process of the namespace"))??;
    let passing_on = signals.handle();
    run::pass_on(signals, run::pid_of(&child)?)?;
    let status = child.wait()?;
    passing_on.close();
    Ok(run::exit_code(status))
}

/// Nobody but root can have changed what is in it.
fn expect_own(dir: &Path) -> Result<()> {
    let all = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let paths: Vec<PathBuf> = all.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
    for path in paths.iter().map(PathBuf::as_path).chain([dir]) {
        let found = fs::symlink_metadata(path)?;
        if found.uid() != 0 || found.mode() & 0o022 != 0 || found.is_symlink() {
            bail!("{} could have been changed by users other than root, who could gain root privileges through it", path.display());
        }
    }
    Ok(())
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
}
