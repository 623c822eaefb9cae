//! The end of a save. Without a commit the original is thawed. With one it is killed, except that roots for which a parent waits become
//! `mosixctl attach`.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mosix_api::jobs::{Bytes, Stream};
use mosix_api::stored::job::{Frozen, Record};
use mosix_api::stored::ledger::State;
use mosix_criu::freezer::{Freezer, enter_or_gone};
use mosix_criu::images::signals::pending_and_blocked;
use mosix_stub::stub_image::OWN_MEMORY;
use mosix_stub::{End, KeptMemory, Lender, Member, Watcher};
use mosix_sys::procfs::{self, Stat};
use mosix_sys::sys;

use crate::links::{Examination, tcp};
use crate::store::{Folder, load, store};
use crate::{Site, shell};

const FILE: &str = "frozen.json";
const TIMEOUT: Duration = Duration::from_secs(30);
/// For the arguments of `attach`, at the end of a stub's memory.
const ARGUMENT_BYTES: u64 = 16 << 10;

/// `None` if the job has none.
pub fn frozen(folder: &Folder) -> Result<Option<Frozen>> {
    load(&folder.0.join(FILE))
}

pub(super) fn set_frozen(frozen: &Frozen, folder: &Folder) -> Result<()> {
    store(&folder.0.join(FILE), frozen)
}

/// Fails if a process has been killed or signalled, of which the images know nothing.
pub fn expect_untouched(frozen: &Frozen, folder: &Folder) -> Result<()> {
    let members = Freezer::known(&frozen.freezer).read_members()?;
    let saved = |pid: i32| pending_and_blocked(&folder.images(), procfs::innermost_pid(pid)?).ok();
    let is_untouched = |pid: &i32| match procfs::status(*pid).map(|status| status.pending & of_users()) {
        Ok(pending) => pending == 0 || saved(*pid).is_some_and(|saved| pending & !saved == 0),
        Err(_) => false,
    };
    ensure!(members.len() == frozen.processes && members.iter().all(is_untouched), "the job got a signal while it was being saved");
    Ok(())
}

