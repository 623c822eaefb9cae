//! Whose processes run on each node. Every node keeps the whole table, and passes on the rows that it has sent least often.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mosix_model::{Figures, NodeId, Params, rate};
use serde::{Deserialize, Serialize};

/// Maximum number of users in a row. Those with the fewest processes are left out.
const MAX_USERS: usize = 64;
/// Maximum size of the rows of one message, in postcard.
const MAX_BYTES: usize = 1280;
/// A node with users renews its row after this many periods, or one for each row. A row that is not renewed three times expires.
const RENEWAL_PERIODS: usize = 60;
/// A row is news for so many messages. One without users is not passed on after that, so an idle cluster is silent.
const NEWS_SENDS: u32 = 12;
/// A message has older rows only up to this length. They inform a node that has just started.
const MIN_ROWS: usize = 8;

/// One node's row.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Tenants {
    node: NodeId,
    /// The incarnation of its daemon, and a count.
    version: (u32, u32),
    /// The work per second that each of its processes gets.
    rate: f32,
    /// User IDs, each with its number of processes that want a CPU.
    pub(super) users: Vec<(u32, u16)>,
    /// The users with such processes whose home is the node, wherever these run.
    pub(super) owners: Vec<u32>,
    /// Processes that belong to none of the users.
    pub(super) others: u16,
}

impl Tenants {
    /// Describes a node with these `figures`. `users` has the number of processes of each user that want a CPU there. `owners` are the users
    /// who have started such processes on it, wherever these run.
    pub fn new(figures: &Figures, users: &BTreeMap<u32, u16>, owners: &BTreeSet<u32>) -> Self {
        let mut users: Vec<(u32, u16)> = users.iter().map(|(uid, count)| (*uid, *count)).filter(|(_, count)| *count > 0).collect();
        users.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        users.truncate(MAX_USERS);
        // The counts are rounded one by one, and may be older than the figures.
        for index in 0..users.len() {
            let surplus = users.iter().map(|(_, count)| u32::from(*count)).sum::<u32>().saturating_sub(figures.committed.into());
            users[index].1 -= u16::try_from(surplus).unwrap_or(u16::MAX).min(users[index].1);
        }
        users.retain(|(_, count)| *count > 0);
        let others = users.iter().fold(figures.committed, |left, (_, count)| left.saturating_sub(*count));
        let (rate, others) = if users.is_empty() { (0.0, 0) } else { (rate(figures) as f32, others) };
        Self { node: figures.node, version: (0, 0), rate, users, owners: owners.iter().copied().take(MAX_USERS).collect(), others }
    }

    /// Whether the CPUs that this user gets here are lent. Those of a home with several users are.
    pub(super) fn lends_to(&self, uid: u32) -> bool {
        self.owners != [uid]
    }

    /// False if processes have come or gone since.
    pub(super) fn describes(&self, node: &Figures) -> bool {
        self.users.is_empty() || self.users.iter().fold(self.others, |sum, (_, count)| sum.saturating_add(*count)) == node.committed
    }

    fn is_empty(&self) -> bool {
        self.users.is_empty() && self.owners.is_empty()
    }

    /// An upper bound.
    fn encoded_bytes(&self) -> usize {
        let of = |number: u32| (number.max(1).ilog2() / 7 + 1) as usize;
        let users = self.users.iter().map(|(uid, count)| of(*uid) + of((*count).into()));
        let numbers = [self.node.0, self.version.0, self.version.1, self.others.into()].into_iter().chain(self.owners.iter().copied());
        6 + users.chain(numbers.map(of)).sum::<usize>()
    }
}

#[derive(Debug, Clone)]
struct Row {
    tenants: Arc<Tenants>,
    heard_s: f64,
    sends: u32,
    has_expired: bool,
}

/// A user's figures in the whole cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Total {
    /// The work per second that the user gets of lent CPUs.
    pub(super) lent: f64,
    /// Since when the user has had processes without a pause.
    pub(super) since_s: f64,
    rows: u32,
}

