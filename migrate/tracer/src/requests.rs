//! The tracer's end of [`mosix_sys::guest_tracer`].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mosix_sys::guest_tracer::{Reply, Request, SOCKET, STOPPING, Scope, receive_packet, send_packet};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, accept_with, bind, listen, socket_with};

use crate::{HoldId, Parked, Tracer};

const FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);
/// Each thread of the guest can make a file server connect.
const BACKLOG: i32 = 4096;

/// The socket on which other processes ask the tracer, and its connections.
#[derive(Debug)]
pub struct Requests {
    listener: OwnedFd,
    clients: Vec<Client>,
    /// The loans for dumps, each with whether it outlasts its connection.
    dumps: BTreeMap<HoldId, bool>,
    /// The path of [`STOPPING`], and whether that exists.
    stopping: (PathBuf, bool),
}

#[derive(Debug)]
struct Client {
    socket: OwnedFd,
    loan: Option<HoldId>,
    /// For the threads of its loan to be parked.
    waits: bool,
}

impl Client {
    /// A client that has gone shows that by the end of its connection.
    fn reply(&self, result: io::Result<bool>) {
        let reply: Reply = result.map_err(|error| error.to_string());
        let _ = send_packet(self.socket.as_fd(), &reply);
    }
}

impl Requests {
    /// Listens in `directory`, which must be the tracer's working directory, and closed to all but root.
    pub fn listen(directory: &Path) -> io::Result<Self> {
        let listener = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, FLAGS, None)?;
        bind(&listener, &SocketAddrUnix::new(directory.join(SOCKET))?)?;
        listen(&listener, BACKLOG)?;
        Ok(Self { listener, clients: Vec::new(), dumps: BTreeMap::new(), stopping: (directory.join(STOPPING), false) })
    }

    /// One of these is readable when [`Self::serve`] has work.
    pub fn interests(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.clients.iter().map(|client| client.socket.as_fd()).chain([self.listener.as_fd()])
    }

    /// Whether a client has threads, or waits for them.
    #[must_use]
    pub fn has_loans(&self) -> bool {
        self.clients.iter().any(|client| client.loan.is_some())
    }

    /// Serves the requests that have arrived, and ends the loans of closed connections.
    pub fn serve(&mut self, tracer: &mut Tracer) -> io::Result<()> {
        while let Ok(socket) = accept_with(&self.listener, FLAGS) {
            self.clients.push(Client { socket, loan: None, waits: false });
        }
        for mut client in std::mem::take(&mut self.clients) {
            match receive_packet(client.socket.as_fd()) {
                Ok(request) => {
                    let result = self.execute(request, &mut client, tracer);
                    client.reply(result);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => {
                    if let Some(id) = client.loan.filter(|id| self.dumps.get(id) != Some(&true)) {
                        self.dumps.remove(&id);
                        tracer.release(id)?;
                    }
                    continue;
                }
            }
            self.clients.push(client);
        }
        Ok(())
    }

    fn execute(&mut self, request: Request, client: &mut Client, tracer: &mut Tracer) -> io::Result<bool> {
        match request {
            Request::Seize { processes, record } => tracer.seize(&processes, &Parked::load(&record)?)?,
            Request::Lend(scope) => {
                let id = tracer.hold(&scope)?;
                self.dumps.extend(matches!(scope, Scope::Trees(_)).then_some((id, false)));
                (client.loan, client.waits) = (Some(id), true);
            }
            Request::Keep { record } => {
                let id =
                    client.loan.filter(|id| self.dumps.contains_key(id)).ok_or_else(|| io::Error::other("the dump has been cancelled"))?;
                tracer.parked(id).store(&record)?;
                self.dumps.insert(id, true);
            }
            Request::TakeBack(processes) => self.end_dumps(&processes, tracer).into_iter().try_for_each(|id| tracer.release(id))?,
            Request::Forget(processes) => self.end_dumps(&processes, tracer).into_iter().try_for_each(|id| tracer.abandon(id))?,
            Request::RepeatWaits(pid) => tracer.repeat_waits(pid)?,
            Request::Catch(tid, catch) => return tracer.catch(tid, catch),
            Request::Fail(tid, errno) => tracer.fail(tid, errno)?,
            Request::SendsAs(signal, sender) => tracer.name_sender(signal, sender),
            Request::IsStopped(pid) => return Ok(tracer.is_stopped(pid)),
            Request::Write(tid, pieces) => {
                let memory = File::options().write(true).open(format!("/proc/{tid}/mem"))?;
                pieces.iter().try_for_each(|(address, bytes)| memory.write_all_at(bytes, *address))?;
            }
        }
        Ok(true)
    }

    fn end_dumps(&mut self, processes: &[i32], tracer: &Tracer) -> Vec<HoldId> {
        self.dumps.extract_if(.., |id, _| processes.iter().any(|pid| tracer.has(*id, *pid))).map(|(id, _)| id).collect()
    }

    /// Lends the threads of the loans that are complete. Call this when the tracer has no more events. Returns the other holds that it has granted.
    pub fn lend(&mut self, tracer: &mut Tracer) -> io::Result<Vec<HoldId>> {
        let mut others = Vec::new();
        while let Some(id) = tracer.grant() {
            let Some(client) = self.clients.iter_mut().find(|client| client.loan == Some(id)) else {
                others.push(id);
                continue;
            };
            client.waits = false;
            let shortened = if self.dumps.contains_key(&id) { tracer.shorten_waits(id) } else { Ok(()) };
            client.reply(shortened.and_then(|()| tracer.park(id)).map(|()| true));
        }
        for client in self.clients.iter_mut().filter(|client| client.waits) {
            if let Some(id) = client.loan.take_if(|id| tracer.is_hopeless(*id)) {
                self.dumps.remove(&id);
                tracer.release(id)?;
                client.waits = false;
                client.reply(Err(io::Error::other("a process waits in vfork(2) for a child that needs its home")));
            }
        }
        let is_stopping = self.clients.iter().any(|client| client.waits);
        if std::mem::replace(&mut self.stopping.1, is_stopping) != is_stopping {
            // Without the file, only threads that wait for a file server are late.
            let _ = if is_stopping { File::create(&self.stopping.0).map(drop) } else { fs::remove_file(&self.stopping.0) };
        }
        Ok(others)
    }
}
