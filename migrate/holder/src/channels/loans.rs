//! Outputs of a guest that this shim reads in place of the agent, which need not be woken for each message.
//!
//! The agent hands outputs over only while the guest starts no processes ([`FromAgent::Lends`]), because home must learn of new processes before
//! their output. After each read, the guest's process list is therefore compared with the one that home knows. If they differ, or if the data
//! cannot be forwarded at once, the output returns to the agent with the data already read. The agent can recall all outputs at any time.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::PathBuf;
use std::rc::Rc;

use mosix_protocol::agent::socket::Received;
use mosix_protocol::agent::{CHUNK_BYTES, FromAgent, Loan, Socket, ToAgent, message_cost, read_lines};
use mosix_protocol::peer::FromHolder;
use mosix_runtime::shortcut::Shortcut;
use mosix_runtime::sys;
use mosix_sys::procfs::innermost_pid;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc::{OwnedPermit, Sender};
use tokio::task::{JoinHandle, spawn_local};

use super::data_path::Direct;

/// Enough for the process list of a group whose agent lends outputs. A longer list differs in any case.
const LIST_BYTES: usize = 256;

/// The outputs that a guest's agent has lent, by channel.
#[derive(Default)]
pub(crate) struct Loans {
    lender: RefCell<Option<Lender>>,
    loans: RefCell<BTreeMap<u16, Borrowed>>,
}

#[derive(Clone)]
pub(crate) struct Lender {
    /// Sender to the agent; keeps the agent alive.
    pub(crate) orders: Sender<ToAgent>,
    /// The agent's process that has the outputs.
    pub(crate) init: i32,
    /// Path of the guest's `cgroup.procs`.
    pub(crate) list: PathBuf,
}

struct Borrowed {
    end: Rc<AsyncFd<File>>,
    is_socket: bool,
    members: Members,
    /// Credit that is left, and its change during the loan.
    credit: i64,
    change: i64,
    /// Slot in the agent's queue, reserved for returning the output.
    answer: OwnedPermit<ToAgent>,
    reader: Option<JoinHandle<()>>,
}

/// The guest's processes.
struct Members {
    list: File,
    known: Vec<u8>,
}

impl Members {
    /// Opens the process list. Fails if it differs from `known`, the processes that home knows.
    fn open(lender: &Lender, known: &[i32]) -> io::Result<Self> {
        let list = File::open(&lender.list)?;
        let text = read(&list)?;
        let outer = String::from_utf8_lossy(&text).lines().filter_map(|line| line.parse().ok()).collect::<Vec<i32>>();
        let inner: Option<BTreeSet<i32>> = outer.into_iter().map(innermost_pid).collect();
        if inner.is_none_or(|inner| inner != known.iter().copied().collect()) {
            return Err(ErrorKind::InvalidData.into());
        }
        Ok(Self { list, known: text })
    }

    fn are_same(&self) -> bool {
        read(&self.list).is_ok_and(|list| list == self.known)
    }
}

fn read(list: &File) -> io::Result<Vec<u8>> {
    let mut text = vec![0; LIST_BYTES];
    let count = list.read_at(&mut text, 0)?;
    text.truncate(count);
    Ok(text)
}

impl Borrowed {
    fn give_back(self, id: u16, bytes: Vec<u8>) {
        self.reader.iter().for_each(JoinHandle::abort);
        drop(self.answer.send(ToAgent::Returned { id, credit: self.change, bytes }));
    }

    /// Reads the next data. Empty if the agent must look: at the end, and before passed descriptors, which stay in the socket.
    fn read(&self) -> io::Result<Vec<u8>> {
        const STREAM: Socket = Socket { socket_type: libc::SOCK_STREAM, peer: (0, 0) };
        if !self.is_socket {
            return read_lines(self.end.get_ref());
        }
        let received = match STREAM.look(self.end.as_fd(), CHUNK_BYTES) {
            Received::Bytes(seen) => STREAM.receive(self.end.as_fd(), seen.len()),
            other => other,
        };
        match received {
            Received::Bytes(bytes) => Ok(bytes),
            Received::Nothing => Err(ErrorKind::WouldBlock.into()),
            Received::End | Received::Uncarried(_) => Ok(Vec::new()),
        }
    }

    fn spend(&mut self, credit: i64) {
        self.credit -= credit;
        self.change -= credit;
    }
}