/// The table of one node. It has at most one row for each member.
#[derive(Debug, Clone, Default)]
pub struct Census {
    rows: BTreeMap<NodeId, Row>,
    /// The rows to pass on, by their sends.
    queue: BTreeSet<(u32, NodeId)>,
    totals: BTreeMap<u32, Total>,
}

impl Census {
    /// Whether more than one user has processes that want a CPU.
    pub fn has_rivals(&self) -> bool {
        self.totals.len() > 1
    }

    /// Sets the row of this node, whose daemon has this `incarnation`.
    pub fn set_own(&mut self, params: &Params, incarnation: u32, mut tenants: Tenants, now_s: f64) {
        let known = self.rows.get(&tenants.node);
        tenants.version = known.map_or((0, 0), |row| row.tenants.version);
        let is_due = |row: &Row| !tenants.is_empty() && now_s - row.heard_s > self.renewal_s(params);
        if known.map_or(!tenants.is_empty(), |row| *row.tenants != tenants || is_due(row)) {
            tenants.version = (incarnation.max(tenants.version.0), tenants.version.1.saturating_add(1));
            self.replace(Arc::new(tenants), now_s);
        }
    }

    /// Takes the rows of a message that are new. An old row of this node itself is outdated by the next [`Self::set_own`].
    pub fn merge(&mut self, rows: impl IntoIterator<Item = Arc<Tenants>>, is_member: impl Fn(NodeId) -> bool, now_s: f64) {
        for row in rows {
            let is_new = self.rows.get(&row.node).is_none_or(|known| known.tenants.version < row.version);
            let is_sane = row.rate.is_finite() && row.rate >= 0.0 && row.users.len().max(row.owners.len()) <= MAX_USERS;
            if is_new && is_sane && is_member(row.node) {
                self.replace(row, now_s);
            }
        }
    }

    /// Stops counting the nodes that have been silent for long, or are known to be gone.
    pub fn expire(&mut self, params: &Params, is_gone: impl Fn(NodeId) -> bool, now_s: f64) {
        let is_old = |row: &Row| now_s - row.heard_s > 3.0 * self.renewal_s(params) || is_gone(row.tenants.node);
        let ends = |row: &&Row| !row.has_expired && !row.tenants.is_empty() && is_old(row);
        for row in self.rows.values().filter(ends).cloned().collect::<Vec<_>>() {
            self.subtract(&row);
            self.rows.insert(row.tenants.node, Row { has_expired: true, ..row });
        }
    }

    /// The rows for one message; none in an idle cluster.
    pub fn compose(&mut self) -> Vec<Arc<Tenants>> {
        let (mut message, mut bytes, mut again) = (Vec::new(), 0, Vec::new());
        while let Some(row) = self.queue.first().and_then(|(_, node)| self.rows.get_mut(node)) {
            bytes += row.tenants.encoded_bytes();
            if bytes > MAX_BYTES || row.sends >= NEWS_SENDS && message.len() >= MIN_ROWS {
                break;
            }
            self.queue.pop_first();
            row.sends = row.sends.saturating_add(1);
            again.extend((!row.tenants.is_empty() || row.sends < NEWS_SENDS).then_some((row.sends, row.tenants.node)));
            message.push(row.tenants.clone());
        }
        self.queue.extend(again);
        message
    }

    pub(super) fn of(&self, node: NodeId) -> Option<&Tenants> {
        self.rows.get(&node).filter(|row| !row.has_expired).map(|row| &*row.tenants)
    }

    pub(super) fn total(&self, uid: u32) -> Option<Total> {
        self.totals.get(&uid).copied()
    }

    /// The number of rows that are passed on.
    pub(super) fn busy_nodes(&self) -> usize {
        self.queue.len()
    }

    fn renewal_s(&self, params: &Params) -> f64 {
        RENEWAL_PERIODS.max(self.rows.len()) as f64 * params.period_s
    }

