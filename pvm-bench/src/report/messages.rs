//! Table 2 and messages between two processes of one home: what is told of them.

use super::balance::{IDEAL_COLOUR, MOSIXD_COLOUR, PVM_COLOUR};
use super::chart::{Axis, Chart, Series, Source};
use super::section::{Claim, Grid, NOTHING, Runs, Section, cell, percent_cell, signed};
use crate::paper::{IPC, RingRow, TABLE2};
use crate::stats::Spread;
use crate::study::Run;
use crate::study::ipc::{BOTH_AWAY, HOME, LOOPBACK, ONE_AWAY, PIPE, SOCKET, STRANGERS};
use crate::study::ring::{DAEMONS, DIRECT, SOCKETS, size};

const DIRECT_COLOUR: (u8, u8, u8) = (230, 159, 0);

fn papers(point: (u32, &str)) -> Option<&'static RingRow> {
    TABLE2.iter().find(|row| row.processes == point.0 && size(row.kib) == point.1)
}

/// Table 2.
pub(crate) fn ring(runs: &[Run]) -> Section {
    let runs = Runs(runs);
    let mut points = runs.points();
    // By size, then by number, as in the paper.
    points.sort_by_key(|point| papers(*point).map(|row| (row.kib, row.processes)));
    let text = [
        "A ring of processes on 4 to 16 workstations. In each of 60 cycles every process sends a message to both neighbours and receives one from both. PVM sends messages through its daemons, or over direct connections between its tasks. Processes under MOSIX used plain sockets. No process is moved.",
        "All messages cross one wire, as on the paper's Ethernet. Its speed is 10 Mbit/s, which matches the paper's time for plain sockets with 16 processes. The CPUs are not slowed down, so PVM's daemons cost much less than on the paper's Pentium-90.",
    ];
    Section {
        title: "Messages in a ring (Table 2)".into(),
        text: text.map(str::to_owned).to_vec(),
        charts: ring_charts(runs, &points),
        grid: ring_grid(runs, &points),
        claims: ring_claims(runs, &points),
    }
}

fn ring_grid(runs: Runs<'_>, points: &[(u32, &str)]) -> Grid {
    let head = ["message", "processes", "wire alone", "PVM, paper", "PVM, here", "PVM direct, here", "sockets, paper", "sockets, here"];
    let row = |point: &(u32, &str)| {
        let known = |value: fn(&RingRow) -> f64| papers(*point).map_or_else(|| NOTHING.into(), |row| format!("{:.1}", value(row)));
        let here = |system| cell(runs.spread(*point, system), 1);
        vec![
            point.1.to_owned(),
            point.0.to_string(),
            cell(runs.ideal(*point, SOCKETS), 1),
            known(|row| row.pvm_s),
            here(DAEMONS),
            here(DIRECT),
            known(|row| row.sockets_s),
            here(SOCKETS),
        ]
    };
    Grid { head: head.map(str::to_owned).to_vec(), rows: points.iter().map(row).collect() }
}

/// One for each size of messages.
fn ring_charts(runs: Runs<'_>, points: &[(u32, &str)]) -> Vec<Chart> {
    let mut sizes: Vec<&str> = points.iter().map(|(_, size)| *size).collect();
    sizes.dedup();
    let chart = |size: &&str| {
        let own = || points.iter().filter(|(_, other)| other == size);
        let series = |name: &str, colour, source, value: &dyn Fn(&(u32, &str)) -> Option<Spread>| Series {
            name: name.into(),
            colour,
            source,
            points: own().filter_map(|point| Some((f64::from(point.0), value(point)?))).collect(),
        };
        let known = |value: fn(&RingRow) -> f64| move |point: &(u32, &str)| Spread::of(papers(*point).map(value));
        let series = vec![
            series("wire alone", IDEAL_COLOUR, Source::Theory, &|point| runs.ideal(*point, SOCKETS)),
            series("PVM, paper", PVM_COLOUR, Source::Paper, &known(|row| row.pvm_s)),
            series("plain sockets, paper", MOSIXD_COLOUR, Source::Paper, &known(|row| row.sockets_s)),
            series("PVM, here", PVM_COLOUR, Source::Here, &|point| runs.spread(*point, DAEMONS)),
            series("PVM by direct route, here", DIRECT_COLOUR, Source::Here, &|point| runs.spread(*point, DIRECT)),
            series("plain sockets, here", MOSIXD_COLOUR, Source::Here, &|point| runs.spread(*point, SOCKETS)),
        ];
        Chart { title: format!("messages of {size}"), y: "seconds".into(), series, axis: Axis::Processes, narrow: true }
    };
    sizes.iter().map(chart).collect()
}

fn ring_claims(runs: Runs<'_>, points: &[(u32, &str)]) -> Vec<Claim> {
    let largest =
        points.iter().filter(|point| point.0 == 16).filter_map(|point| Some((point, papers(*point)?))).max_by_key(|(_, row)| row.kib);
    let claim = |(point, row): (&(u32, &str), &RingRow)| Claim {
        what: format!("PVM's messages instead of plain sockets: 16 processes, {}", point.1),
        source: "Table 2",
        paper: signed((row.pvm_s / row.sockets_s - 1.0) * 100.0),
        here: percent_cell(&runs.slower(*point, DAEMONS, SOCKETS)),
        ideal: None,
    };
    largest.map(claim).into_iter().collect()
}

