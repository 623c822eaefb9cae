//! The daemon's answers as text for people.

use std::time::{SystemTime, UNIX_EPOCH};

use comfy_table::{CellAlignment, Table, presets};
use mosix_api::control::{Check, Downtime, GuestRow, Health, Moved, NodeRow, Paging, ProcessRow, Stats};
use mosix_api::metrics::{Kind, METRICS, Metric};
use mosix_api::output::{Cluster, MetricRow};
use mosix_api::stored::cluster::TokenRow;

use crate::format::{bytes, clean, milliseconds, seconds};

/// A health line, then a table of the nodes; a star marks the one that answers.
pub(crate) fn status(Cluster { status, releases }: &Cluster) -> String {
    let has_paging = status.nodes.iter().any(|node| node.paging.is_some());
    let mut titles = vec!["NODE", "STATE", ">SPEED", ">CPUS", ">LOAD", ">MEMORY", ">FREE", ">GUESTS", ">AWAY", ">AGE"];
    titles.extend(PAGING_TITLES.into_iter().filter(|_| has_paging).chain(["RELEASE"]));
    let mut table = table(&titles);
    for node in &status.nodes {
        let mut row = node_row(node, node.name == status.this_node);
        row.extend(paging(node.paging).into_iter().filter(|_| has_paging));
        row.push(releases.get(&node.name).map_or("-".into(), |release| clean(release)));
        table.add_row(row);
    }
    format!("{}\n{}", clean(&status.health), text_of(&table))
}

/// The columns of the memory server, which are shown only if some row uses it. A process has no cell in the first.
pub(crate) const PAGING_TITLES: [&str; 3] = [">LENT", ">BORROWED", ">FAULTS/S"];

pub(crate) fn paging(figures: Option<Paging>) -> [String; 3] {
    let Paging { lent_bytes, offered_bytes, borrowed_bytes, faults_per_s } = figures.unwrap_or_default();
    let cell = |is_used: bool, text| if is_used { text } else { "-".into() };
    let (lends, borrows) = (lent_bytes > 0 || offered_bytes > 0, borrowed_bytes > 0);
    [cell(lends, bytes(lent_bytes)), cell(borrows, bytes(borrowed_bytes)), cell(borrows, faults_per_s.to_string())]
}

fn node_row(node: &NodeRow, this: bool) -> Vec<String> {
    let name = format!("{}{}", clean(&node.name), if this { "*" } else { "" });
    let mut row = vec![name, clean(&node.state)];
    match node.age_s {
        Some(age_s) => row.extend([
            format!("{:.2}", node.speed),
            node.cpus.to_string(),
            format!("{:.2}", node.load),
            bytes(node.memory_total_bytes),
            bytes(node.memory_free_bytes),
            node.guests.to_string(),
            node.away.to_string(),
            seconds(age_s),
        ]),
        // Never heard of: its figures are no figures.
        None => row.extend(vec!["-".to_owned(); 8]),
    }
    row
}

/// A table of processes.
pub(crate) fn processes(processes: &[ProcessRow]) -> String {
    if processes.is_empty() {
        return "no process of this node is away or busy (--all lists the others)\n".into();
    }
    let has_rules = processes.iter().any(|process| !process.rules.is_empty());
    let has_paging = processes.iter().any(|process| process.paging.is_some());
    let mut titles = vec![">PID", ">UID", "COMMAND", "NODE", "STATE", ">SINCE", ">CPU", ">RSS", ">MOVES"];
    titles.extend(PAGING_TITLES.into_iter().skip(1).filter(|_| has_paging).chain(has_rules.then_some("RULES")));
    let mut table = table(&titles);
    for process in processes {
        let row = [
            process.pid.to_string(),
            process.uid.to_string(),
            clean(&process.command),
            clean(&process.node),
            clean(&process.state),
            seconds(process.since_s),
            seconds(process.cpu_s),
            // A group's memory is listed with its first process.
            if process.rss_bytes == 0 { "-".into() } else { bytes(process.rss_bytes) },
            process.moves.to_string(),
        ];
        let row = row.into_iter().chain(paging(process.paging).into_iter().skip(1).filter(|_| has_paging));
        table.add_row(row.chain(has_rules.then(|| clean(&process.rules.join(", ")))));
    }
    text_of(&table)
}

/// A table of guests.
pub(crate) fn guests(guests: &[GuestRow]) -> String {
    if guests.is_empty() {
        return "no guests are running on this node\n".into();
    }
    let mut table = table(&[">PID", "HOME", ">PID AT HOME", ">UID", "COMMAND", ">SINCE", ">RSS"]);
    for guest in guests {
        table.add_row([
            guest.pid.to_string(),
            clean(&guest.home),
            guest.home_pid.to_string(),
            guest.uid.to_string(),
            clean(&guest.command),
            seconds(guest.since_s),
            bytes(guest.rss_bytes),
        ]);
    }
    text_of(&table)
}