    fn replace(&mut self, tenants: Arc<Tenants>, now_s: f64) {
        for (uid, count) in &tenants.users {
            let total = self.totals.entry(*uid).or_insert(Total { lent: 0.0, since_s: now_s, rows: 0 });
            total.lent += lent(&tenants, *uid, *count);
            total.rows += 1;
        }
        let node = tenants.node;
        if let Some(old) = self.rows.insert(node, Row { tenants, heard_s: now_s, sends: 0, has_expired: false })
            && !old.has_expired
        {
            self.subtract(&old);
        }
        self.queue.insert((0, node));
    }

    fn subtract(&mut self, row: &Row) {
        self.queue.remove(&(row.sends, row.tenants.node));
        for (uid, count) in &row.tenants.users {
            let Some(total) = self.totals.get_mut(uid) else { continue };
            total.lent = (total.lent - lent(&row.tenants, *uid, *count)).max(0.0);
            total.rows -= 1;
            if total.rows == 0 {
                self.totals.remove(uid);
            }
        }
    }
}

fn lent(tenants: &Tenants, uid: u32, count: u16) -> f64 {
    if tenants.lends_to(uid) { f64::from(tenants.rate) * f64::from(count) } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(node: u32, users: &[(u32, u16)], owners: &[u32]) -> Tenants {
        let committed = users.iter().map(|(_, count)| count).sum();
        let figures = Figures { node: NodeId(node), speed: 1.0, cpus: 1, committed, memory_total_bytes: 1, memory_used_bytes: 0 };
        Tenants::new(&figures, &users.iter().copied().collect(), &owners.iter().copied().collect())
    }

    #[test]
    fn only_lent_cpus_count_until_their_node_is_gone() {
        let (params, [mut one, mut other]) = (Params::default(), <[Census; 2]>::default());
        one.set_own(&params, 1, row(1, &[(7, 3), (8, 1)], &[7]), 0.0);
        other.merge(one.compose(), |_| true, 0.0);
        assert_eq!([7, 8].map(|uid| other.total(uid).unwrap().lent), [0.0, 0.25]);
        other.expire(&params, |_| true, 1.0);
        other.merge(one.compose(), |_| true, 1.0);
        assert!(!other.has_rivals() && other.compose().is_empty());
    }

    #[test]
    fn a_restarted_node_outdates_its_old_row_and_then_falls_silent() {
        let (params, [mut old, mut new, mut other]) = (Params::default(), <[Census; 3]>::default());
        old.set_own(&params, 1, row(1, &[(7, 1), (8, 1)], &[]), 0.0);
        other.merge(old.compose(), |_| true, 0.0);
        new.set_own(&params, 2, row(1, &[], &[]), 0.0);
        assert!(new.compose().is_empty());
        new.merge(other.compose(), |_| true, 0.0);
        new.set_own(&params, 2, row(1, &[], &[]), 0.0);
        other.merge(new.compose(), |_| true, 0.0);
        assert!(!other.has_rivals());
        assert_eq!((0..100).filter(|_| !other.compose().is_empty()).count(), NEWS_SENDS as usize);
    }

    #[test]
    fn a_message_fits_into_a_datagram() {
        let (mut census, users) = (Census::default(), (0..200).map(|uid| (u32::MAX - uid, 300)).collect::<Vec<_>>());
        let owners: Vec<u32> = users.iter().map(|(uid, _)| *uid).collect();
        for node in 0..300 {
            census.set_own(&Params::default(), u32::MAX, row(node, &users[..node as usize % 200], &owners[..node as usize % 70]), 0.0);
        }
        for _ in 0..300 {
            let bytes: usize = census.compose().iter().map(|row| postcard::to_stdvec(&**row).unwrap().len()).sum();
            assert!((1..=MAX_BYTES).contains(&bytes), "{bytes}");
        }
    }
}
