//! Applies the [rules of the site](mosix_eligibility::site) to a group: when it leaves, and while it is away.

use std::convert::Infallible;
use std::time::Duration;

use mosix_attributes::terms::{TerminalAccess, Terms};
use mosix_eligibility::site::{self, NodeCgroups, PacketFilter};
use mosix_protocol::agent::extension::Extension;
use mosix_protocol::local::MoveError;
use mosix_protocol::pace;
use tokio::task::spawn_blocking;

use super::MigrationEvent;
use super::order::Goal;
use crate::deputy::DeputyTask;
use crate::{Event, Home, MoveOrder, request_to_come_home};

/// Interval between two checks of the freezer.
const INTERVAL: Duration = Duration::from_secs(1);
/// The limits are read at every n-th check.
const LIMIT_CHECKS: u32 = 10;

/// Tells the deputy of a remote group when the cgroup of its first stub is frozen, thawed or limited.
pub(crate) async fn follow(home: &Home, group: u64) -> Infallible {
    let (cgroups, mut check) = (NodeCgroups::new(home.node.config.cgroups_of_guests()), 0);
    loop {
        pace::sleep(INTERVAL).await;
        check = (check + 1) % LIMIT_CHECKS;
        let found = home.deputies.borrow().values().find_map(|deputy| {
            let info = deputy.info.borrow();
            (info.group == group).then(|| (info.root, info.is_frozen, deputy.events.clone()))
        });
        let Some((root, was_frozen, deputy)) = found else { continue };
        let event = if cgroups.is_frozen(root) != was_frozen {
            MigrationEvent::CgroupFrozen(!was_frozen)
        } else if let Some(why) = (check == 0).then(|| cgroups.limit(&[root])).flatten() {
            MigrationEvent::CgroupLimited(why)
        } else {
            continue;
        };
        // On an error the deputy has ended, and the caller is about to be aborted.
        let _ = deputy.send(Event::Migration(event)).await;
    }
}

impl DeputyTask {
    /// Refuses a move away that would break a rule, and sets the terms of a first move. Returns the packet filter if the group `wants_network`.
    pub(super) async fn apply_site_rules(&self, order: &MoveOrder, wants_network: bool) -> Result<PacketFilter, MoveError> {
        if order.target == self.node.id() {
            return Ok(PacketFilter::default());
        }
        let pids: Vec<i32> = self.plan.members().map(|member| member.pid).collect();
        let (reads_filter, has_sockets) = (wants_network && self.network.is_none(), self.plan.has_network);
        let of_guests = self.node.config.cgroups_of_guests();
        let examine = move || {
            let filter = if reads_filter { PacketFilter::read() } else { PacketFilter::default() };
            let why = site::confinement(&pids, &NodeCgroups::new(of_guests));
            why.or_else(|| has_sockets.then(|| site::filtered_socket(&pids, filter))?).map_or(Ok(filter), Err)
        };
        let root = &self.plan.root;
        let filter = spawn_blocking(examine).await.unwrap_or_else(|error| Err(error.to_string()));
        let filter = filter.map_err(|why| MoveError::failed(format!("{} (process {}) stays here: {why}", root.comm, root.pid)))?;
        if let Some(body) = &self.body {
            let mut terms = Terms::default();
            terms.filters_incoming = filter.drops_incoming;
            terms.cpu_model = Some(mosix_attributes::cpu::model());
            terms.terminals = TerminalAccess::here();
            (terms.allowed, terms.withheld) = (Some(order.request.needs), order.request.needs.lacks(self.node.features));
            body.attributes().set_terms(terms);
        }
        Ok(filter)
    }

    /// A move uses the same freezer of the guest. [`follow`] repeats the event after it.
    pub(super) fn cgroup_frozen(&mut self, is_frozen: bool) {
        if !self.is_unsettled() {
            self.info.borrow_mut().is_frozen = is_frozen;
            self.tell_guest(Extension::Freeze(is_frozen).into());
        }
    }

    /// Brings the group home, where the limit applies once it is rebuilt.
    pub(super) async fn cgroup_limited(&mut self, why: &str) {
        let info = self.info.borrow().clone();
        let is_home = info.node == self.node.id();
        if self.is_unsettled() || is_home && !self.take_rebuild_attempt() {
            return;
        }
        let text = if is_home {
            "it must be rebuilt for the limits of its cgroup to apply".into()
        } else {
            format!("it comes home, because {why}")
        };
        self.node.scheduler.note("cgroup", info.root as u64, text);
        let request = request_to_come_home(&self.node, &info, self.machine.migration_id().epoch);
        self.begin(MoveOrder::new(self.node.id(), request, Goal::Move(tokio::sync::oneshot::channel().0))).await;
    }
}
