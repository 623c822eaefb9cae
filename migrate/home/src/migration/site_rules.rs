//! Applies the [rules of the site](mosix_eligibility::site) to a group: when it leaves, and while it is away.

mod limits;

use std::convert::Infallible;
use std::time::Duration;

use mosix_attributes::patch;
use mosix_attributes::terms::{TerminalAccess, Terms, hands_over_cores};
use mosix_eligibility::inexact;
use mosix_eligibility::site::{self, NodeCgroups, PacketFilter};
use mosix_protocol::agent::ToAgent;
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
const NEW_FILTER: &str = "the new rules of the packet filter";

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
                None if drops_more_than(filter).await => MigrationEvent::NewRule(NEW_FILTER.into()),
                None => continue,
            }
        } else {
            continue;
        };
        // On an error the deputy has ended, and the caller is about to be aborted.
        let _ = deputy.send(Event::Migration(event)).await;
    }
}

/// Whether the packet filter can drop packets in a direction in which it could not `before`.
async fn drops_more_than(before: Option<PacketFilter>) -> bool {
    let Some(before) = before else { return false };
    spawn_blocking(PacketFilter::recent).await.is_ok_and(|now| now.drops_outgoing || now.drops_incoming && !before.drops_incoming)
}

fn uses_pytorch(pid: i32) -> bool {
    mosix_sys::procfs::memory_text(pid, "maps").is_ok_and(|maps| maps.contains(mosix_sys::programs::PYTORCH))
}

impl DeputyTask {
    /// Refuses a move away that would break a rule, and sets the terms of a first move. Returns the packet filter if the group `wants_network`.
    pub(super) async fn apply_site_rules(&self, order: &MoveOrder, wants_network: bool) -> Result<PacketFilter, MoveError> {
        if order.target == self.node.id() {
            return Ok(PacketFilter::default());
        }
        let root = &self.plan.root;
        let stays = |why: String| MoveError::failed(format!("{} (process {}) stays here: {why}", root.comm, root.pid));
        let at_departure = self.info.borrow().packet_filter;
        if drops_more_than(at_departure).await {
            return Err(stays(format!("{NEW_FILTER} would not apply; it can leave again after `mosixctl migrate {} home`", root.pid)));
        }
        let pids: Vec<i32> = self.plan.members().map(|member| member.pid).collect();
        let (reads_filter, has_sockets) = (wants_network && self.network.is_none(), self.plan.has_network);
        let of_guests = self.node.config.cgroups_of_guests();
        let (is_leaving, wants_patches) = (self.body.is_some() && !order.is_checkpoint(), self.node.config.moving.cpu_clocks);
        let examine = move || {
            let filter = if reads_filter { PacketFilter::read() } else { PacketFilter::default() };
            let state = || inexact::reason_to_stay(&pids).or_else(|| wants_patches.then(|| patch::obstacle(pids.iter().copied()))?);
            let why = site::confinement(&pids, &NodeCgroups::new(of_guests)).or_else(|| is_leaving.then(state)?);
            why.or_else(|| has_sockets.then(|| site::filtered_socket(&pids, filter))?).map_or(Ok(filter), Err)
        };
        let filter = spawn_blocking(examine).await.unwrap_or_else(|error| Err(error.to_string()));
        let filter = filter.map_err(stays)?;
        if let Some(body) = &self.body {
            let mut terms = Terms {
                filters_incoming: filter.drops_incoming,
                cpu_model: Some(mosix_attributes::cpu::model()),
                home_cpu: Some(mosix_attributes::cpu::HomeCpu::new(self.node.features)),
                terminals: TerminalAccess::here(),
                is_in_container: self.container.is_some(),
                keeps_cpu_clocks: self.node.config.moving.cpu_clocks,
                hands_over_cores: hands_over_cores(),
                is_training: self.plan.members().any(|member| uses_pytorch(member.pid)),
                ..Terms::default()
            };
            (terms.allowed, terms.withheld) = (Some(order.request.needs), order.request.needs.lacks(self.node.features));
            body.attributes().set_terms(terms);
        }
        Ok(filter)
    }

    /// A move uses the same freezer of the guest. [`follow`] repeats the event after it.
    pub(super) fn cgroup_frozen(&mut self, is_frozen: bool) {
        if !self.is_unsettled() {
            self.info.borrow_mut().is_frozen = is_frozen;
            self.tell_guest(ToAgent::Freeze(is_frozen));
        }
    }

    /// Brings the group home, where the `rule` applies in full once it is rebuilt.
    pub(super) async fn obey_new_rule(&mut self, rule: &str) {
        let info = self.info.borrow().clone();
        let is_home = info.node == self.node.id();
        if self.is_unsettled() || is_home && !self.take_rebuild_attempt() {
            return;
        }
        let why = format!("it {} for {rule} to apply in full", if is_home { "must be rebuilt" } else { "comes home" });
        if let Some(refusal) = info.homecoming.refusal.as_ref().filter(|_| is_home) {
            tracing::warn!(pid = info.root, "{why}, but {refusal}");
        }
        self.node.scheduler.note(if rule == NEW_FILTER { "filter" } else { "cgroup" }, info.root as u64, why.clone());
        let request = request_to_come_home(&self.node, &info, self.machine.migration_id().epoch);
        self.begin(MoveOrder { why, ..MoveOrder::new(self.node.id(), request, Goal::Move(tokio::sync::oneshot::channel().0)) }).await;
    }
}