impl Loans {
    /// Accepts outputs from now on. The agent offers them after [`ToAgent::BorrowWithSockets`].
    pub(crate) fn allow(&self, lender: Lender) {
        *self.lender.borrow_mut() = Some(lender);
    }

    /// Drops all outputs without returning them, because the agent is ending.
    pub(crate) fn forget(&self) {
        *self.lender.borrow_mut() = None;
        for loan in std::mem::take(&mut *self.loans.borrow_mut()).into_values() {
            loan.reader.iter().for_each(JoinHandle::abort);
        }
    }

    /// Begins to read an output.
    pub(crate) async fn begin<E: 'static>(self: &Rc<Self>, loan: Loan, path: &Rc<Shortcut<E, Direct>>) {
        let Some(lender) = self.lender.borrow().clone() else { return };
        let Ok(answer) = lender.orders.clone().reserve_owned().await else { return };
        let opened = sys::take_descriptor(lender.init, loan.fd).map(File::from).and_then(|end| {
            let found = end.metadata()?;
            if found.ino() != loan.inode {
                return Err(ErrorKind::NotFound.into());
            }
            let members = Members::open(&lender, &loan.members)?;
            Ok((Rc::new(sys::watch_for(end, Interest::READABLE)?), found.file_type().is_socket(), members))
        });
        let id = loan.id;
        let Ok((end, is_socket, members)) = opened else {
            return drop(answer.send(ToAgent::Returned { id, credit: 0, bytes: Vec::new() }));
        };
        let borrowed = Borrowed { end: end.clone(), is_socket, members, credit: loan.credit, change: 0, answer, reader: None };
        self.loans.borrow_mut().insert(id, borrowed);
        let (own, path) = (self.clone(), path.clone());
        let reader = spawn_local(async move { while end.readable().await.is_ok() && own.pass(id, &path) {} });
        self.loans.borrow_mut().entry(id).and_modify(|loan| loan.reader = Some(reader));
    }

    /// Returns all outputs.
    pub(crate) fn give_back(&self) {
        for (id, loan) in std::mem::take(&mut *self.loans.borrow_mut()) {
            loan.give_back(id, Vec::new());
        }
    }

    /// Adds home's credit to a borrowed output. False if the agent has the output and must get the credit.
    pub(crate) fn grant(&self, id: u16, bytes: u32) -> bool {
        let mut loans = self.loans.borrow_mut();
        loans.get_mut(&id).map(|loan| loan.spend(-i64::from(bytes))).is_some()
    }

    /// Reads an output and sends the data to home. False if the output has returned to the agent.
    fn pass<E>(&self, id: u16, path: &Shortcut<E, Direct>) -> bool {
        let mut loans = self.loans.borrow_mut();
        let Some(loan) = loans.get_mut(&id) else { return false };
        let direct = path.get();
        let home = direct.as_ref().and_then(|direct| direct.home.as_ref()).filter(|home| loan.credit > 0 && !home.is_behind());
        let rest = match home.map(|home| (home, loan.read())) {
            Some((home, Ok(bytes))) if !bytes.is_empty() && loan.members.are_same() => {
                loan.spend(message_cost(bytes.len()) as i64);
                // A short read empties a pipe. One of a socket may have stopped at ancillary data.
                if !loan.is_socket && bytes.len() < CHUNK_BYTES {
                    clear_readiness(&loan.end);
                }
                home.send(&FromHolder::Agent(FromAgent::Data { id, bytes }));
                return true;
            }
            Some((_, Ok(bytes))) => bytes,
            Some((_, Err(error))) if error.kind() == ErrorKind::WouldBlock => {
                clear_readiness(&loan.end);
                return true;
            }
            // The agent will get the same error.
            Some((_, Err(_))) | None => Vec::new(),
        };
        if let Some(loan) = loans.remove(&id) {
            loan.give_back(id, rest);
        }
        false
    }
}

/// Makes tokio wait for the next readiness event: the output is empty.
fn clear_readiness(end: &AsyncFd<File>) {
    let _ = end.try_io(Interest::READABLE, |_| Err::<(), _>(ErrorKind::WouldBlock.into()));
}

#[cfg(test)]
mod tests {
    use std::io::{IoSlice, Write};
    use std::net::Shutdown;
    use std::os::fd::{AsRawFd, OwnedFd};
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use mosix_protocol::sender::channel;
    use mosix_wire::frame::read_frame;
    use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
    use tokio::sync::mpsc;
    use tokio::task::LocalSet;