/// The mask of the signals that must not reach a job while it is saved.
fn of_users() -> u64 {
    use libc::{SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
    [SIGHUP, SIGINT, SIGQUIT, SIGKILL, SIGUSR1, SIGUSR2, SIGTERM].iter().fold(0, |all, signal| all | 1 << (signal - 1))
}

pub(crate) fn settle(site: &Site, folder: &Folder) -> Result<()> {
    let _lock = folder.lock("save")?;
    let Some(frozen) = frozen(folder)? else { return Ok(()) };
    let (freezer, record) = (Freezer::known(&frozen.freezer), folder.record()?.context("the job has lost its record")?);
    if record.ledger.supersedes(frozen.epoch) {
        if let Err(error) = release_links(folder, &record, &frozen, &freezer.members()) {
            eprintln!("{}: job {} may lose lines that were typed ahead: {error:#}", crate::NAME, record.name);
        }
        if frozen.epoch == 0
            && let Err(error) = attach_roots(site, folder, &record, &freezer)
        {
            eprintln!("{}: the old parent of job {} sees it killed: {error:#}", crate::NAME, record.name);
        }
        freezer.kill()?;
    } else {
        freezer.thaw()?;
        let started = Instant::now();
        while freezer.holds_anybody() && started.elapsed() < TIMEOUT {
            freezer.members().into_iter().try_for_each(|pid| leave(&freezer, pid))?;
        }
        folder.remove_images()?;
    }
    freezer.remove_within(TIMEOUT);
    Ok(std::fs::remove_file(folder.0.join(FILE))?)
}

/// Does what cannot be undone: silences the job's connections, and moves the lines that were typed for it into its images.
fn release_links(folder: &Folder, record: &Record, frozen: &Frozen, members: &[i32]) -> Result<()> {
    if record.ledger.state != State::Parked || members.is_empty() {
        return Ok(());
    }
    let job = Examination::load(folder)?;
    tcp::silence(members, &job.links.tcp);
    // Otherwise the lines may be meant for a shell that stays.
    let owns_terminal = job.has_shell() || job.layout.leads_session || frozen.epoch > 0;
    let terminal = job.layout.ends.iter().find(|end| end.stream == Stream::Terminal && owns_terminal);
    let Some(at) = terminal.and_then(|end| end.fds.first()) else { return Ok(()) };
    let Some(pid) = members.iter().find(|pid| procfs::innermost_pid(**pid) == Some(at.pid)) else { return Ok(()) };
    let typed = shell::take_typed_lines(&format!("/proc/{pid}/fd/{}", at.fd))?;
    if typed.is_empty() { Ok(()) } else { store(&folder.images().join(super::TYPED), &Bytes(typed)) }
}

fn leave(freezer: &Freezer, pid: i32) -> std::io::Result<()> {
    freezer.dir().parent().map_or(Ok(()), |own| enter_or_gone(own, pid))
}

/// The processes become stubs first, so that none runs its program again, even if this process dies.
fn attach_roots(site: &Site, folder: &Folder, record: &Record, freezer: &Freezer) -> Result<()> {
    let (members, Examination { layout, links }) = (freezer.members(), Examination::load(folder)?);
    let streams_of = |root: i32| -> Vec<(Stream, i32)> {
        layout.ends.iter().filter_map(|end| Some((end.stream, end.fds.iter().find(|at| at.pid == root)?.fd))).collect()
    };
    let has_parent = |root: i32| {
        Stat::read(root)
            .ok()
            .and_then(|stat| Stat::read(stat.ppid().filter(|ppid| *ppid > 1)?).ok())
            .is_some_and(|it| it.name() != "systemd")
    };
    // An orphan without streams is killed, which frees its PID for the job.
    let awaited: Vec<i32> = record
        .roots
        .iter()
        .copied()
        .filter(|root| members.contains(root) && (has_parent(*root) || !streams_of(*root).is_empty()))
        .collect();
    let Some(relay) = awaited.iter().copied().max_by_key(|root| streams_of(*root).len()) else { return Ok(()) };
    let member = |pid: &i32| Member {
        pid: *pid,
        swallow: Vec::new(),
        was_stopped: false,
        has_alarm: false,
        keeps_ids: false,
        on_event: Box::new(|_| ()),
    };
    let watcher = Watcher::start()?;
    watcher.adopt_group(members.iter().map(member).collect(), freezer.dir(), KeptMemory::new())?;
    for pid in members.iter().filter(|pid| !awaited.contains(pid)) {
        let _ = watcher.finish(*pid, End::Signaled { signal: libc::SIGKILL, core: false });
    }
    for root in awaited {
        let mut words: Vec<OsString> =
            vec![std::env::current_exe()?.into(), "--socket".into(), site.socket.clone().into(), "attach".into()];
        words.extend([record.name.clone(), format!("--stand-in={root}")].map(OsString::from));
        let streams = streams_of(root);
        if root == relay {
            words.push(format!("--relay={}", serde_json::to_string(&streams)?).into());
        }
        leave(freezer, root)?;
        let is_shell = links.foreground.is_some() && record.roots.first() == Some(&root);
        words.extend(is_shell.then(|| "--shell".into()));
        let discarded = !of_users() | pending_and_blocked(&folder.images(), root)?;
        watcher.lend(move |lender| execute(lender, root, words, &streams, is_shell, discarded))??;
    }
    Ok(())
}

/// Makes a stub run a program, with no descriptors but those of `streams`, and none of the `discarded` signals pending.
fn execute(
    lender: &mut Lender<'_>,
    pid: i32,
    mut words: Vec<OsString>,
    streams: &[(Stream, i32)],
    is_shell: bool,
    discarded: u64,
) -> Result<()> {
    let mut stub = lender.take(pid, Instant::now() + TIMEOUT)?;
    words.extend(lender.is_stopped(pid).then(|| "--stopped".into()));
    for fd in procfs::fds(pid)? {
        let is_kept = streams.iter().any(|(_, kept)| *kept == fd);
        stub.call(libc::SYS_fcntl, &[fd as u64, libc::F_SETFD as u64, u64::from(!is_kept)])??;
    }
    // Its zombie children keep their PIDs in use.
    while stub.call(libc::SYS_wait4, &[u64::MAX, 0, libc::WNOHANG as u64])?.is_ok_and(|reaped| reaped > 0) {}
    let list = OWN_MEMORY.end - ARGUMENT_BYTES;
    // Signals that the job has blocked are in its images, and would kill the new program. The mask is followed by a timeout of zero.
    sys::write_memory(pid, list, &[discarded, 0, 0].map(u64::to_ne_bytes).concat())?;
    while stub.call(libc::SYS_rt_sigtimedwait, &[list, 0, list + 8, 8])?.is_ok() {}
    if let Some((_, terminal)) = streams.iter().find(|(stream, _)| *stream == Stream::Terminal && is_shell) {
        // The shell had given the foreground to its child. A terminal that has hung up refuses this.
        sys::write_memory(pid, list, &pid.to_ne_bytes())?;
        let _ = stub.call(libc::SYS_ioctl, &[*terminal as u64, libc::TIOCSPGRP, list])?;
    }
    let (null, mut pointers, mut texts) = (list + 8 * words.len() as u64, Vec::new(), vec![0; 8]);
    for word in &words {
        pointers.extend((null + texts.len() as u64).to_ne_bytes());
        texts.extend(word.as_encoded_bytes().iter().chain(&[0]));
    }
    sys::write_memory(pid, list, &[pointers, texts].concat())?;
    // On success the stub stops within the call, at the event of its new program.
    let failed = stub.call(libc::SYS_execve, &[null + 8, list, null])?.err();
    ensure!(!mosix_stub::stub_image::is_stub(pid), "its user cannot run mosixctl: {failed:?}");
    sys::set_blocked(pid, 0).and_then(|()| sys::detach(pid, 0))?;
    lender.forget(pid);
    Ok(())
}
