//! Operations in progress that a move would damage. The process can move when they have ended.
//!
//! * A stop ends some blocking calls with a part of their count, and [`mosix_sys::partial`] cannot complete all of them.
//! * The timeout of a socket or terminal would begin again.
//! * A relayed Unix connection cannot pass file descriptors.
//!
//! The kernel shows a call only while its thread sleeps in it, so a call that begins after the check is missed.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::time::Duration;

use libc::c_int;
use mosix_sys::partial::current_call;
use mosix_sys::waits::timeout_of_socket;
use mosix_sys::{procfs, sys};
use nix::sys::socket::{SockType, getsockopt, sockopt};
use nix::sys::termios::{LocalFlags, SpecialCharacterIndices, tcgetattr};

use crate::calls;
use crate::facts::{Fd, Group};

/// The reason why these processes must not be stopped now, if any.
#[must_use]
pub fn unfinished_call(pids: impl IntoIterator<Item = i32>) -> Option<String> {
    pids.into_iter().find_map(|pid| {
        let (number, harm) = procfs::threads(pid).ok()?.into_iter().find_map(|tid| match current_call(tid)? {
            (number, arguments) if is_shortened(pid, number, arguments) => Some((number, "which a move would end early")),
            (number, [fd, ..]) if has_hidden_timeout(pid, number, fd as c_int) && sleeps_on(tid) => {
                Some((number, "whose timeout would begin again in a move"))
            }
            _ => None,
        })?;
        let (pid, call) = (procfs::innermost_pid(pid).unwrap_or(pid), calls::name(number as u32));
        Some(format!("process {pid} waits in {call}, {harm}: try again when the call has returned"))
    })
}

/// The reason why the group must stay with its peers now, if any.
pub(crate) fn passed_descriptor(group: &Group) -> Option<String> {
    let sockets = || group.members().flat_map(|member| member.fds.iter().filter(|fd| fd.unix.is_some()).map(|fd| (member.pid, fd)));
    let inside: BTreeSet<u64> = sockets().map(|(_, fd)| fd.inode).collect();
    // An end of a pipe that is queued within the group is invisible, so the pipe would be taken for one to another process.
    let is_lone_end = |fd: &Fd| fd.link.starts_with("pipe:") && fd.holders.is_empty();
    let has_lone_end = group.members().flat_map(|member| &member.fds).any(is_lone_end);
    let (pid, fd) = sockets().find(|(pid, fd)| {
        let peer = fd.unix.as_ref().and_then(|unix| unix.peer).filter(|peer| !inside.contains(peer));
        peer.is_some_and(|peer| passes_descriptors(*pid, fd, peer)) || has_lone_end && has_queued_descriptors(*pid, fd)
    })?;
    let (pid, fd) = (procfs::innermost_pid(pid).unwrap_or(pid), fd.fd);
    Some(format!("fd {fd} of process {pid} is a Unix connection that passes file descriptors, which cannot cross nodes"))
}

/// Whether descriptors are queued at this end, or either end waits for some.
fn passes_descriptors(pid: i32, fd: &Fd, peer: u64) -> bool {
    // The kernel names only the process that has made the other end, which usually still has it.
    let peer_pid = || getsockopt(&sys::fd_of(pid, fd.fd).ok()?, sockopt::PeerCredentials).ok().map(|credentials| credentials.pid());
    has_queued_descriptors(pid, fd) || awaits_descriptors(pid, fd.inode) || peer_pid().is_some_and(|pid| awaits_descriptors(pid, peer))
}

fn has_queued_descriptors(pid: i32, fd: &Fd) -> bool {
    let queued = procfs::fdinfo(pid, fd.fd).ok().and_then(|info| procfs::number::<u32>(&info, "scm_fds"));
    queued.is_some_and(|count| count > 0)
}

fn awaits_descriptors(pid: i32, socket: u64) -> bool {
    calls_of(pid).any(|(number, [fd, header, ..])| {
        number == libc::SYS_recvmsg && procfs::inode_of(pid, fd as c_int) == Some(socket) && has_control_buffer(pid, header)
    })
}

