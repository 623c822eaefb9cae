//! `pvm-bench report`: all studies, and one page that sets the paper's figures, ours and the ideal side by side.
//!
//! A study becomes a [`section`]: words, a table, [figures](chart). [`page`] lays sections out as HTML. All of this is without I/O but for the command below.

pub(crate) mod balance;
pub mod chart;
pub(crate) mod compare;
pub(crate) mod messages;
pub mod page;
pub mod section;

use std::path::PathBuf;

use clap::Args;
use clap::builder::PossibleValuesParser;
use mosix_lab::StopFlag;

use crate::study::args::StudyArgs;
use crate::study::results::replace;
use crate::study::{NAMES, Session, find};
use crate::{BenchError, Result};
use page::{Part, page};

/// All experiments of the paper, and one page with figures that compares them
#[derive(Debug, Args)]
pub struct ReportArgs {
    #[command(flatten)]
    study: StudyArgs,
    /// Only these studies
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = PossibleValuesParser::new(NAMES))]
    only: Vec<String>,
    /// Measure nothing: make the page from results that are there
    #[arg(long, conflicts_with = "fresh")]
    no_run: bool,
    /// The page [default: report.html in the folder of results]
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

/// Measures what is missing and writes the page. A study that fails is named there, and the others go on.
///
/// # Errors
/// If the page cannot be written, or a study has failed: then after the page was written.
pub fn command(args: &ReportArgs) -> Result<()> {
    let mut session = Session::new(&args.study, StopFlag::install()?);
    let names = NAMES.into_iter().filter(|name| args.only.is_empty() || args.only.iter().any(|only| only == name));
    let studies: Vec<_> = names.filter_map(find).collect();
    if !args.no_run {
        studies.iter().try_for_each(|study| session.expect(study.as_ref()))?;
    }
    let (mut parts, mut failures) = (Vec::new(), Vec::new());
    for study in studies {
        let measured = if args.no_run || session.is_stopped() { Ok(()) } else { session.complete(study.as_ref()).map(drop) };
        let (runs, mut missing) =
            if args.no_run { session.read_stored(study.as_ref())? } else { (session.read(study.as_ref())?, study.missing()) };
        if let Err(error) = measured {
            missing.push(error.to_string());
            failures.push(format!("{}: {error}", study.name()));
        }
        if !runs.is_empty() {
            println!("{}\n", study.section(&runs).text());
        }
        let (section, command) = (study.section(&runs), session.plan().command(study.name()));
        parts.push(Part { name: study.name(), section, runs, command, missing });
    }
    let path = args.html.clone().unwrap_or_else(|| args.study.results().join("report.html"));
    replace(&path, &page(&parts)?)?;
    println!("the report: {}", path.display());
    if failures.is_empty() {
        return Ok(());
    }
    let why = format!("{}\nWhat was measured is kept: the same command continues", failures.join("\n"));
    Err(BenchError::Run { what: "not all was measured".into(), why })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::Parser;

    use super::*;
    use crate::study::Run;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        report: ReportArgs,
    }

    #[test]
    fn a_page_from_the_published_results_has_all_their_runs() {
        let results = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/report");
        let dir = tempfile::tempdir().unwrap();
        let html = dir.path().join("report.html");
        let line = ["report", "--no-run", "--full", "--results", results.to_str().unwrap(), "--html", html.to_str().unwrap()];
        command(&Cli::parse_from(line).report).unwrap();
        let html = std::fs::read_to_string(html).unwrap();
        for name in NAMES {
            let stored: Vec<Run> = serde_json::from_slice(&std::fs::read(results.join(format!("{name}.json"))).unwrap()).unwrap();
            // Each run is a line of the CSV file that the page contains.
            assert_eq!(html.matches(&format!("%0A{name},")).count(), stored.len(), "{name}");
        }
    }
}
