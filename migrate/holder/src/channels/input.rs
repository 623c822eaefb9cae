//! Direct delivery of input to a guest's pipes and sockets. The guest's agent holds the same ends, but need not be woken for each message.
//!
//! Data that does not fit goes to the agent, which waits for room. To preserve the order, all later data follows it, until the agent has
//! requested as much as it was given: it requests more only after it has delivered everything. From the start of a hop or the first signal, all data goes to
//! the agent, permanently.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use mosix_protocol::agent::socket::send;
use mosix_protocol::agent::{INPUT_WINDOW_BYTES, in_lines, message_cost};

/// Input ends of one guest's channels, shared by home's link and the peer channels.
#[derive(Default)]
pub(crate) struct Inputs(RefCell<BTreeMap<u16, Input>>);

struct Input {
    end: File,
    is_socket: bool,
    /// Credit of the data that the agent was given and has not requested again. Initially a full window.
    with_agent: usize,
    /// Credit of directly delivered data that the sender has not been given back yet.
    unreturned_credit: usize,
}

impl Input {
    fn new(end: File) -> io::Result<Self> {
        let is_socket = end.metadata()?.file_type().is_socket();
        Ok(Self { end, is_socket, with_agent: INPUT_WINDOW_BYTES, unreturned_credit: 0 })
    }

    /// Writes as much as fits, and removes it from `bytes`. Returns whether that was everything.
    fn write_now(&mut self, bytes: &mut Vec<u8>) -> bool {
        let written = match (self.with_agent, self.is_socket) {
            (0, true) => send(self.end.as_fd(), bytes, None),
            (0, false) => write_lines(&mut self.end, bytes),
            _ => Err(io::ErrorKind::WouldBlock.into()),
        };
        // If the buffer is not just full, the agent reports the error.
        let Ok(count) = written else { return false };
        self.unreturned_credit += message_cost(bytes.len());
        bytes.drain(..count);
        // A packet is written as a whole, even an empty one.
        if !bytes.is_empty() {
            self.unreturned_credit -= message_cost(bytes.len());
        }
        bytes.is_empty()
    }

    /// Returns the data that the agent must deliver.
    fn put(&mut self, mut bytes: Vec<u8>) -> Option<Vec<u8>> {
        if self.write_now(&mut bytes) {
            return None;
        }
        self.with_agent += message_cost(bytes.len());
        Some(bytes)
    }
}

/// Writes as much as fits.
fn write_lines(end: &mut File, bytes: &[u8]) -> io::Result<usize> {
    let mut written = 0;
    while let Some(left) = bytes.get(written..).filter(|left| !left.is_empty()) {
        match end.write(in_lines(left)) {
            Ok(count) => written += count,
            Err(_) if written > 0 => break,
            Err(error) => return Err(error),
        }
    }
    Ok(written)
}

impl Inputs {
    /// Duplicates the ends that the agent's process `pid` holds, given as channel, descriptor and inode number. If that fails for an end,
    /// the agent delivers its data.
    pub(crate) fn take(&self, pid: i32, ends: &[(u16, i32, u64)]) {
        for (id, fd, inode) in ends {
            let end = mosix_sys::sys::fd_of(pid, *fd).map(File::from);
            if let Ok(input) = end.and_then(Input::new)
                && input.end.metadata().is_ok_and(|found| found.ino() == *inode)
            {
                self.0.borrow_mut().insert(*id, input);
            }
        }
    }

    /// Writes as much as fits, and removes it from `bytes`. Returns whether that was everything.
    pub(crate) fn write_now(&self, id: u16, bytes: &mut Vec<u8>) -> bool {
        self.0.borrow_mut().get_mut(&id).is_some_and(|input| input.write_now(bytes))
    }

    /// Returns the data that the agent must deliver.
    pub(crate) fn put(&self, id: u16, bytes: Vec<u8>) -> Option<Vec<u8>> {
        match self.0.borrow_mut().get_mut(&id) {
            Some(input) => input.put(bytes),
            None => Some(bytes),
        }
    }

    /// Records that the agent has requested `bytes` more, which implies that it has delivered that many.
    pub(crate) fn asked(&self, id: u16, bytes: usize) {
        if let Some(input) = self.0.borrow_mut().get_mut(&id) {
            input.with_agent = input.with_agent.saturating_sub(bytes);
        }
    }

    /// Credit to be requested in addition to the agent's own requests, once it is worth a message.
    pub(crate) fn ask(&self, id: u16) -> Option<u32> {
        let mut inputs = self.0.borrow_mut();
        let input = inputs.get_mut(&id).filter(|input| input.unreturned_credit >= INPUT_WINDOW_BYTES / 2)?;
        u32::try_from(std::mem::take(&mut input.unreturned_credit)).ok()
    }

    /// Closes the duplicate of an end that the agent closes or replaces: otherwise the guest would not get end-of-file.
    pub(crate) fn close(&self, id: u16) {
        self.0.borrow_mut().remove(&id);
    }

    pub(crate) fn close_all(&self) {
        self.0.borrow_mut().clear();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::OwnedFd;

    use super::*;

    #[test]
    fn direct_writes_never_overtake_data_queued_at_the_agent() {
        let (mut reader, writer) = io::pipe().unwrap();
        let end = File::from(OwnedFd::from(writer));
        nix::fcntl::fcntl(&end, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK)).unwrap();
        let inputs = Inputs(RefCell::new([(1, Input::new(end).unwrap())].into()));
        assert_eq!(inputs.put(2, vec![1]), Some(vec![1]), "not known");
        assert_eq!(inputs.put(1, vec![1]), Some(vec![1]), "it may still have what came with the guest");
        inputs.asked(1, INPUT_WINDOW_BYTES);
        assert_eq!(inputs.put(1, vec![2]), Some(vec![2]));
        inputs.asked(1, 2 * message_cost(1));
        assert_eq!(inputs.put(1, vec![3]), None);
        assert_eq!(inputs.ask(1), None, "not worth a message");
        let rest = inputs.put(1, vec![4; 100_000]).unwrap();
        assert_eq!(inputs.put(1, vec![5]), Some(vec![5]));
        let mut got = vec![0; 100_001 - rest.len()];
        reader.read_exact(&mut got).unwrap();
        assert_eq!((got[0], got[1], inputs.put(1, vec![6])), (3, 4, Some(vec![6])), "there is room, and the agent has something");
        inputs.asked(1, rest.len() + 2 * message_cost(1));
        assert_eq!(inputs.put(1, vec![7; 60_000]), None);
        assert_eq!(inputs.put(1, Vec::new()), None);
        inputs.close(1);
        assert_eq!(reader.read_to_end(&mut got).unwrap(), 60_000);
    }
}
