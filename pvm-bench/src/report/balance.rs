//! Table 1, Figures 2 and 3, and workstations of two speeds: what is told of work that PVM places and `mosixd` moves.

use super::chart::{Axis, Chart, Series, Source};
use super::section::{Claim, Grid, NOTHING, Runs, Section, cell, mean_of_medians, percent_cell, signed};
use crate::paper::{self, PaperRow, Slower, TABLE1};
use crate::stats::{Spread, mean, percent};
use crate::study::Run;
use crate::study::balance::{MOVED, RANDOM, ROTATED, STATIC};

/// Colours of the systems, which differ for the colour-blind, too.
pub(super) const PVM_COLOUR: (u8, u8, u8) = (213, 94, 0);
pub(super) const MOSIXD_COLOUR: (u8, u8, u8) = (0, 114, 178);
pub(super) const IDEAL_COLOUR: (u8, u8, u8) = (130, 130, 130);
const ROTATED_COLOUR: (u8, u8, u8) = (0, 158, 115);

/// What takes longer.
const UNMOVED: &str = "PVM without migration";

/// What the paper does and says, and in which words we repeat it.
struct Words {
    title: &'static str,
    text: &'static [&'static str],
    /// What the paper says of identical processes, and of random ones.
    paper: [Option<Says>; 2],
}

/// A statement of the paper on how much slower PVM is.
#[derive(Clone, Copy)]
struct Says {
    what: &'static str,
    source: &'static str,
    slower: Slower,
    /// Its average is over more processes than this.
    above: u32,
}

fn words(study: &str) -> Words {
    match study {
        "table1" => Words {
            title: "Identical processes (Table 1, Figure 1)",
            text: &[
                "PVM places K processes of 300 s each on 16 identical workstations. It never moves them, so 17 processes take twice as long as 16.",
            ],
            paper: [None, None],
        },
        "fig2" => Words {
            title: "Random lengths (Figure 2)",
            text: &[
                "Process lengths are uniformly distributed between 0 and 600 s. Runs with and without migration use the same lengths and placement; each repetition uses new lengths. For Figure 2, the paper states only an average and a maximum.",
            ],
            paper: [None, Some(Says { what: "random lengths", source: "Section 4.2", slower: paper::FIG2, above: paper::NODES })],
        },
        "fig3" => Words {
            title: "Background load (Figure 3)",
            text: &[
                "K processes of 300 s each compete with 8 background processes, placed at random for each run. These alternately compute for 0 to 30 s of CPU time and sleep for 0 to 30 s.",
            ],
            paper: [Some(Says { what: "background load", source: "Section 4.3", slower: paper::FIG3, above: 0 }), None],
        },
        _ => Words {
            title: "Workstations of two speeds (Section 4)",
            text: &[
                "4 of the 16 workstations are three times slower. PVM gives them as many processes as the others. The paper does not say how many of its workstations were slow, so only the trend is comparable.",
            ],
            paper: [
                Some(Says { what: "two speeds, identical processes", source: "Section 4.1", slower: paper::HETERO, above: 0 }),
                Some(Says { what: "two speeds, random lengths", source: "Section 4.2", slower: paper::HETERO_RANDOM, above: 0 }),
            ],
        },
    }
}

/// All of it.
pub(crate) fn section(study: &str, runs: &[Run]) -> Section {
    let (words, runs) = (words(study), Runs(runs));
    let points = runs.points();
    let claims = if study == "table1" { table1_claims(runs, &points) } else { claims(&words, runs, &points) };
    Section {
        title: words.title.into(),
        text: words.text.iter().map(|text| (*text).to_owned()).collect(),
        charts: charts(study, runs, &points),
        grid: grid(study, runs, &points),
        claims,
    }
}

/// By how much PVM was slower in a row of the paper's Table 1, %.
fn papers_slower(row: &PaperRow) -> f64 {
    (row.pvm_s / row.pvm_on_mosix_s - 1.0) * 100.0
}

fn slower(runs: Runs<'_>, point: (u32, &str)) -> Vec<f64> {
    runs.slower(point, STATIC, MOVED)
}

/// What is told of one number of processes, and the same with rotation if that was measured.
fn of_one(runs: Runs<'_>, point: (u32, &str), claim: &dyn Fn(&str, String) -> Claim) -> Vec<Claim> {
    let ideal = Some(percent_cell(&runs.above_ideal(point, STATIC)));
    let rotated = runs.slower(point, STATIC, ROTATED);
    let with_rotation =
        (!rotated.is_empty()).then(|| Claim { paper: NOTHING.into(), ..claim(", compared with rotation", percent_cell(&rotated)) });
    std::iter::once(Claim { ideal, ..claim("", percent_cell(&slower(runs, point))) }).chain(with_rotation).collect()
}

