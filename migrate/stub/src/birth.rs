//! Stubs of processes that were started while their group was away.
//!
//! The stub of the parent is made to call clone3(2). So the kernel gives the new one what a child gets: parent, credentials, terminal, control group, limits.
//! It closes its descriptors (the daemon holds home's ends of what the guest has), joins its session and group, and takes its name.
//!
//! *The number* is that of the guest. `set_tid` needs CAP_CHECKPOINT_RESTORE in the process that clones; where that is an ordinary user's, the
//! kernel's [next number](crate::pid_cursor) is set for the call. Somebody else's fork may take it in between; then it is tried again.
//!
//! *Who clones* ([`Way::choose`]): the parent's stub. If the parent has ended (an orphan, a daemon), or has left the session, a *go-between* of the right session does: a
//! child of some relative that ends at once, so that the new stub is an orphan here, too. It leads the session itself if nobody else does any more. In the
//! same way a group whose leader has ended is founded by a process with its number that ends at once.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use mosix_sys::procfs::Stat;
use mosix_sys::sys::{self, SigInfo, Stop};
use mosix_sys::tracee::{self, Failure, Injector};

use crate::error::StubError;
use crate::keeper::{Handler, Keeper, ORDER_LIMIT, Stub, go_on, pause_again};
use crate::pid_cursor::{Cursor, Steered};
use crate::procfs;
use crate::stub_image;

/// Attempts to get a number that nobody has: on a busy machine many forks come in between.
const ATTEMPTS: u32 = 50;
/// Attempts to get a number that somebody has: another's fork may have taken it for a moment.
const ATTEMPTS_WHILE_TAKEN: u32 = 5;
const PAUSE_WHILE_TAKEN: Duration = Duration::from_millis(1);
/// A call that a signal interrupted, as its tracer sees it: make it again.
const ERESTARTNOINTR: i32 = 513;
/// Size of `struct clone_args`, bytes.
const CLONE_ARGS_BYTES: u64 = 88;
/// Longest command line that is shown, bytes. It lies on the stub's stack, far below what the kernel put there.
const COMMAND_LINE_BYTES: usize = 4096;
const COMMAND_LINE_BELOW: u64 = 16 << 10;

/// What others see of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Process group.
    pub group: i32,
    /// Session.
    pub session: i32,
    /// Short name, at most 15 bytes.
    pub comm: Vec<u8>,
    /// Arguments, each with a NUL behind it; at most 4096 bytes are shown. Empty: as it is.
    pub command_line: Vec<u8>,
}

/// A process that was started elsewhere, of which a stub is to be made.
pub struct Birth {
    /// Its number.
    pub pid: i32,
    /// Its parent's number; one that is no stub (1): it is an orphan.
    pub parent: i32,
    /// See [`Identity`].
    pub identity: Identity,
    /// Stubs of its group (of what moves together): only of these it can be made.
    pub relatives: Vec<i32>,
    /// As [`Member::on_event`](crate::Member::on_event).
    pub on_event: Handler,
}

/// Who clones a new stub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    /// This stub.
    By(i32),
    /// A go-between that is made by this stub, with that number and at the head of a session if one is given.
    Through(i32, Option<i32>),
}

impl Way {
    /// `relatives`: each with its session.
    fn choose(pid: i32, parent: i32, session: i32, relatives: &[(i32, i32)]) -> Option<Self> {
        let leads_itself = session == pid;
        if relatives.iter().any(|(stub, its_session)| *stub == parent && (leads_itself || *its_session == session)) {
            return Some(Self::By(parent));
        }
        let of_session = relatives.iter().find(|(_, its_session)| *its_session == session);
        match of_session {
            Some((stub, _)) => Some(Self::Through(*stub, None)),
            None => relatives.first().map(|(stub, _)| Self::Through(*stub, (!leads_itself).then_some(session))),
        }
    }
}

