//! Measuring what is missing, with progress.

use std::path::PathBuf;
use std::time::Instant;

use indicatif::ProgressBar;
use mosix_lab::StopFlag;

use super::args::{Place, Plan, StudyArgs};
use super::conditions::Conditions;
use super::results::Results;
use super::{Bench, Outcome, Run, Step, Study, find};
use crate::progress::{self, duration, say};
use crate::{BenchError, Result};

/// One command that measures studies.
#[derive(Debug)]
pub struct Session {
    plan: Plan,
    place: Place,
    results: PathBuf,
    fresh: bool,
    stop: StopFlag,
    progress: Progress,
}

/// `pvm-bench fig2` and the like: measures one study and prints its tables.
///
/// # Errors
/// If a step fails twice. What has been measured stays.
pub fn command(name: &str, args: &StudyArgs) -> Result<()> {
    let study = find(name).ok_or_else(|| BenchError::Run { what: name.into(), why: "there is no such study".into() })?;
    let mut session = Session::new(args, StopFlag::install()?);
    session.expect(study.as_ref())?;
    let runs = session.complete(study.as_ref())?;
    println!("{}", study.section(&runs).text());
    for why in study.missing() {
        println!("not measured: {why}");
    }
    println!("all runs: {}/{name}.json and .csv; measured by `{}`", args.results().display(), session.plan.command(name));
    Ok(())
}

impl Session {
    /// Measures nothing yet.
    #[must_use]
    pub fn new(args: &StudyArgs, stop: StopFlag) -> Self {
        let progress = Progress::default();
        Self { plan: args.plan(), place: args.place(), results: args.results(), fresh: args.is_fresh(), stop, progress }
    }

    /// What is measured.
    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Whether the user has interrupted it.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.stop.is_set()
    }

    /// What there is of this study, without measuring anything.
    ///
    /// # Errors
    /// If its file cannot be read.
    pub fn read(&self, study: &dyn Study) -> Result<Vec<Run>> {
        Ok(Results::open(&self.results, study.name())?.select(&study.steps(&self.plan)))
    }

    /// All stored runs that fit the plan, whatever their time scale and the tools of this machine; and a warning if some are missing.
    pub(crate) fn read_stored(&self, study: &dyn Study) -> Result<(Vec<Run>, Vec<String>)> {
        let steps = study.all_steps(&self.plan);
        let runs = Results::open(&self.results, study.name())?.select_at_any_scale(&steps);
        let missing = steps.len() - runs.len();
        Ok((runs, if missing > 0 { [vec![format!("{missing} of {} runs", steps.len())], study.missing()].concat() } else { Vec::new() }))
    }

    /// Adds the steps that a study lacks to what is to be waited for.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn expect(&mut self, study: &dyn Study) -> Result<()> {
        let steps = study.steps(&self.plan);
        let missing = if self.fresh { steps } else { Results::open(&self.results, study.name())?.missing(&steps) };
        self.progress.expect(missing.iter().map(|step| study.about_s(step)).sum());
        Ok(())
    }

    /// Measures what is missing; all runs of the plan. A step that fails is tried once more, with new workstations.
    ///
    /// # Errors
    /// If a step fails twice. What has been measured stays.
    pub fn complete(&mut self, study: &dyn Study) -> Result<Vec<Run>> {
        let steps = study.steps(&self.plan);
        let mut results = Results::open(&self.results, study.name())?;
        if self.fresh {
            results.forget(&steps);
        }
        let there = steps.len() - results.missing(&steps).len();
        if there > 0 {
            self.progress.say(&format!("{}: {there} of {} runs are there from earlier", study.name(), steps.len()));
        }
        let conditions = Conditions::here(study.setting());
        let mut bench: Option<Box<dyn Bench>> = None;
        let mut failure: Option<Step> = None;
        while let Some(step) = results.missing(&steps).into_iter().next() {
            self.stop.check()?;
            self.progress.begin(study, &step);
            match self.measure(study, &mut bench, &step) {
                Ok(outcomes) => {
                    failure = None;
                    let run = |Outcome { step, figures }| Run { study: study.name().into(), step, figures, conditions: conditions.now() };
                    let runs: Vec<Run> = outcomes.into_iter().map(run).collect();
                    let about_s = runs.iter().filter(|run| steps.contains(&run.step)).map(|run| study.about_s(&run.step)).sum();
                    self.progress.end(about_s, &runs);
                    results.add(runs)?;
                }
                Err(error) if self.stop.is_set() || failure.as_ref() == Some(&step) => return Err(error),
                Err(error) => {
                    bench = None;
                    self.progress.say(&format!("{}, once more: {error}", describe(study.name(), &step)));
                    failure = Some(step);
                }
            }
        }
        bench.map_or(Ok(()), |bench| bench.close())?;
        Ok(results.select(&steps))
    }

    fn measure(&self, study: &dyn Study, bench: &mut Option<Box<dyn Bench>>, step: &Step) -> Result<Vec<Outcome>> {
        let bench = match bench {
            Some(bench) => bench,
            None => bench.insert(study.open(&self.place, step, &self.stop)?),
        };
        let outcomes = bench.run(step)?;
        let is_there = outcomes.iter().any(|outcome| outcome.step == *step && outcome.figures.value.is_finite());
        if is_there {
            return Ok(outcomes);
        }
        Err(BenchError::Run { what: describe(study.name(), step), why: "it gave no figure".into() })
    }
}

fn describe(study: &str, step: &Step) -> String {
    format!("{study}: {} processes, {}, {}, run {}", step.processes, step.variant, step.system, step.round)
}

/// All that is to be measured by one command, in estimated seconds.
#[derive(Debug)]
struct Progress {
    bar: ProgressBar,
    all_s: f64,
    done_s: f64,
    since: Instant,
}

impl Default for Progress {
    fn default() -> Self {
        Self { bar: progress::bar(0), all_s: 0.0, done_s: 0.0, since: Instant::now() }
    }
}

impl Progress {
    fn expect(&mut self, seconds: f64) {
        self.all_s += seconds;
        self.bar.set_length(self.all_s as u64);
    }

    fn say(&self, line: &str) {
        say(&self.bar, line);
    }

    fn begin(&self, study: &dyn Study, step: &Step) {
        self.bar.set_message(describe(study.name(), step));
    }

    fn end(&mut self, about_s: f64, runs: &[Run]) {
        self.done_s += about_s;
        self.bar.set_position(self.done_s as u64);
        let left = match left_s(self.since.elapsed().as_secs_f64(), self.done_s, self.all_s) {
            left_s if left_s > 0.0 => format!("; {} left", duration(left_s)),
            _ => String::new(),
        };
        for Run { study, step, figures, .. } in runs {
            self.say(&format!("{}: {:.1} {}{left}", describe(study, step), figures.value, figures.unit));
        }
    }
}

/// Estimates are corrected by how long the first ones really took.
fn left_s(elapsed_s: f64, done_s: f64, all_s: f64) -> f64 {
    if done_s > 0.0 { (all_s - done_s).max(0.0) * elapsed_s / done_s } else { all_s }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_learn() {
        assert_eq!((left_s(0.0, 0.0, 60.0), left_s(20.0, 10.0, 60.0), left_s(90.0, 60.0, 60.0)), (60.0, 100.0, 0.0));
    }
}
