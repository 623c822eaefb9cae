//! The processes of a guest as a whole: what home has said about them, and their cgroup on this node.

use std::rc::Rc;
use std::sync::Arc;

use mosix_api::events::{Move, What};
use mosix_attributes::carried::Group;
use mosix_commit::MigrationId;
use mosix_criu::freezer::Freezer;
use mosix_model::{Features, Request};
use mosix_protocol::agent::ClockOffsets;
use mosix_protocol::local::Moment;
use mosix_protocol::peer::{Offer, Process};
use mosix_runtime::Node;
use mosix_runtime::watched::Watched;
use mosix_sys::procfs::innermost_pid;

use crate::migration::cpu::Needs;
use crate::{Host, Info};

/// Description of a guest, which all components of its task read.
pub(crate) struct GuestGroup {
    pub(crate) host: Rc<Host>,
    /// Name of its home node.
    pub(crate) home: String,
    pub(crate) stamp: MigrationId,
    /// Its first process.
    pub(crate) process: Process,
    pub(crate) request: Request,
    /// Lead of home's clocks over this node's.
    pub(crate) clocks: ClockOffsets,
    pub(crate) freezer: Freezer,
    pub(crate) attributes: Arc<Group>,
    pub(crate) info: Rc<Watched<Info>>,
}

impl GuestGroup {
    pub(crate) fn new(host: Rc<Host>, home: String, offer: Offer, clocks: ClockOffsets, freezer: Freezer) -> Self {
        let (node, Offer { stamp, request, process, .. }) = (&host.node, offer);
        // At home no agent keeps it from loading code beyond its baseline.
        let needs = if home == node.identity.name() { node.features } else { request.needs };
        let info = Info {
            home: home.clone(),
            outer_pid: None,
            agent_pid: None,
            since: Moment::now(),
            work_before_s: process.work_s,
            age_before_s: process.age_s,
            share_before: process.share.checked(),
            memory_bytes: request.memory_bytes,
            needs: Needs::new(needs, node.features, freezer.clone()),
            features: needs,
            running: false,
            has_arrived: false,
            postcopy: None,
        };
        let info = Rc::new(Watched::new(info, &node.changed));
        let attributes = mosix_runtime::attributes::of_guest(node, &home);
        Self { host, home, stamp, process, request, clocks, freezer, attributes, info }
    }

    pub(crate) fn node(&self) -> &Rc<Node> {
        &self.host.node
    }

    /// Number of the group, which is also its key in the policy.
    pub(crate) fn id(&self) -> u64 {
        self.stamp.group
    }

    /// Whether this node is its home.
    pub(crate) fn is_at_home(&self) -> bool {
        self.home == self.node().identity.name()
    }

    /// The node from which it comes.
    pub(crate) fn source(&self) -> Option<String> {
        self.host.guests.borrow().get(&self.id()).map(|guest| guest.source.clone())
    }

    /// A move of this guest, for the event log.
    pub(crate) fn movement(&self, id: MigrationId, from: String, to: String) -> Move {
        let Process { pid, uid, .. } = self.process;
        Move {
            id: id.to_string(),
            pid,
            command: self.process.comm.clone(),
            uid,
            home: self.home.clone(),
            from,
            to,
            why: String::new(),
            is_why_public: false,
        }
    }

    /// Adds the arrival to the event log, unless this node is home, which records its own event.
    pub(crate) fn log_arrival(&self) {
        if let Some(from) = self.source().filter(|_| !self.is_at_home()) {
            tracing::info!(comm = self.process.comm, home = self.home, from, "guest has arrived");
            let is_placed = from == self.home && self.process.work_s == 0.0 && !self.request.manual;
            let why = if is_placed { mosix_api::events::PLACED.to_owned() } else { String::new() };
            let movement = Move { why, ..self.movement(self.stamp, from, self.node().identity.name().to_owned()) };
            self.node().scheduler.record(self.request.id, What::Arrived(movement));
        }
    }

    /// The copy has started to run.
    pub(crate) fn set_running(&self) {
        let mut info = self.info.borrow_mut();
        (info.running, info.has_arrived, info.since) = (true, true, Moment::now());
        // CRIU and its helpers may still be in the cgroup.
        info.outer_pid = self.outer_pid(self.process.pid);
    }

    /// Home has made an orphan the guest's first process.
    pub(crate) fn replace_root(&mut self, pid: i32, pgid: i32) {
        if pid != self.process.pid {
            (self.process.pid, self.process.ppid, self.process.pgid) = (pid, 1, pgid);
            self.info.borrow_mut().running = false;
        }
        // The last time, the root may have been in the cgroup of a split that has failed since.
        if !self.info.borrow().running
            && let outer @ Some(_) = self.outer_pid(pid)
        {
            let mut info = self.info.borrow_mut();
            (info.outer_pid, info.running) = (outer, true);
        }
    }

    /// Sets the attribute state of a group that was split off another guest.
    pub(crate) fn replace_attributes(&mut self, attributes: Group) {
        self.attributes = Arc::new(attributes);
        if let Some(guest) = self.host.guests.borrow_mut().get_mut(&self.stamp.group) {
            guest.attributes = self.attributes.clone();
        }
    }

    /// Measures and publishes the CPU features that the guest may use now.
    pub(crate) fn measure_needs(&self) -> Features {
        self.info.borrow().needs.inspect_soon();
        let needs = self.info.borrow().needs.now();
        // Each mutable borrow notifies the daemon.
        if self.info.borrow().features != needs {
            self.info.borrow_mut().features = needs;
        }
        needs
    }

    /// PID on this node of the member that has `pid` at home.
    fn outer_pid(&self, pid: i32) -> Option<i32> {
        self.freezer.members().into_iter().find(|outer| innermost_pid(*outer) == Some(pid))
    }
}