/// The tokens with which nodes can join.
pub(crate) fn tokens(tokens: &[TokenRow]) -> String {
    if tokens.is_empty() {
        return "no node can join (`mosixctl cluster token` creates a token)\n".into();
    }
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut table = table(&["ID", ">NODES", ">ENDS IN"]);
    for token in tokens {
        table.add_row([clean(&token.id), token.uses.to_string(), seconds(token.ends_s.saturating_sub(now_s) as f64)]);
    }
    text_of(&table)
}

/// One line about a move, and where its time went.
pub(crate) fn moved(moved: &Moved) -> String {
    format!(
        "process {} moved from {} to {}: {} in total, {} of downtime; {} sent\n{}",
        moved.pid,
        clean(&moved.from),
        clean(&moved.to),
        milliseconds(moved.total_ms),
        milliseconds(moved.freeze_ms),
        bytes(moved.sent_bytes),
        downtime(&moved.record)
            + &moved.postcopy.as_ref().map(postcopy).unwrap_or_default()
            + &moved.not_rebuilt.as_ref().map(|why| format!("  it is a guest at home: {}\n", clean(why))).unwrap_or_default()
    )
}

fn postcopy(postcopy: &mosix_api::control::PostCopy) -> String {
    format!(
        "  post-copy: {} fetched in {} while it ran; {} page faults, the longest took {}\n",
        bytes(postcopy.bytes),
        milliseconds(postcopy.ms),
        postcopy.faults,
        milliseconds(postcopy.longest_fault_ms)
    )
}

fn downtime(record: &Downtime) -> String {
    let mut text = format!("  destination ready after {}", milliseconds(record.prepare_ms));
    if !record.frozen_because.is_empty() {
        let rounds: Vec<String> = record.rounds.iter().map(|round| bytes(round.bytes)).collect();
        text += &format!(
            "; memory copied in {} while it ran ({}): {}",
            milliseconds(record.precopy_ms),
            rounds.join(", "),
            clean(&record.frozen_because)
        );
    }
    text += &format!("\n  after the freeze: images complete at {}", milliseconds(record.dump_ms));
    if record.delta_ms > 0.0 {
        text += &format!(", last pages sent at {}", milliseconds(record.delta_ms));
    }
    text += &format!(
        ", all sent at {}, copy complete at {}, running at {}\n",
        milliseconds(record.sent_ms),
        milliseconds(record.prepared_ms),
        milliseconds(record.freeze_ms)
    );
    text
}

/// One line for each thing that was looked at.
pub(crate) fn diagnosis(checks: &[Check]) -> String {
    let mut table = table(&["WHAT", "STATE", "DETAIL"]);
    for check in checks {
        let state = match check.state {
            Health::Good => "good",
            Health::Slow => "slow",
            Health::Missing => "missing",
        };
        table.add_row([clean(&check.what), state.to_owned(), clean(&check.detail)]);
    }
    text_of(&table)
}

/// Names, units and meanings of what `stats` shows, for JSON.
pub(crate) fn metric_rows() -> Vec<MetricRow> {
    let row = |metric: &Metric| MetricRow { name: metric.name, unit: metric.unit, meaning: metric.meaning };
    METRICS.iter().map(row).collect()
}

/// The same as a table, with the names under which they are exported.
pub(crate) fn metrics() -> String {
    let mut table = table(&["NAME IN JSON", "UNIT", "MEANING", "OPENMETRICS"]);
    for metric in &METRICS {
        let exposed = if metric.kind == Kind::Other { String::new() } else { metric.exposed() };
        table.add_row([metric.name, metric.unit, metric.meaning, &exposed]);
    }
    text_of(&table)
}

/// One counter a line.
pub(crate) fn stats(stats: &Stats) -> String {
    let rows = [
        ("moves committed", stats.migrations.to_string()),
        ("jobs placed", stats.placed.to_string()),
        ("moves aborted", stats.aborted.to_string()),
        ("guests refused", stats.refused.to_string()),
        ("freeze time", freeze(&stats.freeze_ms)),
        ("daemon's CPU time", seconds(stats.daemon_cpu_s)),
        ("daemon's memory", bytes(stats.daemon_rss_bytes)),
        ("gossip sent", stats.gossip_sent.to_string()),
        ("gossip accepted", stats.gossip_received.to_string()),
        ("gossip dropped", stats.gossip_dropped.to_string()),
        ("events dropped", stats.events_dropped.to_string()),
        ("measured by", clean(&stats.probe)),
    ];
    rows.iter().map(|(name, value)| format!("{name:<18} {value}\n")).collect()
}

/// Median and worst of the freeze times.
fn freeze(times_ms: &[f64]) -> String {
    let mut sorted = times_ms.to_vec();
    sorted.sort_by(f64::total_cmp);
    match (sorted.get(sorted.len() / 2), sorted.last()) {
        (Some(median), Some(worst)) => {
            format!("median {}, worst {} of {}", milliseconds(*median), milliseconds(*worst), sorted.len())
        }
        _ => "-".into(),
    }
}

