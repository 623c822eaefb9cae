//! The [environments](mosix_files::environment) of this shim. Each is a process that lives as long as one of its [seats](crate::seat).

use std::cell::{Cell, RefCell};
use std::os::fd::OwnedFd;
use std::rc::{Rc, Weak};

use anyhow::Result;
use mosix_commit::MigrationId;
use mosix_protocol::agent::Trees;
use mosix_runtime::environment::Server;
use tokio::sync::oneshot;
use tokio::task::{spawn_blocking, spawn_local};

use crate::Host;
use crate::files::relay;
use crate::seat::Seat;

/// Maximum number of seats in one environment. Home looks for the signals of each job before an answer, so further jobs get another one.
const MAX_SEATS: usize = 64;

/// The jobs of an environment have this in common.
#[derive(Clone, PartialEq)]
pub(crate) struct Kind {
    /// Stands for their credentials and for home's mounts.
    pub(crate) key: u64,
    pub(crate) trees: Trees,
}

pub(crate) struct Environment {
    pub(crate) kind: Kind,
    /// The group number of its first job.
    pub(crate) id: u64,
    server: Server,
    seats: RefCell<Vec<Weak<Seat>>>,
    /// It takes further jobs.
    is_open: Cell<bool>,
    _alive: oneshot::Sender<()>,
}

impl Environment {
    /// Starts the server, and connects it to `home` in the name of its first job.
    fn start((host, home, stamp): (&Rc<Host>, &str, MigrationId), kind: Kind) -> Result<Rc<Self>> {
        let (server, stream, ending) = Server::start(&host.node.programs.agent(), &kind.trees, &host.node.config.state_dir)?;
        let (_alive, dropped) = oneshot::channel();
        let environment = Rc::new(Self { kind, id: stamp.group, server, seats: RefCell::default(), is_open: true.into(), _alive });
        let (connection, own) = (relay::connect(host.clone(), home.to_owned(), stamp, stream), Rc::downgrade(&environment));
        let (state_dir, needed) = (host.node.config.state_dir.clone(), host.node.needed.clone());
        spawn_local(async move {
            let result = connection.await;
            let seats = own.upgrade().inspect(|own| own.close()).map(|own| own.seats.take());
            for seat in seats.into_iter().flatten().filter_map(|seat| seat.upgrade()) {
                seat.lose_files(&result).await;
            }
            // After a loss of home, the server lives until the last seat has been dismissed.
            let _ = dropped.await;
            let end = move || {
                ending.join();
                mosix_files::node_cache::Store::remove_if_unused(&state_dir);
            };
            let _ = spawn_blocking(end).await;
            drop(needed);
        });
        Ok(environment)
    }

    /// Returns the socket by which the seat's agent reaches the server.
    pub(crate) fn add(&self, seat: &Rc<Seat>) -> Result<OwnedFd> {
        self.seats.borrow_mut().push(Rc::downgrade(seat));
        self.server.connect().inspect_err(|_| self.close())
    }

    /// Further jobs get a new environment.
    pub(crate) fn close(&self) {
        self.is_open.set(false);
    }

    fn has_room(&self) -> bool {
        let mut seats = self.seats.borrow_mut();
        seats.retain(|seat| seat.strong_count() > 0);
        self.is_open.get() && seats.len() < MAX_SEATS
    }
}

/// There is at most one for each job.
#[derive(Default)]
pub(crate) struct Environments(RefCell<Vec<Weak<Environment>>>);

impl Environments {
    /// The environment for a new seat. A shim serves one connection, so all its jobs are of one session.
    pub(crate) fn find_or_start(&self, job: (&Rc<Host>, &str, MigrationId), kind: Kind) -> Result<Rc<Environment>> {
        let mut all = self.0.borrow_mut();
        all.retain(|environment| environment.strong_count() > 0);
        if let Some(found) = all.iter().filter_map(Weak::upgrade).find(|environment| environment.kind == kind && environment.has_room()) {
            return Ok(found);
        }
        Environment::start(job, kind).inspect(|new| all.push(Rc::downgrade(new)))
    }
}
