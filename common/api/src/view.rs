//! The cluster as one node sees it, and what changes in it: `mosixctl top` and the daemon's page show a [`View`], the recorder keeps [`Change`]s.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Not;

use serde::{Deserialize, Serialize};

use crate::control::{GuestRow, NodeRow, Paging, ProcessRow};
use crate::events::Event;

/// Figures that differ by a smaller part than this are the same to a reader.
const NOTICEABLE: f64 = 0.1;

/// What one node sees.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct View {
    /// The node that sees it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub this_node: String,
    /// How the cluster is, in one line.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub health: String,
    /// All members.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeRow>,
    /// Processes of this home that are away or want a CPU.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub processes: Vec<ProcessRow>,
    /// Processes of other homes here.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub guests: Vec<GuestRow>,
}

/// What has happened to a [`View`] since the change before. One JSON line in the record.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Change {
    /// Time in milliseconds since 1970.
    pub time_ms: u64,
    /// It has the whole view: what was before does not matter.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_whole: bool,
    /// Rows that are new or noticeably different, and texts that are different.
    #[serde(flatten)]
    pub new: View,
    /// Processes and guests that are gone, by their pids at this node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gone: Vec<i32>,
    /// Events since then.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<Event>,
}

impl Change {
    /// The whole view, to begin with.
    pub fn whole(time_ms: u64, view: &View, events: Vec<Event>) -> Self {
        Self { time_ms, is_whole: true, new: view.clone(), gone: Vec::new(), events }
    }

    /// What a reader who knows `old` has to be told. Other members make a whole view.
    pub fn between(old: &View, new: &View, time_ms: u64, events: Vec<Event>) -> Self {
        if !old.nodes.iter().map(|row| &row.name).eq(new.nodes.iter().map(|row| &row.name)) {
            return Self::whole(time_ms, new, events);
        }
        let text = |old: &String, new: &String| if old == new { String::new() } else { new.clone() };
        let pids = |view: &View| -> BTreeSet<i32> {
            view.processes.iter().map(|row| row.pid).chain(view.guests.iter().map(|row| row.pid)).collect()
        };
        Self {
            time_ms,
            is_whole: false,
            new: View {
                this_node: text(&old.this_node, &new.this_node),
                health: text(&old.health, &new.health),
                nodes: changed(&old.nodes, &new.nodes),
                processes: changed(&old.processes, &new.processes),
                guests: changed(&old.guests, &new.guests),
            },
            gone: pids(old).difference(&pids(new)).copied().collect(),
            events,
        }
    }

    /// Whether it tells anything but the time and a new line about the whole.
    pub fn is_empty(&self) -> bool {
        let View { nodes, processes, guests, .. } = &self.new;
        !self.is_whole && nodes.is_empty() && processes.is_empty() && guests.is_empty() && self.gone.is_empty() && self.events.is_empty()
    }
}

impl View {
    /// Becomes what it was after that change.
    pub fn apply(&mut self, change: &Change) {
        let Change { is_whole, new, gone, .. } = change;
        if *is_whole {
            return self.clone_from(new);
        }
        self.processes.retain(|row| !gone.contains(&row.pid));
        self.guests.retain(|row| !gone.contains(&row.pid));
        for (text, new) in [(&mut self.this_node, &new.this_node), (&mut self.health, &new.health)] {
            if !new.is_empty() {
                text.clone_from(new);
            }
        }
        update(&mut self.nodes, &new.nodes);
        update(&mut self.processes, &new.processes);
        update(&mut self.guests, &new.guests);
    }

    /// Some time has passed in which nothing was recorded.
    pub fn grow_older(&mut self, seconds: f64) {
        self.processes.iter_mut().for_each(|row| row.since_s += seconds);
        self.guests.iter_mut().for_each(|row| row.since_s += seconds);
    }
}

/// A row of one of the tables.
trait Row: Clone {
    type Key: Ord + ?Sized;

    /// What it is about.
    fn key(&self) -> &Self::Key;
    /// A reader would notice the difference.
    fn differs(&self, other: &Self) -> bool;
}

fn by_key<R: Row>(rows: &[R]) -> BTreeMap<&R::Key, &R> {
    rows.iter().map(|row| (row.key(), row)).collect()
}

fn changed<R: Row>(old: &[R], new: &[R]) -> Vec<R> {
    let old = by_key(old);
    new.iter().filter(|row| old.get(row.key()).is_none_or(|old| old.differs(row))).cloned().collect()
}

fn update<R: Row>(rows: &mut Vec<R>, new: &[R]) {
    let mut new = by_key(new);
    for row in rows.iter_mut() {
        if let Some(new) = new.remove(row.key()) {
            row.clone_from(new);
        }
    }
    rows.extend(new.into_values().cloned());
}

/// Differences up to `noise` are none.
fn is_other(a: f64, b: f64, noise: f64) -> bool {
    (a - b).abs() > noise.max(NOTICEABLE * a.abs().max(b.abs()))
}

