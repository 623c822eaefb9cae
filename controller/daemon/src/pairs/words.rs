//! The findings as rows of `mosixctl doctor`: each says in one line what is wrong between whom, and what to do.

use std::collections::BTreeMap;

use mosix_api::control::{Check, Health};

use super::compare::{Problem, Way};

/// Names and files that a line lists.
const MAX_LISTED: usize = 8;

/// One row for each problem, with all nodes that have it. `own` is this node.
pub(super) fn rows(own: &str, findings: impl IntoIterator<Item = (Problem, String)>) -> Vec<Check> {
    let mut nodes: BTreeMap<Problem, Vec<String>> = BTreeMap::new();
    for (problem, node) in findings {
        let known = nodes.entry(problem).or_default();
        if !known.contains(&node) {
            known.push(node);
        }
    }
    nodes.into_iter().map(|(problem, nodes)| row(&problem, own, &listed(&nodes))).collect()
}

/// The first of them, and how many more there are.
pub(super) fn listed(all: &[String]) -> String {
    let first = all.iter().take(MAX_LISTED).map(String::as_str).collect::<Vec<_>>().join(", ");
    match all.len().saturating_sub(MAX_LISTED) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn row(problem: &Problem, own: &str, nodes: &str) -> Check {
    let between = |way: &Way| match way {
        Way::Out => format!("from {own} to {nodes}"),
        Way::In => format!("from {nodes} to {own}"),
    };
    let closed = |protocol: &str, way: &Way, port: &u16| {
        format!("{protocol} port {port} is closed {}: open it in the firewalls between them", between(way))
    };
    let (what, state, detail) = match problem {
        Problem::Silent { port } => (
            "reachable",
            Health::Missing,
            format!(
                "{nodes}: not started yet or not reachable. Start mosixd there; if it runs, open TCP and UDP port {port} in the firewalls"
            ),
        ),
        Problem::Tcp { way, port } => ("TCP", Health::Missing, closed("TCP", way, port)),
        Problem::Udp { way, port } => ("UDP", Health::Missing, closed("UDP", way, port)),
        Problem::ForeignKey(way) => (
            "gossip",
            Health::Missing,
            format!(
                "datagrams {} have another key: copy gossip.key in the cluster directory from a node that works, then `mosixctl renew`",
                between(way)
            ),
        ),
        Problem::OldDatagrams(way) => (
            "gossip",
            Health::Missing,
            format!(
                "datagrams {} are dropped as stale, because the sender's clock was set back: run `mosixctl renew` on the receiver",
                between(way)
            ),
        ),
        Problem::Refused { way, why } => ("reachable", Health::Missing, format!("connections {} fail: {why}", between(way))),
        Problem::TooOld => {
            ("version", Health::Slow, format!("{nodes}: too old to be compared with {own}. Install the same version of mosixd there"))
        }
        Problem::Clock { ahead_ds } => {
            let by_s = ahead_ds.unsigned_abs() as f64 / 10.0;
            let side = if *ahead_ds > 0 { "ahead of" } else { "behind" };
            (
                "clocks",
                Health::Missing,
                format!(
                    "{nodes}: the clock is {by_s:.1} s {side} that of {own}, and programs that move see it jump. Synchronise all nodes by NTP, e.g. with chrony or systemd-timesyncd"
                ),
            )
        }
        Problem::Unsynchronised => (
            "clocks",
            Health::Slow,
            format!(
                "{nodes}: the clock is not synchronised, so nodes drift apart. If a time service is installed, `timedatectl` shows its state; else install chrony or systemd-timesyncd"
            ),
        ),
        Problem::Suspended => (
            "clocks",
            Health::Slow,
            format!(
                "{nodes}: was suspended since boot, which sets its monotonic clock back. `journalctl -u mosix-suspend` there shows whether its guests had left"
            ),
        ),
        Problem::OtherSoftware(theirs) => (
            "software",
            Health::Good,
            format!(
                "{nodes}: has {theirs} with other packages or files in /usr than {own}, so guests in both directions use the /usr of their home node"
            ),
        ),
        Problem::Release(theirs) => (
            "release",
            Health::Missing,
            format!(
                "{nodes}: has {theirs}, unlike {own}. Programs move between them only with the default files.home_trees, and a programs.criu that is not a script"
            ),
        ),
        Problem::Libraries(differ) => (
            "libraries",
            Health::Missing,
            format!(
                "{nodes}: versions differ from those on {own}: {}. Programs that use them cannot move: install the same updates on both",
                listed(differ)
            ),
        ),
        Problem::Users(wrong) => (
            "users",
            Health::Slow,
            format!(
                "{nodes}: {} (here: {own}). Guests see their home's users, but whoever has a guest's UID on its holder can signal it and read its files: `usermod -u` makes them equal",
                listed(wrong)
            ),
        ),
        Problem::UnknownUsers(names) => {
            ("users", Health::Slow, format!("{nodes}: does not know {}. Add them there with the same IDs as on {own}", listed(names)))
        }
        Problem::NotShared { tree } => (
            "files",
            Health::Missing,
            format!(
                "{nodes}: {tree} is not the same as on {own}, so programs with files there cannot move. Add it to files.home_trees of both, or share it"
            ),
        ),
        Problem::Served { tree } => {
            ("files", Health::Good, format!("{nodes}: {tree} is not the same as on {own}, so guests there use that of their home node"))
        }
        Problem::OtherOwner { tree } => (
            "files",
            Health::Missing,
            format!(
                "{nodes}: files in {tree} have different owners than on {own}. For NFS 4 set the same Domain in /etc/idmapd.conf of all nodes and of the server"
            ),
        ),
        Problem::Late { tree } => (
            "files",
            Health::Missing,
            format!(
                "{nodes}: writes by other nodes in {tree} become visible seconds later. Use the defaults of files.shared and files.home_trees, or mount it with actimeo=0"
            ),
        ),
        Problem::NotRoot { tree } => (
            "files",
            Health::Missing,
            format!(
                "{nodes}: root may not write in {tree}, so files of guests cannot be opened. Export it with no_root_squash (/etc/exports of the server)"
            ),
        ),
        Problem::Hangs { tree } => ("files", Health::Missing, format!("{nodes}: {tree} does not answer. Check its file server")),
    };
    Check { what: what.to_owned(), state, detail }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_the_same_problem_share_a_line() {
        let udp = |way| Problem::Udp { way, port: 7660 };
        let findings =
            [(udp(Way::Out), "ws2"), (Problem::TooOld, "ws4"), (udp(Way::Out), "ws3"), (udp(Way::Out), "ws3"), (udp(Way::In), "ws2")];
        let rows = rows("ws1", findings.map(|(problem, node)| (problem, node.to_owned())));
        let told: Vec<&str> = rows.iter().map(|row| row.detail.split(':').next().unwrap()).collect();
        assert_eq!(told, ["UDP port 7660 is closed from ws1 to ws2, ws3", "UDP port 7660 is closed from ws2 to ws1", "ws4"]);
        assert!(rows.iter().all(|row| !row.detail.contains('\n')));
    }

    #[test]
    fn long_lists_are_cut() {
        let names: Vec<String> = (1..=11).map(|number| format!("n{number}")).collect();
        assert_eq!(listed(&names), "n1, n2, n3, n4, n5, n6, n7, n8 and 3 more");
        assert_eq!(listed(&names[..2]), "n1, n2");
    }

    #[test]
    fn a_clock_is_ahead_or_behind() {
        let told = |ahead_ds| row(&Problem::Clock { ahead_ds }, "ws1", "ws2").detail;
        assert!(told(99).starts_with("ws2: the clock is 9.9 s ahead of that of ws1"), "{}", told(99));
        assert!(told(-20).starts_with("ws2: the clock is 2.0 s behind that of ws1"), "{}", told(-20));
    }
}
