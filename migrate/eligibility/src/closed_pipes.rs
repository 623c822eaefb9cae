//! Pipes between the commands of a pipeline, of which one has exited. They lead to no other process, so CRIU carries them.
//!
//! As channels they would outdate the plan of a script whenever a command ends.

use std::os::fd::OwnedFd;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::eligible::{Channel, ChannelKind, Plan};

/// Removes their channels. The first process keeps its own, and so does a pipe that has been a channel `before`.
pub(crate) fn leave_out(plan: &mut Plan, before: &[Channel]) {
    let first = plan.root.pid;
    let is_inner = |channel: &Channel| {
        matches!(channel.kind, ChannelKind::PipeIn | ChannelKind::PipeOut { alone: true })
            && channel.fds.iter().all(|end| end.pid != first)
            && before.iter().all(|known| known.key != channel.key)
    };
    plan.channels.retain(|channel| !(is_inner(channel) && is_closed(channel)));
    plan.channels.iter_mut().zip(0..=u16::MAX).for_each(|(channel, id)| channel.id = id);
}

/// Whether the other end has been closed, or this one since the facts were collected.
fn is_closed(channel: &Channel) -> bool {
    let is_pipe = |fd: &OwnedFd| rustix::fs::fstat(fd).is_ok_and(|found| channel.key == format!("pipe:[{}]", found.st_ino));
    channel.fds.iter().all(|end| match mosix_sys::sys::fd_of(end.pid, end.fd) {
        Ok(fd) => !is_pipe(&fd) || has_hung_up(&fd),
        Err(error) => matches!(error.raw_os_error(), Some(libc::EBADF | libc::ESRCH)),
    })
}

fn has_hung_up(fd: &OwnedFd) -> bool {
    let mut polled = [PollFd::new(fd, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents().intersects(PollFlags::HUP | PollFlags::ERR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_end_of_a_pipe_shows_whether_the_other_is_closed() {
        let pipe = || std::io::pipe().map(|(reader, writer)| [OwnedFd::from(reader), writer.into()]).unwrap();
        assert!(!pipe().iter().any(has_hung_up));
        let ([reader, writer], [other_reader, other_writer]) = (pipe(), pipe());
        drop((writer, other_reader));
        assert!(has_hung_up(&reader) && has_hung_up(&other_writer));
    }
}