impl Keeper {
    pub(crate) fn bear(&mut self, birth: Birth) -> Result<(), StubError> {
        let Birth { pid, parent, identity, relatives, on_event } = birth;
        let known = relatives.into_iter().filter(|stub| self.stubs.contains_key(stub) && !self.killed.contains(*stub));
        let known: Vec<(i32, i32)> = known.filter_map(|stub| Some((stub, procfs::family(stub)?.2))).collect();
        let way = Way::choose(pid, parent, identity.session, &known).ok_or(StubError::Unknown { pid: parent })?;
        let deadline = Instant::now() + ORDER_LIMIT;
        let kept = match way {
            Way::By(stub) => self.inject(stub, deadline, |maker| make(maker, pid, &identity))?,
            Way::Through(stub, number) => self.inject(stub, deadline, |relative| {
                let mut between = Newborn::of(relative, number)?;
                let made = between.lead(number.is_some()).and_then(|()| make(&mut between.0, pid, &identity));
                between.dismiss();
                made.map_err(of_another)
            })?,
        };
        let mut stub = Stub::new(on_event);
        kept.iter().for_each(|info| stub.foreign_signal(pid, info));
        self.stubs.insert(pid, stub);
        go_on(pid, sys::resume(pid, 0));
        Ok(())
    }

    pub(crate) fn change(&mut self, pid: i32, identity: &Identity) -> Result<(), StubError> {
        self.inject(pid, Instant::now() + ORDER_LIMIT, |stub| take_on(stub, identity))
    }
}

/// Makes the new stub; it is in a ptrace stop, about to pause. Returns the signals that it has got meanwhile.
fn make(maker: &mut Injector, pid: i32, identity: &Identity) -> Result<Vec<SigInfo>, Failure> {
    let mut new = Newborn::of(maker, Some(pid))?;
    let ready = (|| {
        // Home's ends of what the guest has open are the daemon's; a copy here would only keep them open.
        let _ = new.0.call(libc::SYS_close_range, &[0, u64::from(u32::MAX), 0])?;
        take_on(&mut new.0, identity)?;
        pause_again(&mut new.0)
    })();
    match ready {
        Ok(()) => Ok(new.0.kept),
        Err(failure) => {
            new.dismiss();
            Err(of_another(failure))
        }
    }
}

/// Only the death of the process that was told to clone may be taken for its own.
pub(crate) fn of_another(failure: Failure) -> Failure {
    match failure {
        Failure::Died(_) => Failure::Os("creating a new stub, which was killed,", io::Error::from_raw_os_error(libc::ESRCH)),
        other => other,
    }
}

/// A process that has just been cloned, in its first ptrace stop.
pub(crate) struct Newborn(pub(crate) Injector);

impl Newborn {
    /// Has `maker` clone it; with this number if one is given.
    fn of(maker: &mut Injector, number: Option<i32>) -> Result<Self, Failure> {
        Self::with_flags(maker, number, 0)
    }

    /// The same with these flags of clone(2).
    pub(crate) fn with_flags(maker: &mut Injector, number: Option<i32>, flags: i32) -> Result<Self, Failure> {
        let doing = "creating a process with this PID";
        let Some(number) = number else {
            return clone(maker, flags, None, None)?.map_err(tracee::os("clone3")).and_then(|pid| Self::at_start(pid, maker));
        };
        match clone(maker, flags, Some(number), None)? {
            Ok(pid) => return Self::at_start(pid, maker),
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {}
            Err(error) => return Err(Failure::Os(doing, error)),
        }
        let mut taken = 0;
        for _ in 0..ATTEMPTS {
            // An attempt cannot succeed now, and would give other processes the PIDs of the next stubs.
            if procfs::family(number).is_some() {
                taken += 1;
                if taken == ATTEMPTS_WHILE_TAKEN {
                    let owner = Stat::read(number).map(|stat| stat.name().to_owned()).unwrap_or_default();
                    tracing::info!(pid = number, ?owner, "another process or thread has this PID at home");
                    break;
                }
                std::thread::sleep(PAUSE_WHILE_TAKEN);
                continue;
            }
            let mut new = Self::next(maker, number, flags)?;
            if new.0.pid == number {
                return Ok(new);
            }
            // SIGKILL would end the whole process of a thread.
            if flags & libc::CLONE_THREAD == 0 { new.dismiss() } else { drop(new.0.call(libc::SYS_exit, &[0])) }
        }
        Err(Failure::Os(doing, io::Error::from_raw_os_error(libc::EEXIST)))
    }

    /// Has `maker` clone it with the kernel's cursor set so that the next number is this one; it gets another if somebody has it.
    fn next(maker: &mut Injector, number: i32, flags: i32) -> Result<Self, Failure> {
        let cursor = Cursor::lock(number, maker.deadline).map_err(tracee::os("setting the next PID"))?;
        let pid = clone(maker, flags, None, Some(&cursor))?.map_err(tracee::os("clone3"))?;
        drop(cursor);
        Self::at_start(pid, maker)
    }

