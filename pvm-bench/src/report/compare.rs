//! The same work started by other tools: what is told of it.

use super::balance::{IDEAL_COLOUR, MOSIXD_COLOUR, PVM_COLOUR};
use super::chart::{Axis, Chart, Series, Source};
use super::section::{Claim, Grid, Runs, Section, cell, mean_of_medians, percent_cell, signed};
use crate::stats::Spread;
use crate::study::Run;
use crate::study::compare::{ALONE, MOVED, TOOLS};

/// All of it.
pub(crate) fn section(runs: &[Run]) -> Section {
    let runs = Runs(runs);
    let points = runs.points();
    let text = [
        "K processes of 300 s each, started by other tools. OpenMPI and GNU parallel spread them evenly over 16 workstations and leave them there, as PVM does; make starts them all on one workstation. Each run is repeated under mosixd, without changes to the tools. OpenMPI connects each process's output to a pseudoterminal, which prevents migration, so the output goes through a pipe (`PROGRAM | cat`).",
        "The paper measured only PVM, and predicts similar results for other environments with static placement.",
    ];
    let row = |point: &(u32, &str)| {
        let moves = Spread::of(runs.of(*point, MOVED).filter_map(|run| run.figures.moves).map(f64::from));
        vec![
            point.1.to_owned(),
            point.0.to_string(),
            cell(runs.ideal(*point, MOVED), 0),
            cell(runs.spread(*point, ALONE), 0),
            cell(runs.spread(*point, MOVED), 0),
            cell(moves, 0),
            percent_cell(&runs.slower(*point, ALONE, MOVED)),
        ]
    };
    let head = ["tool", "processes", "ideal", "alone", "moved", "moves", "alone slower by"];
    let mut sorted = points.clone();
    sorted.sort_by_key(|(processes, tool)| (TOOLS.iter().position(|one| one.name == *tool), *processes));
    Section {
        title: "Other tools that place processes once".into(),
        text: text.map(str::to_owned).to_vec(),
        charts: points.iter().map(|(processes, _)| *processes).min().map(|processes| chart(runs, processes)).into_iter().collect(),
        grid: Grid { head: head.map(str::to_owned).to_vec(), rows: sorted.iter().map(row).collect() },
        claims: claims(runs, &points),
    }
}

/// One number of processes.
fn chart(runs: Runs<'_>, processes: u32) -> Chart {
    let series = |name: &str, colour, source, value: &dyn Fn((u32, &str)) -> Option<Spread>| Series {
        name: name.into(),
        colour,
        source,
        points: TOOLS.iter().enumerate().filter_map(|(at, tool)| Some((at as f64, value((processes, tool.name))?))).collect(),
    };
    let series = vec![
        series("ideal", IDEAL_COLOUR, Source::Theory, &|point| runs.ideal(point, MOVED)),
        series("alone", PVM_COLOUR, Source::Here, &|point| runs.spread(point, ALONE)),
        series("moved by mosixd", MOSIXD_COLOUR, Source::Here, &|point| runs.spread(point, MOVED)),
    ];
    let groups = TOOLS.map(|tool| tool.name.to_owned()).to_vec();
    Chart { title: String::new(), y: format!("seconds, {processes} processes"), series, axis: Axis::Groups(groups), narrow: false }
}

fn claims(runs: Runs<'_>, points: &[(u32, &str)]) -> Vec<Claim> {
    let spreading = ["OpenMPI", "GNU parallel"].into_iter();
    let claim = |tool: &str| {
        let own = || points.iter().filter(|(_, name)| *name == tool);
        let here = mean_of_medians(own().map(|point| runs.slower(*point, ALONE, MOVED)))?;
        let ideal = mean_of_medians(own().map(|point| runs.above_ideal(*point, ALONE))).map(signed);
        let what = format!("{tool} without migration: average");
        Some(Claim { what, source: "Section 6", paper: "predicted".into(), here: signed(here), ideal })
    };
    spreading.filter_map(claim).collect()
}

#[cfg(test)]
mod tests {
    use super::super::section::tests::run;
    use super::*;

    #[test]
    fn tools_are_told_in_their_order() {
        let runs = [
            run(17, "make -j", ALONE, 1, 5100.0, 450.0),
            run(17, "make -j", MOVED, 1, 510.0, 450.0),
            run(17, "OpenMPI", ALONE, 1, 600.0, 450.0),
            run(17, "OpenMPI", MOVED, 1, 480.0, 450.0),
        ];
        let section = section(&runs);
        assert_eq!(section.grid.rows[0].join("|"), "OpenMPI|17|450|600|480|-|+25 %");
        assert_eq!(section.grid.rows[1].join("|"), "make -j|17|450|5100|510|-|+900 %");
        assert_eq!((section.claims.len(), section.charts[0].series[1].points.len()), (1, 2));
    }
}