fn grid(study: &str, runs: Runs<'_>, points: &[(u32, &str)]) -> Grid {
    let head = [
        "processes",
        "work",
        "ideal",
        "PVM, paper",
        "PVM, here",
        "moved, paper",
        "moved, here",
        "above ideal",
        "moves",
        "moved with rotation, here",
        "PVM slower by, paper",
        "PVM slower by, here",
    ];
    let is_mixed = points.iter().any(|(_, variant)| Some(variant) != points.first().map(|(_, first)| first));
    let row = |point: &(u32, &str)| {
        let known = paper::table1_row(point.0).filter(|_| study == "table1");
        let (ideal, moved) = (runs.ideal(*point, MOVED), runs.spread(*point, MOVED));
        let moves = Spread::of(runs.of(*point, MOVED).filter_map(|run| run.figures.moves).map(f64::from));
        let paper_s = |value: Option<f64>| value.map_or_else(|| NOTHING.into(), |value| format!("{value:.0}"));
        // Each draw has an ideal of its own.
        let above = Spread::of(runs.of(*point, MOVED).filter_map(|run| run.figures.ideal.map(|ideal| run.figures.value / ideal)));
        vec![
            point.0.to_string(),
            if is_mixed { point.1.to_owned() } else { NOTHING.into() },
            cell(ideal, 0),
            paper_s(known.map(|row| row.pvm_s)),
            cell(runs.spread(*point, STATIC), 0),
            paper_s(known.map(|row| row.pvm_on_mosix_s)),
            cell(moved, 0),
            percent(above.map(|above| above.median), Some(1.0)),
            cell(moves, 0),
            cell(runs.spread(*point, ROTATED), 0),
            or_nothing(known.map(papers_slower)),
            percent_cell(&slower(runs, *point)),
        ]
    };
    Grid { head: head.map(str::to_owned).to_vec(), rows: points.iter().map(row).collect() }.compact()
}

fn charts(study: &str, runs: Runs<'_>, points: &[(u32, &str)]) -> Vec<Chart> {
    let mut variants: Vec<&str> = Vec::new();
    points.iter().for_each(|(_, variant)| {
        if !variants.contains(variant) {
            variants.push(variant)
        }
    });
    let narrow = variants.len() > 1;
    let chart = |variant: &&str| {
        let own = || points.iter().filter(|(_, other)| other == variant);
        let line = |name: &str, colour, source, value: &dyn Fn(&(u32, &str)) -> Option<Spread>| Series {
            name: name.into(),
            colour,
            source,
            points: own().filter_map(|point| Some((f64::from(point.0), value(point)?))).collect(),
        };
        let mut series = vec![line("ideal", IDEAL_COLOUR, Source::Theory, &|point| runs.ideal(*point, MOVED))];
        if study == "table1" {
            let known = |value: fn(&PaperRow) -> f64| move |point: &(u32, &str)| Spread::of(paper::table1_row(point.0).map(value));
            series.push(line("PVM, paper", PVM_COLOUR, Source::Paper, &known(|row| row.pvm_s)));
            series.push(line("PVM on MOSIX, paper", MOSIXD_COLOUR, Source::Paper, &known(|row| row.pvm_on_mosix_s)));
        }
        series.push(line("PVM, here", PVM_COLOUR, Source::Here, &|point| runs.spread(*point, STATIC)));
        series.push(line("PVM moved by mosixd, here", MOSIXD_COLOUR, Source::Here, &|point| runs.spread(*point, MOVED)));
        series.push(line("the same with rotation, here", ROTATED_COLOUR, Source::Here, &|point| runs.spread(*point, ROTATED)));
        series.retain(|series| !series.points.is_empty());
        let title = if narrow { format!("processes of {variant}") } else { String::new() };
        Chart { title, y: "seconds".into(), series, axis: Axis::Processes, narrow }
    };
    variants.iter().map(chart).collect()
}

