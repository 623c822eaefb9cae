//! The holder's end of an [environment](crate::environment): a process in the node's PID namespace, which can name the callers of all jobs.
//!
//! Each job has a [`seat`], with its own namespaces and a server for its descriptions. That is a [`member`] here, and a [`link`] connects the two.

mod link;
mod marks;
pub(crate) mod member;
pub(crate) mod seat;

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mosix_model::MigrationId;
use mosix_sys::descriptors;

use self::marks::Marks;
use self::member::Member;
use super::connection::Home;
use super::directories::job::Job;
use super::hooks::Hooks;
use super::order::invalidator::Invalidator;
use super::requests::{Inodes, Then, ToTrees};
use super::server::serve_trees;
use super::shared::{Present, Shared};
use crate::environment::{JobId, Step};
use crate::protocol::Done;
use crate::trees::Guest;
use crate::{Mount, lock};

/// The environment ends this long after its last seat, or after the shim has given it up. Only that ends a killed job's wait for a lost home.
const GRACE: Duration = Duration::from_secs(2);
/// Requests that are worked on at a time.
const THREADS: usize = 8;

/// Serves home's directories to several jobs.
pub struct Environment {
    trees: Arc<Guest>,
    mount: Mount,
    device: u64,
    folders: Vec<String>,
    order: Arc<Order>,
    last_job: AtomicU64,
}

impl std::fmt::Debug for Environment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Environment").field("folders", &self.folders).finish_non_exhaustive()
    }
}

struct Order {
    marks: Mutex<Marks>,
    invalidator: Arc<Invalidator>,
}

impl Order {
    fn change(&self, change: impl FnOnce(&mut Marks)) {
        let mut marks = lock(&self.marks);
        change(&mut marks);
        let passed = marks.passed(Instant::now());
        drop(marks);
        self.invalidator.reach_mark(Some(passed));
    }
}

enum Event {
    SeatTaken,
    SeatLeft,
    ShimGone,
}

impl Environment {
    /// Mounts `folders` at `mount_point`, which must be in a mount namespace of the caller's own, and serves them. See
    /// [`ServedTrees`](crate::ServedTrees) for `folders` and `is_root`. Of the `hooks`, only the direct directories and the node's cache apply.
    ///
    /// # Errors
    /// The file system cannot be mounted, or there can be no more threads.
    pub fn start(home: UnixStream, mount_point: &Path, folders: Vec<String>, is_root: bool, hooks: Hooks) -> io::Result<Self> {
        let (mount, device) = Mount::make_for_trees()?;
        let number = mount.cached_device()?;
        let invalidator = Invalidator::start(Some((device.try_clone()?, mount.system()?)), Vec::new())?;
        let order = Arc::new(Order { marks: Mutex::default(), invalidator: invalidator.clone() });
        let announced = order.clone();
        let home = Home::of_environment(home, move |job, mark| {
            announced.change(|marks| announced.invalidator.expect_mark(marks.expect(job, mark, Instant::now())));
        })?;
        let own = Arc::new(Shared::new(Vec::new(), home, invalidator, false, Default::default()));
        own.accept_pushes();
        let trees = serve_trees(Job::here(Present::new(own), None), device, (folders.clone(), is_root), hooks, THREADS)?;
        mount.attach(mount_point)?;
        Ok(Self { trees, device: number, mount, folders, order, last_job: AtomicU64::default() })
    }

    /// Serves the seats whose sockets come by `shim`, until none is left. The caller must then exit.
    ///
    /// # Errors
    /// There can be no more threads.
    pub fn serve(self, shim: UnixStream) -> io::Result<()> {
        let (environment, (tell, events)) = (Arc::new(self), channel());
        std::thread::Builder::new().name("shim".into()).spawn(move || environment.accept(&shim, &tell))?;
        let (mut seats, mut is_given_up) = (0, None);
        let mut next = events.recv().ok();
        while let Some(event) = next {
            match event {
                Event::SeatTaken => seats += 1,
                Event::SeatLeft => seats -= 1,
                Event::ShimGone => is_given_up = Some(Instant::now() + GRACE),
            }
            next = match (seats, is_given_up) {
                (0, Some(_)) => None,
                (_, Some(deadline)) => events.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok(),
                (0, None) => events.recv_timeout(GRACE).ok(),
                (_, None) => events.recv().ok(),
            };
        }
        Ok(())
    }

