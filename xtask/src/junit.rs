//! Counts test results in the JUnit file that nextest writes.
//!
//! A test that lacks something on the machine passes, but says `skipped: why`; here it counts as skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use roxmltree::{Document, Node};

use crate::cpu_time;

/// The lab tests print this before the cause when they repeat a move.
const RETRY_PREFIX: &str = "retried move: ";

/// What a test has used; ordered by CPU time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cost {
    pub(crate) cpu: Duration,
    pub(crate) elapsed: Duration,
    pub(crate) name: String,
}

/// Result of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Tests that ran and found nothing wrong.
    pub(crate) passed: usize,
    /// Tests that failed or were killed, even if a second try passed.
    pub(crate) failed: usize,
    /// Tests that did not run, or said `skipped:`.
    pub(crate) skipped: usize,
    /// Tests that only `--full` runs.
    pub(crate) deferred: usize,
    pub(crate) costs: BTreeSet<Cost>,
    /// The number of moves that were repeated, for each transient cause.
    pub(crate) retries: BTreeMap<String, usize>,
    /// `test: why` of those that said it.
    pub(crate) reasons: Vec<String>,
    /// Those that passed only when they were run again.
    pub(crate) flaky: Vec<String>,
    /// `test: what it said` of those that failed, also of those that then passed.
    pub(crate) complaints: Vec<String>,
}

impl Counts {
    /// Adds another run's results.
    pub(crate) fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
        self.deferred += other.deferred;
        self.costs.extend(other.costs);
        for (cause, count) in other.retries {
            *self.retries.entry(cause).or_default() += count;
        }
        self.reasons.extend(other.reasons);
        self.flaky.extend(other.flaky);
        self.complaints.extend(other.complaints);
    }
}

/// Counts the test cases in `xml`.
pub(crate) fn count(xml: &str) -> Result<Counts> {
    let (report, mut counts) = (Document::parse(xml).context("cannot read nextest's report")?, Counts::default());
    for case in report.descendants().filter(|node| node.has_tag_name("testcase")) {
        let name = case.attribute("name").unwrap_or_default().to_owned();
        let child = |tags: [&str; 2]| case.children().find(|node| tags.contains(&node.tag_name().name()));
        let (failure, flaky) = (child(["failure", "error"]), child(["flakyFailure", "flakyError"]));
        if is_auxiliary(&name) && failure.is_none() {
            continue;
        }
        let output = text_in(case);
        let (cpu, elapsed) = (seconds(values(&output, cpu_time::PREFIX).last()), seconds(case.attribute("time")));
        counts.costs.insert(Cost { cpu, elapsed, name: name.clone() });
        for cause in values(&output, RETRY_PREFIX) {
            *counts.retries.entry(without_numbers(cause)).or_default() += 1;
        }
        if let Some(failure) = failure.or(flaky) {
            counts.complaints.push(format!("{name}: {}", complaint(failure, &output)));
            counts.flaky.extend(flaky.map(|_| name));
            counts.failed += 1;
        } else if let Some(why) = skip_reason(&output) {
            counts.skipped += 1;
            counts.reasons.push(format!("{name}: {why}"));
        } else {
            counts.passed += 1;
        }
    }
    Ok(counts)
}

/// All text within an element; that of each further element begins on a new line.
fn text_in(element: Node<'_, '_>) -> String {
    element.descendants().filter(Node::is_text).filter_map(|node| node.text()).collect::<Vec<_>>().join("\n")
}

/// The rest of each line after `prefix`.
fn values<'a>(output: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    output.lines().filter_map(move |line| Some(line.split_once(prefix)?.1))
}

fn seconds(text: Option<&str>) -> Duration {
    text.and_then(|text| Duration::try_from_secs_f64(text.parse().ok()?).ok()).unwrap_or_default()
}

/// Replaces each number by `N`, so that causes do not differ by PIDs and node names.
fn without_numbers(text: &str) -> String {
    let mut letters: Vec<char> = text.chars().collect();
    letters.dedup_by(|next, last| next.is_ascii_digit() && last.is_ascii_digit());
    letters.into_iter().map(|letter| if letter.is_ascii_digit() { 'N' } else { letter }).collect()
}

/// Whether this is a program that tests start, or a measurement. Test binaries contain them as tests that return at once.
fn is_auxiliary(name: &str) -> bool {
    let name = name.rsplit("::").next().unwrap_or(name);
    name == "times" || name.starts_with("helper_") || name.strip_suffix("_program").is_some_and(|role| !role.contains('_'))
}

/// The reason on the first `skipped: why` line. The test harness may have written `test name ... ` on the same line.
fn skip_reason(text: &str) -> Option<String> {
    text.lines().find_map(|line| {
        let line = line.trim_start();
        let said = match line.strip_prefix("test ") {
            Some(harness) => harness.split_once(" ... ")?.1,
            None => line,
        };
        Some(said.strip_prefix("skipped: ")?.trim().to_owned())
    })
}

