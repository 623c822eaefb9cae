//! `pvm-bench pages`: fills the tables and figures of the manual from the results in `docs/report`.
//!
//! A page has blocks that begin with `<!-- ORDER -->` and end with `<!-- end -->`. [`Generator::block`] lists the orders.

mod blocks;
mod outputs;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Args;

use self::outputs::Outputs;
use crate::report::page::made;
use crate::report::section::{Grid, Section};
use crate::study::results::replace;
use crate::study::{Run, find};

const RESULTS: &str = "docs/report";
const PAGES: [&str; 3] = ["docs/reference/paper.md", "docs/reference/performance.md", "docs/reference/programs.md"];

/// Fills the manual's tables and figures from the results in docs/report; run it at the top of a clone
#[derive(Debug, Args)]
pub(crate) struct PagesArgs {
    /// First run the benchmarks of the performance page that have no result for this machine and commit
    #[arg(long)]
    measure: bool,
    /// Run only the benchmarks whose commands contain this text, and keep the other results; can be given several times
    #[arg(long, requires = "measure", value_name = "TEXT", allow_hyphen_values = true)]
    only: Vec<String>,
}

pub(crate) fn command(args: &PagesArgs) -> Result<()> {
    let root = Path::new(".");
    if args.measure {
        let pages = PAGES.iter().map(|page| read_page(root, page)).collect::<Result<String>>()?;
        let commands: Vec<&str> = pages.lines().filter_map(|line| blocks::order(line)?.strip_prefix("run ")).collect();
        outputs::measure(&root.join(RESULTS), &commands, &args.only)?;
    }
    Ok(generate(root)?.iter().try_for_each(|(path, text)| replace(path, text))?)
}

fn read_page(root: &Path, page: &str) -> Result<String> {
    fs::read_to_string(root.join(page)).with_context(|| format!("cannot read {page}; run this command at the top of a clone"))
}

/// The new contents of all pages and figures.
fn generate(root: &Path) -> Result<BTreeMap<PathBuf, String>> {
    let mut generator = Generator { results: root.join(RESULTS), files: BTreeMap::new() };
    for page in PAGES {
        let text = blocks::fill(&read_page(root, page)?, |order| generator.block(order)).with_context(|| format!("cannot fill {page}"))?;
        generator.files.insert(root.join(page), text);
    }
    Ok(generator.files)
}

struct Generator {
    results: PathBuf,
    files: BTreeMap<PathBuf, String>,
}

impl Generator {
    /// | order | contents |
    /// |---|---|
    /// | `run ARGUMENTS` | all that `pvm-bench ARGUMENTS` has printed |
    /// | `conditions` | the machine and commit of these runs |
    /// | `study FILE` | the description and all rows of a result of `pvm-bench report` |
    /// | `figure FILE` | its first chart |
    /// | `gains FILES` | one table of these results of `pvm-bench harm` |
    fn block(&mut self, order: &str) -> Result<String> {
        match order.split_once(' ').unwrap_or((order, "")) {
            ("run", arguments) => Outputs::read(&self.results)?.block(arguments),
            ("conditions", "") => Ok(Outputs::read(&self.results)?.conditions()),
            ("study", file) => {
                let (section, runs) = self.study(file)?;
                Ok(format!("{}\n\n{}\n{}\n", section.text.join("\n\n"), table(&section.grid), made(&runs)))
            }
            ("figure", file) => {
                let (section, figure) = (self.study(file)?.0, Path::new(file).with_extension("svg"));
                let chart = section.charts.first().with_context(|| format!("{file} has no chart"))?;
                self.files.insert(self.results.join(&figure), chart.svg_with_legend()?);
                Ok(format!("![{}](../report/{})\n", section.title, figure.display()))
            }
            ("gains", files) => crate::harm::gains::table_of(&files.split(' ').map(|file| self.results.join(file)).collect::<Vec<_>>()),
            _ => bail!("`{order}` is none of the orders run, conditions, study, figure and gains"),
        }
    }

    fn study(&self, file: &str) -> Result<(Section, Vec<Run>)> {
        let runs: Vec<Run> = read_json(&self.results.join(file))?;
        let study = runs.first().and_then(|run| find(&run.study)).with_context(|| format!("{file} has no runs of a known study"))?;
        Ok((study.section(&runs), runs))
    }
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Result<T> {
    let read = || anyhow::Ok(serde_json::from_slice(&fs::read(path)?)?);
    read().with_context(|| format!("cannot read the results in {}", path.display()))
}

fn table(Grid { head, rows }: &Grid) -> String {
    let line = |cells: &Vec<String>| format!("| {} |\n", cells.join(" | "));
    format!("{}|{}\n{}", line(head), "---|".repeat(head.len()), rows.iter().map(line).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_shows_the_stored_results() {
        for (path, text) in generate(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).unwrap() {
            assert!(fs::read_to_string(&path).is_ok_and(|found| found == text), "run `pvm-bench pages` to update {}", path.display());
        }
    }
}