    fn at_start(pid: i32, maker: &Injector) -> Result<Self, Failure> {
        let first = tracee::wait_stop(pid, maker.deadline, &mut Vec::new(), "starting a new stub")?;
        if let Stop::Ended(end) = first {
            return Err(of_another(Failure::Died(end)));
        }
        Injector::new(pid, stub_image::SYSCALL, Vec::new(), maker.deadline).map(Self).map_err(of_another)
    }

    /// Makes it the leader of a session, if it is to be.
    fn lead(&mut self, leads: bool) -> Result<(), Failure> {
        if leads { self.0.call(libc::SYS_setsid, &[])?.map(drop).map_err(tracee::os("setsid")) } else { Ok(()) }
    }

    /// Ends it. Nobody sees a zombie: its parent is a stub, and stubs ignore SIGCHLD.
    pub(crate) fn dismiss(self) {
        let _ = sys::kill(self.0.pid, libc::SIGKILL);
        while let Ok(stop) = tracee::wait_stop(self.0.pid, self.0.deadline, &mut Vec::new(), "terminating an intermediate process") {
            if matches!(stop, Stop::Ended(_)) {
                return;
            }
            go_on(self.0.pid, sys::resume(self.0.pid, 0));
        }
    }
}

/// Has a stub clone; the new one is traced from its start. `cursor` is steered during the call. The inner result is the call's own.
fn clone(maker: &mut Injector, flags: i32, number: Option<i32>, cursor: Option<&Cursor>) -> Result<io::Result<i32>, Failure> {
    let place = (maker.base.rsp - 512) & !63;
    let (set_tid, count) = number.map_or((0, 0), |_| (place + CLONE_ARGS_BYTES, 1));
    let exit_signal = if flags & libc::CLONE_THREAD == 0 { libc::SIGCHLD } else { 0 };
    // flags, pidfd, child_tid, parent_tid, exit_signal, stack, stack_size, tls, set_tid, set_tid_size, cgroup
    let arguments = [(flags | libc::CLONE_PTRACE) as u64, 0, 0, 0, exit_signal as u64, 0, 0, 0, set_tid, count, 0];
    let mut bytes: Vec<u8> = arguments.iter().flat_map(|word| word.to_le_bytes()).collect();
    bytes.extend_from_slice(&number.unwrap_or(0).to_le_bytes());
    sys::write_memory(maker.pid, place, &bytes).map_err(tracee::os("writing to a stub"))?;
    loop {
        match maker.call_around(
            libc::SYS_clone3,
            &[place, CLONE_ARGS_BYTES],
            || cursor?.steer(),
            |steered| steered.into_iter().for_each(Steered::finish),
        )? {
            // The signal is kept by the next call; and there is the deadline.
            Err(error) if error.raw_os_error() == Some(ERESTARTNOINTR) => {}
            other => return Ok(other.map(|pid| pid as i32)),
        }
    }
}

/// Session, process group and name, as far as they differ.
fn take_on(stub: &mut Injector, identity: &Identity) -> Result<(), Failure> {
    let pid = stub.pid;
    let (_, group, session) = procfs::family(pid).unwrap_or_default();
    if identity.session == pid && session != pid {
        note(pid, "setsid", stub.call(libc::SYS_setsid, &[])?);
    } else if identity.group != group {
        join_group(stub, identity.group)?;
    }
    show_name(stub, &identity.comm)?;
    show_command_line(stub, &identity.command_line)
}

fn join_group(stub: &mut Injector, group: i32) -> Result<(), Failure> {
    let join = [0, group as u64];
    let joined = stub.call(libc::SYS_setpgid, &join)?;
    // Its leader has ended without ever having had a stub.
    if joined.as_ref().is_err_and(|error| matches!(error.raw_os_error(), Some(libc::EPERM | libc::ESRCH))) && group != stub.pid {
        let mut leader = match Newborn::of(stub, Some(group)) {
            Ok(leader) => leader,
            Err(died @ Failure::Died(_)) => return Err(died),
            Err(failure) => {
                tracing::debug!(pid = stub.pid, group, ?failure, "its process group cannot be founded");
                return Ok(());
            }
        };
        let founded = leader.0.call(libc::SYS_setpgid, &[0, 0]);
        let joined = if founded.is_ok() { stub.call(libc::SYS_setpgid, &join) } else { Ok(Ok(0)) };
        leader.dismiss();
        note(stub.pid, "setpgid", joined?);
        return Ok(());
    }
    note(stub.pid, "setpgid", joined);
    Ok(())
}

