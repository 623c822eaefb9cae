//! Names, units and meanings of [`Stats`], for `mosixctl stats --describe` and for OpenMetrics.

use crate::control::Stats;

/// How a value changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Grows from the start of `mosixd`.
    Counter,
    /// Goes up and down.
    Gauge,
    /// No number: only in JSON.
    Other,
}

/// A field of [`Stats`].
pub struct Metric {
    /// Name in JSON.
    pub name: &'static str,
    /// `s`, `ms`, `bytes`, or what is counted.
    pub unit: &'static str,
    /// How it changes.
    pub kind: Kind,
    /// What it is, without a full stop.
    pub meaning: &'static str,
    value: fn(&Stats) -> f64,
}

impl Metric {
    /// Its present value; `None` if it is no number.
    pub fn value(&self, stats: &Stats) -> Option<f64> {
        (self.kind != Kind::Other).then(|| (self.value)(stats))
    }

    /// Name in OpenMetrics without prefix, unit and `_total`.
    pub fn stem(&self) -> &'static str {
        self.name.strip_suffix(self.unit).and_then(|name| name.strip_suffix('_')).unwrap_or(self.name)
    }

    /// Name as a scraper sees it.
    pub fn exposed(&self) -> String {
        let unit = match self.unit {
            "s" => "_seconds",
            "bytes" => "_bytes",
            _ => "",
        };
        let total = if self.kind == Kind::Counter { "_total" } else { "" };
        format!("mosix_{}{unit}{total}", self.stem())
    }
}

const fn counter(name: &'static str, unit: &'static str, value: fn(&Stats) -> f64, meaning: &'static str) -> Metric {
    Metric { name, unit, kind: Kind::Counter, meaning, value }
}

const fn gauge(name: &'static str, unit: &'static str, value: fn(&Stats) -> f64, meaning: &'static str) -> Metric {
    Metric { name, unit, kind: Kind::Gauge, meaning, value }
}

/// All of them.
pub const METRICS: [Metric; 31] = [
    counter("migrations", "moves", |s| s.migrations as f64, "Moves of processes of this home that succeeded"),
    counter("placed", "moves", |s| s.placed as f64, "Those moves that placed a job of a burst at its start"),
    counter("aborted", "moves", |s| s.aborted as f64, "Moves of processes of this home that were aborted; the processes continued"),
    counter("refused", "requests", |s| s.refused as f64, "Processes of other homes that this node did not take"),
    counter("frozen_s", "s", |s| s.frozen_s, "Total downtime of moved processes"),
    counter("sent_bytes", "bytes", |s| s.sent_bytes as f64, "Pages and images sent in moves of processes of this home"),
    Metric {
        name: "freeze_ms",
        unit: "ms",
        kind: Kind::Other,
        meaning: "Downtime of each of the last 1000 moves, newest last",
        value: |_| 0.0,
    },
    gauge("load", "processes", |s| s.load, "Processes that want a CPU"),
    gauge("cpus", "CPUs", |s| f64::from(s.cpus), "CPUs that the policy counts"),
    gauge("speed", "ratio", |s| s.speed, "Speed of one CPU; 1 is about a server core of 2020"),
    gauge("memory_total_bytes", "bytes", |s| s.memory_total_bytes as f64, "Memory of this node"),
    gauge("memory_free_bytes", "bytes", |s| s.memory_free_bytes as f64, "Memory that new processes could use"),
    gauge("memory_lent_bytes", "bytes", |s| s.memory_lent_bytes as f64, "Memory that this node keeps for others"),
    gauge("memory_borrowed_bytes", "bytes", |s| s.memory_borrowed_bytes as f64, "Memory of this node's processes that is kept elsewhere"),
    gauge("far_fault_rate", "faults/s", |s| f64::from(s.far_fault_rate), "Page faults on borrowed memory"),
    gauge("guests", "processes", |s| f64::from(s.guests), "Processes of other homes that run here"),
    gauge("away", "processes", |s| f64::from(s.away), "Processes of this home that run elsewhere"),
    gauge("nodes", "nodes", |s| f64::from(s.nodes), "Members of the cluster"),
    gauge("nodes_up", "nodes", |s| f64::from(s.nodes_up), "Members that respond, including this node"),
    gauge("nodes_silent", "nodes", |s| f64::from(s.nodes_silent), "Members that have stopped answering"),
    counter("lost", "processes", |s| s.lost as f64, "Processes of this home and guests that were lost with a node or a shim"),
    gauge(
        "checkpoints_failing",
        "processes",
        |s| f64::from(s.checkpoints_failing),
        "Processes whose last checkpoint or its copy has failed",
    ),
    gauge("memory_short", "0 or 1", |s| f64::from(u8::from(s.memory_short)), "The memory of this node, or that for its guests, is short"),
    gauge("balance", "0 or 1", |s| f64::from(u8::from(s.balance)), "Automatic moves from this node are on"),
    counter("daemon_cpu_s", "s", |s| s.daemon_cpu_s, "CPU time of mosixd, mosix-shim and their helpers"),
    gauge("daemon_rss_bytes", "bytes", |s| s.daemon_rss_bytes as f64, "Resident memory of mosixd and mosix-shim"),
    counter("gossip_sent", "datagrams", |s| s.gossip_sent as f64, "Load messages sent"),
    counter("gossip_received", "datagrams", |s| s.gossip_received as f64, "Load messages accepted"),
    counter("gossip_dropped", "datagrams", |s| s.gossip_dropped as f64, "Load messages dropped: forged, repeated, malformed or stale"),
    counter("events_dropped", "events", |s| s.events_dropped as f64, "Events that could not be recorded on the disk"),
    Metric { name: "probe", unit: "", kind: Kind::Other, meaning: "How processes are measured", value: |_| 0.0 },
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_field_is_described() {
        let value = serde_json::to_value(Stats::default()).unwrap();
        let fields: BTreeSet<&str> = value.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(fields, METRICS.iter().map(|metric| metric.name).collect());
        for metric in &METRICS {
            assert_eq!(metric.value(&Stats::default()).is_some(), value[metric.name].is_number() || value[metric.name].is_boolean());
        }
    }

    #[test]
    fn the_dashboard_shows_what_there_is() {
        let exposed: BTreeSet<String> = METRICS.iter().map(Metric::exposed).collect();
        let dashboard = include_str!("../../../packaging/grafana/mosix.json");
        serde_json::from_str::<serde_json::Value>(dashboard).unwrap();
        let words = dashboard.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| word.starts_with("mosix_"));
        let used: BTreeSet<String> = words.map(str::to_owned).collect();
        assert!(used.len() > 8 && used.is_subset(&exposed), "{:?}", used.difference(&exposed));
    }
}