    fn accept(self: &Arc<Self>, shim: &UnixStream, events: &Sender<Event>) {
        while let Ok(Some(socket)) = descriptors::receive(shim.as_fd()) {
            let (environment, tell) = (self.clone(), events.clone());
            let _ = events.send(Event::SeatTaken);
            let serve = move || {
                // The job's agent reports an error.
                let member = Member::accept(socket.into(), &environment.mount, &environment.folders).map(Arc::new);
                let last = member.as_ref().ok().and_then(|member| environment.serve_member(member));
                // First, because a message to a lost home can block.
                let _ = tell.send(Event::SeatLeft);
                if let (Ok(member), Some(job)) = (member, last) {
                    environment.dismiss(&member, job);
                }
            };
            if std::thread::Builder::new().name("seat".into()).spawn(serve).is_err() {
                let _ = events.send(Event::SeatLeft);
            }
        }
        let _ = events.send(Event::ShimGone);
    }

    /// Returns the seat's last job when its server has ended.
    fn serve_member(&self, member: &Arc<Member>) -> Option<JobId> {
        let mut present: Option<Arc<Job>> = None;
        member.link.serve(|request, then| match (request, &present) {
            (ToTrees::Begin { id, served }, _) => {
                present.take().into_iter().for_each(|last| self.remove(last.id));
                present = Some(self.add(member, id, served, then));
            }
            (ToTrees::Mark(mark), Some(job)) => self.order.change(|marks| marks.reach(job.id, mark)),
            (request, Some(job)) => self.trees.obey(job, request, then),
            (_, None) => then(Err(libc::EINVAL)),
        });
        present.map(|last| last.id)
    }

    /// Calls `then` when home has admitted the job, and the job sees all earlier changes.
    fn add(&self, member: &Arc<Member>, group: MigrationId, served: Inodes, then: Then) -> Arc<Job> {
        let (id, own) = (JobId(self.last_job.fetch_add(1, Ordering::Relaxed) + 1), self.trees.shared());
        let seat = member.clone();
        let home = own.home.for_job(id, Arc::new(move |caller| seat.before_change(caller.map(i32::cast_unsigned))));
        let shared = Arc::new(own.with_home(Vec::new(), home));
        shared.run(true);
        let job = Arc::new(Job::apart(id, member.clone(), shared, served));
        self.order.change(|marks| marks.add(id));
        self.trees.add_job(job.clone());
        // Both share a round trip.
        let (results, then) = (Arc::new(Mutex::new(BTreeMap::new())), Arc::new(Mutex::new(Some(then))));
        let finish = move |part: u8, result: Result<Done, i32>| {
            let mut results = lock(&results);
            results.insert(part, result);
            if let Some(then) = lock(&then).take_if(|_| results.len() == 2) {
                then(results.remove(&0).unwrap_or(Err(libc::EIO)));
            }
        };
        let refreshed = finish.clone();
        own.home.step_then(id, Step::Join(group), move |result| finish(0, result));
        self.trees.refresh_then(move || refreshed(1, Ok(Done::Nothing)));
        job
    }

    /// A seat has ended with its last `job`. Takes some seconds.
    fn dismiss(&self, member: &Member, job: JobId) {
        let is_last = self.trees.while_departing(member.namespace, job, || {
            self.remove(job);
            std::thread::sleep(GRACE);
        });
        if is_last {
            self.trees.release_unused_file_systems(self.device);
        }
    }

    fn remove(&self, job: JobId) {
        self.trees.remove_job(job);
        self.order.change(|marks| marks.remove(job));
        self.trees.shared().home.step_then(job, Step::Leave, drop);
    }
}