fn show_name(stub: &mut Injector, comm: &[u8]) -> Result<(), Failure> {
    let place = (stub.base.rsp - 512) & !63;
    let mut name = [0; 16];
    name.iter_mut().zip(comm.iter().take(15)).for_each(|(to, from)| *to = *from);
    sys::write_memory(stub.pid, place, &name).map_err(tracee::os("writing to a stub"))?;
    note(stub.pid, "PR_SET_NAME", stub.call(libc::SYS_prctl, &[libc::PR_SET_NAME as u64, place])?);
    Ok(())
}

/// Writes it to the stack and tells the kernel where it is. That needs all the limits of an address space; the others mean nothing for a stub.
fn show_command_line(stub: &mut Injector, command_line: &[u8]) -> Result<(), Failure> {
    let text = command_line.get(..COMMAND_LINE_BYTES).unwrap_or(command_line);
    // A change of something else: what is shown may be longer than what is told.
    if text.is_empty() || std::fs::read(format!("/proc/{}/cmdline", stub.pid)).is_ok_and(|shown| shown.starts_with(text)) {
        return Ok(());
    }
    let mut text = text.to_vec();
    if text.last() != Some(&0) {
        text.push(0);
    }
    let start = (stub.base.rsp - COMMAND_LINE_BELOW) & !63;
    if let Err(error) = sys::write_memory(stub.pid, start, &text) {
        // Its stack may be limited to less.
        note(stub.pid, "writing its command line", Err(error));
        return Ok(());
    }
    let arguments = memory_map(stub, start..start + text.len() as u64, -1)?;
    note(stub.pid, "PR_SET_MM_MAP", stub.call(libc::SYS_prctl, &arguments)?);
    Ok(())
}

/// Prepares a prctl(2) that sets the place of the command line and, unless its descriptor is -1, the program. Returns the arguments.
pub(crate) fn memory_map(stub: &Injector, Range { start, end }: Range<u64>, program: i32) -> Result<[u64; 4], Failure> {
    let code = stub_image::ENTRY & !0xfff;
    let (code_end, heap) = (stub_image::ENTRY + 9, code + 0x10000);
    let environment = Stat::of_thread(stub.pid, stub.pid).ok().and_then(|stat| stat.environment()).unwrap_or(end..end);
    // struct prctl_mm_map: code, data, heap, stack, arguments, environment, no new auxiliary vector, program
    let (texts, program) = ([start, end, environment.start, environment.end], u64::from(program.cast_unsigned()) << 32);
    let map: [&[u64]; 3] = [&[code, code_end, code, code_end, heap, heap, stub.base.rsp], &texts, &[0, program]];
    let bytes: Vec<u8> = map.concat().iter().flat_map(|word| word.to_le_bytes()).collect();
    // Below the arguments of a clone3(2) that may come in between.
    let place = (stub.base.rsp - 1024) & !63;
    sys::write_memory(stub.pid, place, &bytes).map_err(tracee::os("writing to a stub"))?;
    Ok([libc::PR_SET_MM as u64, libc::PR_SET_MM_MAP as u64, place, bytes.len() as u64])
}

/// What cannot be had stays as it was.
pub(crate) fn note(pid: i32, call: &'static str, result: io::Result<u64>) {
    if let Err(error) = result {
        tracing::debug!(pid, call, %error, "a stub could not be made like its guest");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deputy_a_new_stub_comes_from_its_parent_or_from_its_session() {
        let relatives = [(10, 10), (11, 10), (12, 12)];
        let choose = |pid, parent, session| Way::choose(pid, parent, session, &relatives);
        assert_eq!(choose(20, 11, 10), Some(Way::By(11)));
        assert_eq!(choose(20, 11, 20), Some(Way::By(11)), "it leads its session");
        assert_eq!(choose(20, 1, 12), Some(Way::Through(12, None)), "an orphan of a session that is there");
        assert_eq!(choose(20, 12, 10), Some(Way::Through(10, None)), "its parent has left the session");
        assert_eq!(choose(20, 1, 19), Some(Way::Through(10, Some(19))), "a daemon: its session's leader has ended");
        assert_eq!(choose(20, 1, 20), Some(Way::Through(10, None)), "an orphan that leads its session");
        assert_eq!(Way::choose(20, 1, 10, &[]), None);
    }
}