fn is_other_size(a: u64, b: u64) -> bool {
    is_other(a as f64, b as f64, f64::from(4 << 20))
}

fn is_other_paging(a: Option<Paging>, b: Option<Paging>) -> bool {
    let (a, b) = (a.unwrap_or_default(), b.unwrap_or_default());
    is_other_size(a.lent_bytes, b.lent_bytes)
        || is_other_size(a.borrowed_bytes, b.borrowed_bytes)
        || is_other(a.faults_per_s.into(), b.faults_per_s.into(), 10.0)
}

impl Row for NodeRow {
    type Key = str;

    fn key(&self) -> &str {
        &self.name
    }

    fn differs(&self, other: &Self) -> bool {
        let exact = |row: &Self| (row.cpus, row.memory_total_bytes, row.guests, row.away, row.age_s.is_some());
        self.state != other.state
            || exact(self) != exact(other)
            || is_other(self.load, other.load, 0.2)
            || is_other(self.speed, other.speed, 0.02)
            || is_other_size(self.memory_free_bytes, other.memory_free_bytes)
            || is_other_paging(self.paging, other.paging)
    }
}

impl Row for ProcessRow {
    type Key = i32;

    fn key(&self) -> &i32 {
        &self.pid
    }

    fn differs(&self, other: &Self) -> bool {
        (&self.command, &self.node, &self.state) != (&other.command, &other.node, &other.state)
            || (self.uid, self.moves) != (other.uid, other.moves)
            || is_other(self.cpu_s, other.cpu_s, 5.0)
            || is_other_size(self.rss_bytes, other.rss_bytes)
            || is_other_paging(self.paging, other.paging)
    }
}

impl Row for GuestRow {
    type Key = i32;

    fn key(&self) -> &i32 {
        &self.pid
    }

    fn differs(&self, other: &Self) -> bool {
        (&self.command, &self.home, self.home_pid, self.uid) != (&other.command, &other.home, other.home_pid, other.uid)
            || is_other_size(self.rss_bytes, other.rss_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, load: f64) -> NodeRow {
        NodeRow {
            name: name.into(),
            state: "up".into(),
            speed: 1.0,
            cpus: 2,
            load,
            memory_total_bytes: 8 << 30,
            memory_free_bytes: 4 << 30,
            guests: 0,
            away: 0,
            age_s: Some(0.5),
            paging: None,
        }
    }

    fn process(pid: i32, node: &str, cpu_s: f64) -> ProcessRow {
        ProcessRow {
            pid,
            command: "burn".into(),
            uid: 0,
            node: node.into(),
            since_s: 1.0,
            cpu_s,
            rss_bytes: 1 << 20,
            moves: 0,
            state: "running".into(),
            rules: Vec::new(),
            paging: None,
        }
    }

    fn guest(pid: i32) -> GuestRow {
        GuestRow { pid, home: "b".into(), home_pid: 5, command: "visitor".into(), uid: 0, since_s: 1.0, rss_bytes: 1 << 20 }
    }

    fn view(nodes: &[NodeRow], processes: &[ProcessRow], guests: &[GuestRow]) -> View {
        View { this_node: "a".into(), health: "good".into(), nodes: nodes.into(), processes: processes.into(), guests: guests.into() }
    }

    #[test]
    fn changes_lead_from_one_view_to_the_next() {
        let old = view(&[node("a", 0.0), node("b", 1.0)], &[process(1, "a", 1.0), process(2, "a", 1.0)], &[guest(9)]);
        let new = view(&[node("a", 1.5), node("b", 1.0)], &[process(2, "b", 1.0), process(3, "a", 0.0)], &[]);
        let change = Change::between(&old, &new, 7, Vec::new());
        assert_eq!((change.new.nodes.len(), change.new.processes.len(), &change.gone), (1, 2, &vec![1, 9]));
        let line = serde_json::to_string(&change).unwrap();
        let mut played = old.clone();
        played.apply(&serde_json::from_str(&line).unwrap());
        assert_eq!(played, new);
    }

    #[test]
    fn noise_is_no_change_but_adds_up() {
        let told = view(&[node("a", 1.0)], &[process(1, "a", 100.0)], &[]);
        let noisy = view(&[node("a", 1.1)], &[process(1, "a", 104.0)], &[]);
        assert!(Change::between(&told, &noisy, 7, Vec::new()).is_empty());
        let later = view(&[node("a", 1.25)], &[process(1, "a", 120.0)], &[]);
        assert_eq!(Change::between(&told, &later, 7, Vec::new()).new.processes.len(), 1);
    }

    #[test]
    fn other_members_make_a_whole_view() {
        let (old, new) = (view(&[node("a", 0.0)], &[], &[]), view(&[node("a", 0.0), node("b", 0.0)], &[], &[]));
        assert!(Change::between(&old, &new, 7, Vec::new()).is_whole);
    }
}
