//! Unix stream connections between two jobs of one user. CRIU cannot dump one end alone, so the jobs get a new pair of sockets.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use mosix_api::jobs::Bytes;
use mosix_api::stored::links::{Links, UnixConnection, UnixState};
use mosix_criu::images::sockets;
use mosix_eligibility::eligible::{ChannelKind, Plan};
use mosix_eligibility::facts::Group;
use mosix_protocol::local::MoveError;
use mosix_sys::sys::fd_of;
use nix::sys::socket::{getsockopt, setsockopt, sockopt};
use rustix::net::{RecvFlags, recv};

use super::Examination;
use crate::layout;

pub(super) fn connections(plan: &Plan, group: &Group, is_held: bool) -> Result<Vec<UnixConnection>> {
    let mut found = Vec::new();
    for (kind, at) in plan.channels.iter().filter_map(|channel| Some((channel.kind, *channel.fds.first()?))) {
        let fd = group.members().filter(|member| member.pid == at.pid).flat_map(|member| &member.fds).find(|fd| fd.fd == at.fd);
        let Some((inode, socket)) = fd.and_then(|fd| Some((fd.inode, fd.unix.as_ref()?))) else { continue };
        if kind == ChannelKind::Socket(libc::SOCK_STREAM) {
            found.push(UnixConnection { at, inode, peer: socket.peer, state: UnixState::default() });
        } else if is_held && socket.listens {
            ensure!(socket.partners.is_empty(), MoveError::transient(format!("process {} has not accepted a connection", at.pid)));
        }
    }
    Ok(found)
}

/// Leaves the data in the socket, in case the job is thawed.
fn capture(end: &mut UnixConnection, dumped: &sockets::Replaced) -> Result<()> {
    let socket = UnixStream::from(fd_of(end.at.pid, end.at.fd)?);
    ensure!(!getsockopt(&socket, sockopt::PassCred)?, "the socket receives credentials (SO_PASSCRED)");
    let mut unread = vec![0; usize::try_from(rustix::io::ioctl_fionread(&socket)?)?];
    if !unread.is_empty() {
        let (length, _) = recv(&socket, &mut unread[..], RecvFlags::PEEK | RecvFlags::DONTWAIT)?;
        ensure!(length == unread.len(), MoveError::transient("the socket has unread ancillary data"));
    }
    end.state = UnixState {
        unread: Bytes(unread),
        is_nonblocking: dumped.flags & libc::O_NONBLOCK != 0,
        is_shut_down: dumped.wrote_all,
        read_timeout: socket.read_timeout()?,
        write_timeout: socket.write_timeout()?,
        send_buffer: getsockopt(&socket, sockopt::SndBuf)?,
    };
    Ok(())
}

/// Takes the Unix connections of a frozen job out of its images in `dir`.
pub(crate) fn capture_sockets(links: &mut Links, dir: &Path) -> Result<()> {
    if links.unix.is_empty() {
        return Ok(());
    }
    let numbered: Vec<(u16, u32)> = (0..=u16::MAX).zip(links.unix.iter().map(|end| end.inode as u32)).collect();
    for dumped in sockets::replace(dir, &numbered)? {
        let end = &mut links.unix[usize::from(dumped.number)];
        capture(end, &dumped).with_context(|| format!("cannot save descriptor {} of process {}", end.at.fd, end.at.pid))?;
    }
    Ok(())
}

/// Creates the Unix connections of saved jobs, and returns the sockets of each job. A socket whose peer is in none of them is at end-of-file.
pub fn connect(jobs: &[Examination]) -> Result<Vec<Vec<OwnedFd>>> {
    let mut sockets = BTreeMap::new();
    for job in jobs {
        for end in &job.links.unix {
            let (own, peer) = ((job.links.batch, Some(end.inode)), (job.links.batch, end.peer));
            if !sockets.contains_key(&own) {
                // SO_PEERCRED reports the creator.
                let pair = layout::as_user(&job.layout, || Ok(UnixStream::pair()?))?;
                sockets.extend([(own, pair.0), (peer, pair.1)]);
            }
            fill(sockets.get(&peer).context("a Unix socket has no peer")?, &end.state.unread.0)?;
        }
    }
    let mut take = |job: &Examination, end: &UnixConnection| {
        configure(sockets.remove(&(job.links.batch, Some(end.inode))).context("two jobs have one Unix socket")?, &end.state)
    };
    jobs.iter().map(|job| job.links.unix.iter().map(|end| take(job, end)).collect()).collect()
}

fn fill(mut writer: &UnixStream, bytes: &[u8]) -> Result<()> {
    setsockopt(writer, sockopt::SndBufForce, &(bytes.len() + (1 << 20)))?;
    writer.set_nonblocking(true)?;
    Ok(writer.write_all(bytes)?)
}

fn configure(socket: UnixStream, state: &UnixState) -> Result<OwnedFd> {
    // The kernel doubles the value.
    setsockopt(&socket, sockopt::SndBufForce, &(state.send_buffer / 2))?;
    socket.set_nonblocking(state.is_nonblocking)?;
    socket.set_read_timeout(state.read_timeout)?;
    socket.set_write_timeout(state.write_timeout)?;
    if state.is_shut_down {
        socket.shutdown(Shutdown::Write)?;
    }
    Ok(socket.into())
}