fn calls_of(pid: i32) -> impl Iterator<Item = (i64, [u64; 6])> {
    procfs::threads(pid).unwrap_or_default().into_iter().filter_map(current_call)
}

/// Whether a stop may shorten the call for good.
fn is_shortened(pid: i32, number: i64, [fd, second, third, fourth, ..]: [u64; 6]) -> bool {
    let (fd, has) = (fd as c_int, |flags: u64, any: c_int| flags as c_int & any != 0);
    match number {
        libc::SYS_sendmmsg | libc::SYS_copy_file_range => true,
        libc::SYS_recvmmsg => third as u32 > 1 && !has(fourth, libc::MSG_WAITFORONE),
        libc::SYS_sendto => has(fourth, libc::MSG_ZEROCOPY),
        libc::SYS_sendmsg => has(third, libc::MSG_ZEROCOPY),
        libc::SYS_recvmsg if has(third, libc::MSG_WAITALL) => has_control_buffer(pid, second) && stream_socket(pid, fd).is_some(),
        libc::SYS_recvfrom if has(fourth, libc::MSG_WAITALL) => false,
        libc::SYS_recvmsg | libc::SYS_recvfrom => has_low_water_mark(pid, fd),
        libc::SYS_read | libc::SYS_readv => has_low_water_mark(pid, fd) || terminal_setting(pid, fd, SpecialCharacterIndices::VMIN) > 1,
        _ => false,
    }
}

fn has_hidden_timeout(pid: i32, number: i64, fd: c_int) -> bool {
    let is_timed =
        || terminal_setting(pid, fd, SpecialCharacterIndices::VMIN) == 0 && terminal_setting(pid, fd, SpecialCharacterIndices::VTIME) > 0;
    timeout_of_socket(pid, number, fd).is_some() || [libc::SYS_read, libc::SYS_readv].contains(&number) && is_timed()
}

/// Whether a thread does not run for as long as a downtime may take. A shorter wait may begin again: busy clients are nearly always in one.
fn sleeps_on(tid: i32) -> bool {
    const STEP: Duration = Duration::from_millis(5);
    const STEPS: u32 = 20;
    let runs = || procfs::leader_text(tid, "schedstat").ok();
    let before = runs();
    (0..STEPS).all(|_| {
        std::thread::sleep(STEP);
        runs() == before
    })
}

fn has_control_buffer(pid: i32, header: u64) -> bool {
    let mut length = [0; 8];
    let address = header.saturating_add(std::mem::offset_of!(libc::msghdr, msg_controllen) as u64);
    sys::read_memory(pid, address, &mut length).is_ok() && length != [0; 8]
}

/// `SO_RCVLOWAT`.
fn has_low_water_mark(pid: i32, fd: c_int) -> bool {
    stream_socket(pid, fd).is_some_and(|socket| sys::receive_low_water_mark(&socket).is_ok_and(|bytes| bytes > 1))
}

/// `VMIN` or `VTIME` of termios(3); 0 where they do not apply.
fn terminal_setting(pid: i32, fd: c_int, which: SpecialCharacterIndices) -> u8 {
    let is_terminal = |name: &str| name.starts_with("/dev/tty") || name.starts_with("/dev/pts/") && !name.ends_with("ptmx");
    let modes = duplicate_if(pid, fd, is_terminal).and_then(|terminal| tcgetattr(terminal).ok());
    modes.filter(|modes| !modes.local_flags.contains(LocalFlags::ICANON)).map_or(0, |modes| modes.control_chars[which as usize])
}

fn stream_socket(pid: i32, fd: c_int) -> Option<OwnedFd> {
    duplicate_if(pid, fd, |name| name.starts_with("socket:")).filter(|socket| getsockopt(socket, sockopt::SockType) == Ok(SockType::Stream))
}

/// Only some kinds are duplicated, because closing a file may wait for its server.
fn duplicate_if(pid: i32, fd: c_int, is_wanted: impl Fn(&str) -> bool) -> Option<OwnedFd> {
    let link = std::fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?;
    link.to_str().filter(|name| is_wanted(name)).and_then(|_| sys::fd_of(pid, fd).ok())
}