    use super::*;

    #[tokio::test]
    async fn output_goes_past_the_agent_while_home_knows_all_processes() {
        let test = async {
            let dir = tempfile::tempdir().unwrap();
            let list = dir.path().join("cgroup.procs");
            let own = std::process::id() as i32;
            let set_members = |text: String| std::fs::write(&list, text).unwrap();
            set_members(format!("{own}\n"));
            let (reader, mut writer) = std::io::pipe().unwrap();
            let reader = File::from(OwnedFd::from(reader));
            nix::fcntl::fcntl(&reader, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK)).unwrap();
            let loan = Loan {
                id: 1,
                fd: reader.as_raw_fd(),
                inode: reader.metadata().unwrap().ino(),
                credit: 1000,
                members: vec![innermost_pid(own).unwrap()],
            };
            let (orders, mut agent) = mpsc::channel(8);
            let loans = Rc::new(Loans::default());
            loans.allow(Lender { orders, init: own, list: list.clone() });
            let (events, _queue) = mpsc::channel(1);
            let (path, (home, unsent)) = (Shortcut::<(), _>::new(events), channel());
            path.open(Some(Direct { home: Some(home), inputs: Rc::default() }));
            let (ours, mut theirs) = tokio::io::duplex(1 << 16);
            spawn_local(unsent.write(ours, FromHolder::Beat, Duration::from_secs(60)));

            loans.begin(loan.clone(), &path).await;
            writer.write_all(b"one").unwrap();
            let message = read_frame(&mut theirs, 100).await.unwrap();
            assert!(matches!(message, FromHolder::Agent(FromAgent::Data { id: 1, bytes }) if bytes == b"one"));
            assert!(loans.grant(1, 164));
            set_members(format!("{own}\n1\n"));
            writer.write_all(b"two").unwrap();
            assert_eq!(agent.recv().await, Some(ToAgent::Returned { id: 1, credit: 100, bytes: b"two".to_vec() }));
            assert!(!loans.grant(1, 64));

            let nothing = Some(ToAgent::Returned { id: 1, credit: 0, bytes: Vec::new() });
            loans.begin(loan.clone(), &path).await;
            assert_eq!(agent.recv().await, nothing, "home does not know a process");
            set_members(format!("{own}\n"));
            loans.begin(loan.clone(), &path).await;
            loans.give_back();
            assert_eq!(agent.recv().await, nothing, "recalled");
            loans.begin(loan, &path).await;
            path.close();
            writer.write_all(b"three").unwrap();
            assert_eq!(agent.recv().await, nothing, "the guest task is busy");
            assert_eq!(read_lines(&reader).unwrap(), b"three");
        };
        LocalSet::new().run_until(test).await;
    }

    #[tokio::test]
    async fn descriptors_and_the_end_of_a_socket_are_left_to_the_agent() {
        let (ours, mut guests) = UnixStream::pair().unwrap();
        let (orders, _agent) = mpsc::channel(1);
        let loan = Borrowed {
            end: Rc::new(sys::watch(File::from(OwnedFd::from(ours))).unwrap()),
            is_socket: true,
            members: Members { list: File::open("/dev/null").unwrap(), known: Vec::new() },
            credit: 1000,
            change: 0,
            answer: orders.reserve_owned().await.unwrap(),
            reader: None,
        };
        guests.write_all(b"one").unwrap();
        assert_eq!(loan.read().unwrap(), b"one");
        assert_eq!(loan.read().unwrap_err().kind(), ErrorKind::WouldBlock);
        let passed = [guests.as_raw_fd()];
        sendmsg::<()>(guests.as_raw_fd(), &[IoSlice::new(b"x")], &[ControlMessage::ScmRights(&passed)], MsgFlags::empty(), None).unwrap();
        assert_eq!(loan.read().unwrap(), b"");
        let as_agent = || Socket { socket_type: libc::SOCK_STREAM, peer: (0, 0) }.receive(loan.end.as_fd(), 10);
        assert_eq!(as_agent(), Received::Uncarried("open files"));
        guests.shutdown(Shutdown::Write).unwrap();
        assert_eq!(loan.read().unwrap(), b"");
        assert_eq!(as_agent(), Received::End);
    }
}
