//! The runs of a study on disk: `NAME.json`, by which a command continues after an interruption, and the same as `NAME.csv`.

use std::fs;
use std::path::{Path, PathBuf};

use super::{Run, Step};
use crate::{BenchError, Result, failed};

/// Most runs in a file; the oldest go first.
const MAX_RUNS: usize = 10_000;

/// The runs of one study.
#[derive(Debug)]
pub struct Results {
    path: PathBuf,
    runs: Vec<Run>,
}

impl Results {
    /// Reads what is there.
    ///
    /// # Errors
    /// A file that cannot be read, or that is something else.
    pub fn open(folder: &Path, study: &str) -> Result<Self> {
        let path = folder.join(format!("{study}.json"));
        let runs = match fs::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(failed(format!("reading {}", path.display()))(error)),
            Ok(text) => serde_json::from_slice(&text).map_err(|error| BenchError::Run {
                what: path.display().to_string(),
                why: format!("these are no results of this version ({error}); remove the file, or name another folder by --results"),
            })?,
        };
        Ok(Self { path, runs })
    }

    /// Those of `steps` that have not been measured.
    #[must_use]
    pub fn missing(&self, steps: &[Step]) -> Vec<Step> {
        steps.iter().filter(|step| !self.runs.iter().any(|run| run.step == **step)).cloned().collect()
    }

    /// The runs of `steps`, in their order.
    #[must_use]
    pub fn select(&self, steps: &[Step]) -> Vec<Run> {
        steps.iter().filter_map(|step| self.runs.iter().find(|run| run.step == *step)).cloned().collect()
    }

    /// As [`Self::select`], but a step without a run gets the newest one at another time scale. Values are in seconds of the paper, so
    /// they are comparable; and the scale of a step may differ between versions.
    pub(crate) fn select_at_any_scale(&self, steps: &[Step]) -> Vec<Run> {
        let best = |step: &Step| {
            let similar = self.runs.iter().filter(|run| Step { time_scale_s: step.time_scale_s, ..run.step.clone() } == *step);
            similar.max_by_key(|run| run.step == *step)
        };
        steps.iter().filter_map(best).cloned().collect()
    }

    /// Forgets these, so that they are measured again. The files change with the next run.
    pub fn forget(&mut self, steps: &[Step]) {
        self.runs.retain(|run| !steps.contains(&run.step));
    }

    /// Adds runs, in place of earlier ones of the same steps, and writes both files.
    ///
    /// # Errors
    /// If they cannot be written.
    pub fn add(&mut self, new: Vec<Run>) -> Result<()> {
        self.runs.retain(|run| !new.iter().any(|one| one.step == run.step));
        self.runs.extend(new);
        self.runs.drain(..self.runs.len().saturating_sub(MAX_RUNS));
        let text = serde_json::to_string_pretty(&self.runs)
            .map_err(|error| BenchError::Run { what: "writing results".into(), why: error.to_string() })?;
        replace(&self.path, &text)?;
        replace(&self.path.with_extension("csv"), &csv(&self.runs))
    }
}

/// Writes a file whole or not at all.
pub(crate) fn replace(path: &Path, text: &str) -> Result<()> {
    let new = path.with_extension("new");
    let write = || {
        fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
        fs::write(&new, text)?;
        fs::rename(&new, path)
    };
    write().map_err(failed(format!("writing {}", path.display())))
}