/// A table without lines. Columns whose title begins with `>` (not shown) are aligned to the right.
pub(crate) fn table(titles: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(titles.iter().map(|title| title.trim_start_matches('>')));
    for (column, title) in table.column_iter_mut().zip(titles) {
        column.set_padding((0, 2));
        if title.starts_with('>') {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

pub(crate) fn text_of(table: &Table) -> String {
    table.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

/// The name of a user on this node, or else the ID.
pub(crate) fn user(uid: u32) -> String {
    nix::unistd::User::from_uid(uid.into()).ok().flatten().map_or_else(|| uid.to_string(), |user| user.name)
}

#[cfg(test)]
mod tests {
    use mosix_api::control::Status;

    use super::*;

    fn node(name: &str, age_s: Option<f64>) -> NodeRow {
        NodeRow {
            name: name.into(),
            state: if age_s.is_some() { "up" } else { "unknown" }.into(),
            speed: 1.0,
            cpus: 2,
            load: 1.256,
            memory_total_bytes: 8 << 30,
            memory_free_bytes: 512 << 20,
            guests: 1,
            away: 3,
            age_s,
            paging: None,
        }
    }

    #[test]
    fn status_is_a_health_line_and_a_table() {
        let nodes = Status {
            health: "2 of 3 nodes up".into(),
            this_node: "ws1".into(),
            balance: Some(true),
            observed: None,
            nodes: vec![node("ws1", Some(0.0)), node("ws22", Some(4.25)), node("ws3", None)],
        };
        let text = status(&Cluster { status: nodes, releases: [("ws1".into(), "0.1.0+7".into())].into() });
        let expected = "\
2 of 3 nodes up
NODE  STATE    SPEED  CPUS  LOAD   MEMORY       FREE  GUESTS  AWAY    AGE  RELEASE
ws1*  up        1.00     2  1.26  8.0 GiB  512.0 MiB       1     3  0.0 s  0.1.0+7
ws22  up        1.00     2  1.26  8.0 GiB  512.0 MiB       1     3  4.2 s  -
ws3   unknown      -     -     -        -          -       -     -      -  -
";
        assert_eq!(text, expected);
    }

    #[test]
    fn processes_are_a_table_or_a_sentence() {
        assert!(processes(&[]).contains("--all"));
        let text = processes(&[ProcessRow {
            pid: 4321,
            command: "bu\u{1b}rn".into(),
            uid: 1000,
            node: "ws2".into(),
            since_s: 75.0,
            cpu_s: 3.04,
            rss_bytes: 3 << 20,
            moves: 2,
            state: "running".into(),
            rules: Vec::new(),
            paging: None,
        }]);
        let row: Vec<&str> = text.lines().nth(1).unwrap().split("  ").map(str::trim).filter(|s| !s.is_empty()).collect();
        assert_eq!(row, ["4321", "1000", "bu?rn", "ws2", "running", "1 min 15 s", "3.0 s", "3.0 MiB", "2"]);
    }

    #[test]
    fn a_move_is_told_with_its_parts() {
        let mut record =
            Downtime { prepare_ms: 20.0, dump_ms: 12.0, sent_ms: 13.5, prepared_ms: 25.0, freeze_ms: 31.04, ..Downtime::default() };
        let told = |record: &Downtime| {
            let (from, to, record) = ("a".into(), "b".into(), record.clone());
            moved(&Moved {
                pid: 7,
                from,
                to,
                total_ms: 143.2,
                freeze_ms: 31.04,
                sent_bytes: 1 << 20,
                patched: false,
                rebuilt: false,
                not_rebuilt: None,
                postcopy: None,
                record,
            })
        };
        let first = "process 7 moved from a to b: 143 ms in total, 31.0 ms of downtime; 1.0 MiB sent\n";
        let last = "all sent at 13.5 ms, copy complete at 25.0 ms, running at 31.0 ms\n";
        assert_eq!(
            told(&record),
            format!("{first}  destination ready after 20.0 ms\n  after the freeze: images complete at 12.0 ms, {last}")
        );
        record.frozen_because = "it fits".into();
        record.rounds = vec![mosix_api::control::Round { bytes: 4 << 20, ms: 9.0 }, mosix_api::control::Round { bytes: 8192, ms: 1.0 }];
        (record.precopy_ms, record.delta_ms) = (11.0, 3.0);
        let text = told(&record);
        assert!(text.contains("; memory copied in 11.0 ms while it ran (4.0 MiB, 8.0 KiB): it fits\n"), "{text}");
        assert!(text.contains("complete at 12.0 ms, last pages sent at 3.0 ms, all sent"), "{text}");
    }

    #[test]
    fn a_diagnosis_is_a_table() {
        let row = |what: &str, state| Check { what: what.into(), state, detail: "so".into() };
        let text = diagnosis(&[row("criu", Health::Good), row("pre-copy", Health::Slow)]);
        assert_eq!(text, "WHAT      STATE  DETAIL\ncriu      good   so\npre-copy  slow   so\n");
    }

    #[test]
    fn stats_sum_up_the_freezes() {
        assert_eq!(freeze(&[]), "-");
        assert_eq!(freeze(&[30.0, 10.0, 20.0]), "median 20.0 ms, worst 30.0 ms of 3");
        assert!(stats(&Stats { migrations: 42, ..Stats::default() }).starts_with("moves committed    42\n"));
    }
}
