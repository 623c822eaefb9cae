//! Applies the [rules of the site](mosix_eligibility::site) to a group: when it leaves, and while it is away.

mod limits;

use std::convert::Infallible;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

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
/// The limits and the packet filter are read at every n-th check.
const RULE_CHECKS: u32 = 10;

/// Tells the deputy of a remote group when the cgroup of its first stub is frozen or thawed, and when a new rule needs it at home.
pub(crate) async fn follow(home: &Home, group: u64) -> Infallible {
    let (cgroups, mut copies, mut check) = (NodeCgroups::new(home.node.config.cgroups_of_guests()), limits::Copies::default(), 0);
    let mut has_warned = false;
    loop {
        pace::sleep(INTERVAL).await;
        check = (check + 1) % RULE_CHECKS;
        let found = home.deputies.borrow().values().find_map(|deputy| {
            let info = deputy.info.borrow();
            (info.group == group).then(|| (info.root, info.is_frozen, info.is_moving(), info.packet_filter, deputy.events.clone()))
        });
        let Some((root, was_frozen, is_moving, filter, deputy)) = found else { continue };
        let event = if cgroups.is_frozen(root) != was_frozen {
            MigrationEvent::CgroupFrozen(!was_frozen)
        } else if check == 0 && !is_moving {
            let limits = cgroups.limit_files(root);
            if let Err(error) = copies.update(&limits, &home.node.cgroups.home, group, root)
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!(pid = root, "the limits of its cgroup do not apply while it is a guest at home: {error:#}");
            }
            match limits.first() {
                Some(file) => MigrationEvent::NewRule(format!("the limit in {}", file.display())),
                None if drops_more_than(filter).await => MigrationEvent::NewRule("the new rules of the packet filter".into()),
                None => continue,
            }
        } else {
            continue;
        };
        // On an error the deputy has ended, and the caller is about to be aborted.
        let _ = deputy.send(Event::Migration(event)).await;
    }
}

/// Whether the packet filter can drop packets in a direction in which it could not `before`. The groups of a shim share one listing.
async fn drops_more_than(before: Option<PacketFilter>) -> bool {
    static LISTED: Mutex<Option<(Instant, PacketFilter)>> = Mutex::new(None);
    let Some(before) = before else { return false };
    let read = || {
        let mut listed = LISTED.lock().unwrap_or_else(PoisonError::into_inner);
        listed.take_if(|(at, _)| at.elapsed() >= INTERVAL * (RULE_CHECKS - 1));
        listed.get_or_insert_with(|| (Instant::now(), PacketFilter::read())).1
    };
    spawn_blocking(read).await.is_ok_and(|now| now.drops_outgoing || now.drops_incoming && !before.drops_incoming)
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

    /// Brings the group home, where the `rule` applies in full once it is rebuilt.
    pub(super) async fn obey_new_rule(&mut self, rule: &str) {
        let info = self.info.borrow().clone();
        let is_home = info.node == self.node.id();
        if self.is_unsettled() || is_home && !self.take_rebuild_attempt() {
            return;
        }
        let text = format!("it {} for {rule} to apply", if is_home { "must be rebuilt" } else { "comes home" });
        self.node.scheduler.note("cgroup", info.root as u64, text);
        let request = request_to_come_home(&self.node, &info, self.machine.migration_id().epoch);
        self.begin(MoveOrder::new(self.node.id(), request, Goal::Move(tokio::sync::oneshot::channel().0))).await;
    }
}
