//! State of the other members.

use mosix_api::control::NodeRow;
use mosix_api::format::natural;
use mosix_policy::{NodeId, Record, Standing};

use super::Scheduler;

/// A node counts as silent after this many periods without a record. Gossip reaches all nodes in about ln(n) periods.
const SILENT_PERIODS: f64 = 20.0;
/// Minimum time before a node counts as silent.
const SILENT_S: f64 = 3.0;

impl Scheduler {
    /// Round-trip time to a node as a process experiences it, in seconds.
    pub fn trip_s(&self, other: NodeId) -> f64 {
        self.peers.trips.borrow().to(other).unwrap_or(self.node.config.measuring.home_call_us / 1e6)
    }

    /// Saves the window's records for display, if the cluster is too large for the window to hold them all.
    pub(super) fn save_records(&self) {
        let members = self.node.identity.members();
        if members.len() > self.params.window_len {
            let window = self.peers.window.borrow();
            let known = window.entries().filter(|heard| members.by_id(heard.record.node.0).is_some());
            self.peers.heard.borrow_mut().extend(known.map(|heard| (heard.record.node, heard.clone())));
        }
    }

    /// Merges a record that arrived outside of gossip, in a reply.
    pub(crate) fn learn(&self, record: Record) {
        self.peers.window.borrow_mut().learn(&self.params, record, self.node.now_s());
    }

    /// Marks a node as dead: it is not a target until a new record of it arrives, and gossip informs the other nodes.
    pub(crate) fn mark_unreachable(&self, name: &str) {
        if let Some(id) = self.node.id_of(name) {
            self.peers.window.borrow_mut().died(&self.params, id, self.node.identity.members().len(), self.node.now_s());
        }
    }

    /// Liveness of a member, as far as it is known.
    pub fn standing(&self, id: NodeId) -> Standing {
        self.peers.window.borrow().standing(&self.params, id, self.node.identity.members().len(), self.node.now_s())
    }

    /// Whether the latest record of a member was created after `since_s` on this node's clock.
    pub fn has_news(&self, id: NodeId, since_s: f64) -> bool {
        let now_s = self.node.now_s();
        self.peers.window.borrow().get(id).is_some_and(|heard| heard.age_s(now_s) < now_s - since_s)
    }

    /// Forgets a member that has left the cluster.
    pub fn forget_member(&self, name: &str, id: NodeId) {
        self.mark_unreachable(name);
        self.peers.heard.borrow_mut().remove(&id);
    }

    /// The known state of all members, sorted by name.
    pub fn members(&self) -> Vec<NodeRow> {
        let now_s = self.node.now_s();
        let row = |id, name: &str| {
            let row = NodeRow { paging: self.peers.loans.borrow().of(id), ..row(self, id, name, now_s) };
            // A later record has come by way of other nodes if the member has been upgraded.
            if self.peers.releases.borrow().incompatible_at(id).is_some_and(|heard_s| !self.has_news(id, heard_s)) {
                NodeRow { state: "incompatible".into(), ..row }
            } else {
                row
            }
        };
        let mut rows: Vec<NodeRow> = self.node.identity.members().iter().map(|member| row(NodeId(member.id), &member.name)).collect();
        rows.sort_by(|a, b| natural(&a.name).cmp(&natural(&b.name)));
        rows
    }
}

fn row(scheduler: &Scheduler, id: NodeId, name: &str, now_s: f64) -> NodeRow {
    if id == scheduler.node.id() {
        return from_record(name, "up", &scheduler.record(), Some(0.0));
    }
    let (window, heard) = (scheduler.peers.window.borrow(), scheduler.peers.heard.borrow());
    let Some(heard) = window.get(id).or_else(|| heard.get(&id)) else {
        let is_gone = window.standing(&scheduler.params, id, scheduler.node.identity.members().len(), now_s) == Standing::Dead;
        return NodeRow {
            name: name.to_owned(),
            state: if is_gone { "silent" } else { "unknown" }.to_owned(),
            speed: 0.0,
            cpus: 0,
            load: 0.0,
            memory_total_bytes: 0,
            memory_free_bytes: 0,
            guests: 0,
            away: 0,
            age_s: None,
            paging: None,
        };
    };
    let age_s = heard.age_s(now_s);
    let limit_s =
        (SILENT_PERIODS * scheduler.params.period_s).max(SILENT_S).max(scheduler.params.suspect_s(scheduler.node.identity.members().len()));
    from_record(name, if age_s < limit_s { "up" } else { "silent" }, &heard.record, Some(age_s))
}

fn from_record(name: &str, state: &str, record: &Record, age_s: Option<f64>) -> NodeRow {
    NodeRow {
        name: name.to_owned(),
        state: if record.closed && state == "up" { "closed" } else { state }.to_owned(),
        speed: f64::from(record.speed),
        cpus: u32::from(record.cpus),
        load: f64::from(record.load),
        memory_total_bytes: record.memory_total_bytes,
        memory_free_bytes: record.memory_free_bytes,
        guests: u32::from(record.guests),
        away: u32::from(record.away),
        age_s,
        paging: None,
    }
}