/// Messages between two processes of one home.
pub(crate) fn ipc(runs: &[Run]) -> Section {
    let runs = Runs(runs);
    let text = [
        "Two processes that were started on one node communicate through a pipe, a Unix socket or TCP to 127.0.0.1. After a move, their messages pass through home. Times are round trips of one byte.",
        "The paper compares with two processes on two nodes that have no common home, and therefore communicate directly. A frame of 1500 bytes took 1.2 ms on its Ethernet. A round trip between namespaces of one machine takes about 30 us, so the relative cost of the detour is higher here.",
    ];
    let row = |kind: &&str| {
        let places = [HOME, ONE_AWAY, BOTH_AWAY, STRANGERS];
        let trips = places.map(|place| cell(runs.spread((2, kind), place), 0));
        let speeds = places.map(|place| cell(Spread::of(runs.of((2, kind), place).filter_map(|run| run.figures.mib_per_s)), 0));
        std::iter::once((*kind).to_owned()).chain(trips).chain(speeds).collect()
    };
    let head = [
        "channel",
        "both at home, us",
        "one away, us",
        "both away, us",
        "no common home, us",
        "both at home, MiB/s",
        "one away, MiB/s",
        "both away, MiB/s",
        "no common home, MiB/s",
    ];
    let kinds = [PIPE, SOCKET, LOOPBACK];
    let rows = if runs.0.is_empty() { Vec::new() } else { kinds.iter().map(row).collect() };
    Section {
        title: "Messages between two processes of one home (Section 5)".into(),
        text: text.map(str::to_owned).to_vec(),
        charts: vec![ipc_chart(runs, &kinds)],
        grid: Grid { head: head.map(str::to_owned).to_vec(), rows },
        claims: ipc_claims(runs),
    }
}

fn ipc_chart(runs: Runs<'_>, kinds: &[&str]) -> Chart {
    let series = |(place, colour): (&str, (u8, u8, u8))| {
        let point = |(at, kind): (usize, &&str)| Some((at as f64, runs.spread((2, kind), place)?));
        Series { name: place.into(), colour, source: Source::Here, points: kinds.iter().enumerate().filter_map(point).collect() }
    };
    let places = [(HOME, IDEAL_COLOUR), (ONE_AWAY, MOSIXD_COLOUR), (BOTH_AWAY, PVM_COLOUR), (STRANGERS, DIRECT_COLOUR)];
    let groups = kinds.iter().map(|kind| (*kind).to_owned()).collect();
    Chart {
        title: String::new(),
        y: "round trip, us".into(),
        series: places.map(series).to_vec(),
        axis: Axis::Groups(groups),
        narrow: false,
    }
}

fn ipc_claims(runs: Runs<'_>) -> Vec<Claim> {
    let claim = |(what, place, paper): (&str, &str, String)| {
        let slower = runs.slower((2, LOOPBACK), place, STRANGERS);
        let what = format!("Messages through home instead of directly: {what}");
        (!slower.is_empty()).then(|| Claim { what, source: "Section 5", paper, here: percent_cell(&slower), ideal: None })
    };
    let [one, both] = IPC;
    let claims = [("one process away", ONE_AWAY, signed(one)), ("both away", BOTH_AWAY, format!("up to {}", signed(both)))];
    claims.into_iter().filter_map(claim).collect()
}

#[cfg(test)]
mod tests {
    use super::super::section::tests::run;
    use super::*;

    #[test]
    fn table_2_has_the_papers_order_and_figures() {
        let runs = [
            run(16, "64 KB", DAEMONS, 1, 116.0, 100.7),
            run(16, "64 KB", SOCKETS, 1, 106.0, 100.7),
            run(4, "64 KB", SOCKETS, 1, 26.6, 25.2),
            run(16, "1 KB", SOCKETS, 1, 2.5, 1.6),
        ];
        let section = ring(&runs);
        let lines: Vec<String> = section.grid.rows.iter().map(|row| row.join("|")).collect();
        assert_eq!(lines[0], "1 KB|16|1.6|5.1|-|-|1.6|2.5");
        assert_eq!(lines[2], "64 KB|16|100.7|172.2|116.0|-|97.6|106.0");
        assert_eq!((section.charts.len(), section.claims[0].paper.as_str(), section.claims[0].here.as_str()), (2, "+76 %", "+9 %"));
    }

    #[test]
    fn messages_are_compared_with_strangers() {
        let runs = [run(2, LOOPBACK, STRANGERS, 1, 40.0, 0.0), run(2, LOOPBACK, ONE_AWAY, 1, 44.0, 0.0), run(2, PIPE, HOME, 1, 8.0, 0.0)];
        let section = ipc(&runs);
        assert_eq!(section.claims.len(), 1);
        assert_eq!(section.claims[0].here, "+10 %");
        assert!(section.grid.rows[0].starts_with(&["pipe".to_owned(), "8".to_owned(), "-".to_owned()]));
    }
}