/// One line for each run, after one with the names of the columns.
#[must_use]
pub fn csv(runs: &[Run]) -> String {
    let mut text = String::from(
        "study,processes,variant,system,round,seed,time_scale_s,value,unit,ideal,mib_per_s,moves,freeze_p50_ms,served,date,version,kernel,\
         distribution,cpu,cpus,memory_gib,setting\n",
    );
    for Run { study, step, figures, conditions } in runs {
        let cells = [
            study.clone(),
            step.processes.to_string(),
            step.variant.clone(),
            step.system.clone(),
            step.round.to_string(),
            or_empty(step.seed),
            step.time_scale_s.to_string(),
            format!("{:.3}", figures.value),
            figures.unit.clone(),
            or_empty(figures.ideal.map(|ideal| format!("{ideal:.3}"))),
            or_empty(figures.mib_per_s.map(|speed| format!("{speed:.1}"))),
            or_empty(figures.moves),
            or_empty(figures.freeze_p50_ms.map(|freeze| format!("{freeze:.1}"))),
            or_empty(figures.served.map(|served| format!("{served:.3}"))),
            conditions.date.clone(),
            conditions.version.clone(),
            conditions.kernel.clone(),
            conditions.distribution.clone(),
            conditions.cpu.clone(),
            conditions.cpus.to_string(),
            conditions.memory_gib.to_string(),
            conditions.setting.clone(),
        ];
        text += &cells.map(|cell| mosix_api::format::csv_cell(&cell)).join(",");
        text.push('\n');
    }
    text
}

fn or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// As RFC 4180 has it.
#[cfg(test)]
mod tests {
    use super::super::{Figures, conditions::Conditions};
    use super::*;

    fn run(round: u32, value: f64) -> Run {
        let step = Step { processes: 17, variant: "300 s, each".into(), system: "PVM".into(), round, seed: None, time_scale_s: 5.0 };
        let figures = Figures { value, unit: "s".into(), ideal: Some(450.0), moves: Some(3), ..Figures::default() };
        let conditions = Conditions { cpu: "a CPU".into(), date: "1996-10-07 09:00".into(), ..Conditions::here("16 \"workstations\"") };
        Run { study: "t".into(), step, figures, conditions }
    }

    #[test]
    fn an_interrupted_study_continues() {
        let folder = tempfile::tempdir().unwrap();
        let steps: Vec<Step> = (1..=3).map(|round| run(round, 0.0).step).collect();
        let mut results = Results::open(folder.path(), "t").unwrap();
        assert_eq!(results.missing(&steps), steps);
        results.add(vec![run(1, 600.25)]).unwrap();
        results.add(vec![run(2, 601.0)]).unwrap();
        drop(results);
        let mut results = Results::open(folder.path(), "t").unwrap();
        assert_eq!(results.missing(&steps), steps[2..]);
        assert_eq!(results.select(&steps)[0], run(1, 600.25));
        results.forget(&steps[..1]);
        results.add(vec![run(2, 700.0)]).unwrap();
        let results = Results::open(folder.path(), "t").unwrap();
        assert_eq!(results.select(&steps), [run(2, 700.0)], "measured again, it replaces what was there");
    }

    #[test]
    fn a_run_at_another_scale_stands_in_only_for_a_missing_one() {
        let at = |time_scale_s, value| {
            let run = run(1, value);
            Run { step: Step { time_scale_s, ..run.step }, ..run }
        };
        let results = Results { path: PathBuf::new(), runs: vec![at(5.0, 1.0), at(12.0, 2.0), at(7.0, 3.0)] };
        let found = results.select_at_any_scale(&[at(12.0, 0.0).step, at(10.0, 0.0).step, run(2, 0.0).step]);
        assert_eq!(found.iter().map(|run| run.figures.value).collect::<Vec<_>>(), [2.0, 3.0]);
    }

    #[test]
    fn other_files_are_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("t.json"), "{\"something\": \"else\"}").unwrap();
        assert!(Results::open(folder.path(), "t").unwrap_err().to_string().contains("remove the file"));
    }

    #[test]
    fn csv_has_the_conditions_of_each_run() {
        let text = csv(&[run(1, 600.25)]);
        let (head, line) = text.split_once('\n').unwrap();
        assert!(line.starts_with("t,17,\"300 s, each\",PVM,1,,5,600.250,s,450.000,,3,,,"), "{line}");
        assert!(line.trim_end().ends_with("\"16 \"\"workstations\"\"\""), "{line}");
        assert_eq!(head.split(',').count(), line.replace("\"300 s, each\"", "").split(',').count());
    }
}