/// What the paper says of Table 1, computed from its rows for the same numbers of processes.
fn table1_claims(runs: Runs<'_>, points: &[(u32, &str)]) -> Vec<Claim> {
    let crowded: Vec<(u32, &str)> = points.iter().copied().filter(|(processes, _)| *processes > paper::NODES).collect();
    let rows = || TABLE1.iter().filter(|row| crowded.iter().any(|(processes, _)| *processes == row.processes));
    let claim =
        |what: String, paper: Option<f64>, here: String| Claim { what, source: "Table 1", paper: or_nothing(paper), here, ideal: None };
    let mut claims = Vec::new();
    if let Some(point) = crowded.iter().find(|(processes, _)| *processes == 17) {
        let known = paper::table1_row(17).map(papers_slower);
        claims.extend(of_one(runs, *point, &|how, here| claim(format!("{UNMOVED}: 17 identical processes{how}"), known, here)));
    }
    if !crowded.is_empty() {
        let here = mean_of_medians(crowded.iter().map(|point| slower(runs, *point)));
        let what = format!("{UNMOVED}: identical processes, average of {} process counts above 16", crowded.len());
        let ideal = mean_of_medians(crowded.iter().map(|point| runs.above_ideal(*point, STATIC))).map(signed);
        claims.push(Claim { ideal, ..claim(what, mean(rows().map(papers_slower)), or_nothing(here)) });
    }
    claims
}

fn claims(words: &Words, runs: Runs<'_>, points: &[(u32, &str)]) -> Vec<Claim> {
    let mut claims = Vec::new();
    for (is_random, says) in [false, true].into_iter().zip(words.paper) {
        let Some(Says { what, source, slower: Slower { mean, most, processes }, above }) = says else { continue };
        let own: Vec<(u32, &str)> = points.iter().copied().filter(|(_, variant)| (*variant == RANDOM) == is_random).collect();
        let claim = |which: &str, paper, here| Claim {
            what: format!("{UNMOVED}: {what}, {which}"),
            source,
            paper: signed(paper),
            here,
            ideal: None,
        };
        let averaged = || own.iter().filter(|(processes, _)| *processes > above);
        if let Some(here) = mean_of_medians(averaged().map(|point| slower(runs, *point))) {
            let ideal = mean_of_medians(averaged().map(|point| runs.above_ideal(*point, STATIC))).map(signed);
            claims.push(Claim { ideal, ..claim("average", mean, signed(here)) });
        }
        let point = own.iter().find(|(number, _)| Some(*number) == processes);
        if let (Some(most), Some(point)) = (most, point) {
            claims.extend(of_one(runs, *point, &|how, here| claim(&format!("{} processes{how}", point.0), most, here)));
        }
    }
    claims
}

fn or_nothing(percent: Option<f64>) -> String {
    percent.map_or_else(|| NOTHING.into(), signed)
}

#[cfg(test)]
mod tests {
    use super::super::section::tests::run;
    use super::*;
    use crate::study::balance::EQUAL;

    #[test]
    fn table_1_has_the_papers_figures_beside_ours() {
        let runs = [
            run(16, EQUAL, STATIC, 1, 303.0, 300.0),
            run(16, EQUAL, MOVED, 1, 303.0, 300.0),
            run(17, EQUAL, STATIC, 1, 600.0, 450.0),
            run(17, EQUAL, MOVED, 1, 460.0, 450.0),
            run(17, EQUAL, STATIC, 2, 610.0, 450.0),
            run(17, EQUAL, MOVED, 2, 460.0, 450.0),
        ];
        let section = section("table1", &runs);
        let row = section.grid.rows[1].join("|");
        assert_eq!(row, "17|450|604|605 (600-610)|453|460|+2.2 %|+33 %|+32 % (30 to 33)");
        assert!(!section.grid.head.contains(&"moves".to_owned()), "they are not known here");
        let claims: Vec<&str> = section.claims.iter().map(|claim| claim.here.as_str()).collect();
        assert_eq!(claims, ["+32 % (30 to 33)", "+32 %"]);
        assert_eq!(section.charts[0].series.len(), 5);
    }

    #[test]
    fn claims_are_told_of_what_was_measured() {
        let runs = |variant| [run(36, variant, STATIC, 1, 1200.0, 800.0), run(36, variant, MOVED, 1, 800.0, 800.0)];
        let claims = |study, variant| section(study, &runs(variant)).claims;
        let found = claims("fig2", RANDOM);
        assert_eq!(
            found.iter().map(|claim| (claim.paper.as_str(), claim.here.as_str())).collect::<Vec<_>>(),
            [("+52 %", "+50 %"), ("+75 %", "+50 %")]
        );
        assert_eq!((claims("fig3", EQUAL).len(), claims("hetero", EQUAL).len(), claims("hetero", RANDOM).len()), (1, 1, 1));
        assert!(section("fig3", &[]).claims.is_empty());
    }
}