/// With what a test panicked, or how else it ended: the whole output of a run is long, and often only its end is kept.
fn complaint(failure: Node<'_, '_>, output: &str) -> String {
    const LONGEST: usize = 1500;
    let Some((_, panic)) = output.split_once("panicked at ") else {
        // Killed: it was too slow, or crashed.
        let ending = ["type", "message", "time"].into_iter().filter_map(|name| Some(format!("{name} {}", failure.attribute(name)?)));
        return ending.collect::<Vec<_>>().join(", ");
    };
    let end = ["stack backtrace:", "note: run with"].iter().filter_map(|mark| panic.find(mark)).min().unwrap_or(panic.len());
    panic[..end].trim_end().chars().take(LONGEST).collect()
}

/// The number of tests that nextest did not run (`#[ignore]`), from its summary line
/// `Summary [   1.2s] 3 tests run: 3 passed, 2 skipped`. Nothing if a filter was given: then most are left out on purpose.
pub(crate) fn ignored(summary: &str) -> usize {
    summary
        .lines()
        .rev()
        .find(|line| line.trim_start().starts_with("Summary ["))
        .and_then(|line| line.split([',', ':']).find_map(|part| part.trim().strip_suffix(" skipped")))
        .and_then(|number| number.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(cases: &str) -> Counts {
        super::count(&format!("<testsuite>{cases}</testsuite>")).unwrap()
    }

    #[test]
    fn a_test_that_passes_only_at_its_second_try_has_failed() {
        let case = "<testcase name=\"lab_late\"><flakyFailure message=\"panicked\">oh</flakyFailure></testcase>";
        let counts = count(case);
        assert_eq!((counts.passed, counts.failed, counts.flaky), (0, 1, vec!["lab_late".to_owned()]));
    }

    #[test]
    fn cpu_time_and_retries_are_read_from_the_output() {
        let output = "<system-out>test a ... retried move: 12 is busy\nretried move: 7 is busy\n</system-out><system-err>CPU seconds: 2.50</system-err>";
        let counts = count(&format!("<testcase name=\"a\" time=\"9\">{output}</testcase>"));
        assert_eq!(counts.retries, [("N is busy".to_owned(), 2)].into());
        assert_eq!(counts.costs, [Cost { cpu: Duration::from_millis(2500), elapsed: Duration::from_secs(9), name: "a".into() }].into());
    }

    #[test]
    fn who_fails_is_quoted() {
        let failure = "<failure message=\"thread 'x' panicked at a.rs:1:2\" type=\"test failure\">thread 'x' (7) panicked at a.rs:1:2:\nwaited &lt;long&gt;\nfor it\nstack backtrace:\n 0: x</failure>";
        let counts = count(&format!(
            "<testcase name=\"late\">{failure}</testcase><testcase name=\"killed\"><failure type=\"test timeout\"/></testcase>"
        ));
        let complaints = ["late: a.rs:1:2:\nwaited <long>\nfor it", "killed: type test timeout"].map(str::to_owned);
        assert_eq!((counts.failed, counts.complaints), (2, complaints.into()));
    }

    const XML: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<testsuites name="nextest-run" tests="5" failures="2" errors="0" time="1.0">
    <testsuite name="a" tests="5" disabled="0" errors="0" failures="2">
        <testcase name="fine" classname="a" time="0.1">
            <system-out>running 1 test
test fine ... ok
it was not skipped: really
</system-out>
            <system-err></system-err>
        </testcase>
        <testcase name="quiet" classname="a" time="0.1"/>
        <testcase name="lab_up" classname="a" time="0.1">
            <system-out>running 1 test
test lab_up ... skipped: no &lt;root&gt; &amp; no cgroups
ok</system-out>
        </testcase>
        <testcase name="on_err" classname="a" time="0.1">
            <system-err>skipped: no BTF</system-err>
        </testcase>
        <testcase name="bad" classname="a" time="0.1">
            <failure message="thread panicked" type="test failure">oh</failure>
            <system-out>skipped: but it failed</system-out>
        </testcase>
    </testsuite>
</testsuites>
"#;

    #[test]
    fn a_test_that_says_so_is_skipped_unless_it_failed() {
        let counts = super::count(XML).unwrap();
        assert_eq!((counts.passed, counts.failed, counts.skipped), (2, 1, 2));
        assert_eq!(counts.reasons, ["lab_up: no <root> & no cgroups", "on_err: no BTF"]);
    }

    #[test]
    fn auxiliary_programs_are_not_counted() {
        let names = ["victim::victim_program", "talk::helper_talk", "times", "a_guest_keeps_its_program"];
        assert_eq!(count(&names.map(|name| format!("<testcase name=\"{name}\"/>")).concat()).passed, 1);
    }

    #[test]
    fn nothing_is_counted_in_nothing() {
        assert_eq!(count(""), Counts::default());
    }

    #[test]
    fn ignored_tests_are_in_the_summary() {
        assert_eq!(ignored("     Summary [   0.5s] 35 tests run: 34 passed, 1 failed, 2 skipped\n"), 2);
        assert_eq!(ignored("     Summary [   0.5s] 35 tests run: 35 passed, 0 skipped\n"), 0);
        assert_eq!(ignored("error: no tests to run"), 0);
    }
}
