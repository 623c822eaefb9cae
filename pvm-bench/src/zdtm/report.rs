//! What came of a run: as JSON, in the terminal, and as a list in Markdown.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::{Deserialize, Serialize};

use super::suite::LeftOut;

/// Reasons of one test in the Markdown list.
const MAX_REASONS: usize = 3;

/// A test and why it did not pass, or stayed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Why {
    /// `static/NAME`.
    pub test: String,
    /// In words.
    pub why: String,
}

/// Dump and restore by CRIU alone, in one workstation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bare {
    /// Tests.
    pub run: usize,
    /// Passed.
    pub pass: usize,
    /// The others.
    pub fail: Vec<Why>,
}

/// Moved by `mosixctl migrate`: the tests that passed under bare CRIU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moved {
    /// Moved as often as wanted, and passed.
    pub pass: usize,
    /// A move went wrong, or the test did not pass afterwards.
    pub fail: Vec<Why>,
    /// Stayed, for a reason that was told before anything was frozen, and passed where it was.
    pub refused: Vec<Why>,
    /// Those that passed, but were not rebuilt when they came home.
    #[serde(default)]
    pub guests: Vec<Why>,
}

/// All of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// See [`Bare`].
    pub bare: Bare,
    /// See [`Moved`].
    pub moved: Moved,
    /// Moves of each test.
    pub hops: u32,
    /// Tests that say nothing about moves here.
    pub left_out: Vec<LeftOut>,
    /// Kernel release.
    pub kernel: String,
    /// What `criu --version` says.
    pub criu: String,
}

impl Report {
    /// Share of the tests that bare CRIU passes which pass moved, too; 1 if there are none.
    #[must_use]
    pub fn share(&self) -> f64 {
        if self.bare.pass == 0 { 1.0 } else { self.moved.pass as f64 / self.bare.pass as f64 }
    }

    /// The figures in one line.
    #[must_use]
    pub fn summary(&self) -> String {
        let (bare, moved) = (&self.bare, &self.moved);
        format!(
            "bare CRIU: {} run, {} passed; of these after {} move{}: {} passed ({:.1} %), {} failed, {} refused; {} left out",
            bare.run,
            bare.pass,
            self.hops,
            if self.hops == 1 { "" } else { "s" },
            moved.pass,
            self.share() * 100.0,
            moved.fail.len(),
            moved.refused.len(),
            self.left_out.len()
        )
    }

    /// What failed and what stayed, a line each, and the figures.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();
        let parts = [
            ("bare CRIU fails", &self.bare.fail),
            ("fails moved", &self.moved.fail),
            ("refused", &self.moved.refused),
            ("a guest at home", &self.moved.guests),
        ];
        for (what, list) in parts {
            for Why { test, why } in list {
                // Writing to a String cannot fail.
                let _ = writeln!(text, "{what}: {test}: {why}");
            }
        }
        text + &self.summary() + "\n"
    }

    /// The list in Markdown: every test that does not pass moved, with its reason.
    #[must_use]
    pub fn markdown(&self) -> String {
        let mut text = format!(
            "# CRIU's own tests, moved\n\nMade by `cargo xtask zdtm --hops {} --doc FILE`. Kernel {}, {}.\n\n{}.\n",
            self.hops,
            self.kernel,
            self.criu,
            self.summary()
        );
        text += "\nEach test is started in a workstation of a lab, moved from node to node with `mosixctl migrate`, and ended there. It must print PASS.\n";
        section(&mut text, "Fail after a move", &self.moved.fail);
        section(&mut text, "Stay, and say why", &self.moved.refused);
        section(&mut text, "Fail under bare CRIU here (so they are not moved)", &self.bare.fail);
        text += "\n## Left out\n\n";
        let mut reasons: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for LeftOut { test, why } in &self.left_out {
            reasons.entry(why).or_default().push(test.rsplit('/').next().unwrap_or(test));
        }
        for (why, tests) in reasons {
            let _ = writeln!(text, "* {why} ({}): {}", tests.len(), tests.join(", "));
        }
        text
    }
}

/// The reasons that differ in more than numbers, without the numbers of processes, which are others each time.
fn shortened(why: &str) -> String {
    let mut seen: Vec<String> = Vec::new();
    for reason in why.split("; ") {
        let words = reason.split(' ').scan("", |before, word| {
            let is_pid = matches!(*before, "process" | "(pid" | "(process");
            *before = word;
            let kept = word.trim_start_matches(|letter: char| letter.is_ascii_digit());
            Some(if is_pid && kept.len() < word.len() { format!("N{kept}") } else { word.to_owned() })
        });
        let reason = words.collect::<Vec<_>>().join(" ");
        let bare = |text: &str| text.replace(|letter: char| letter.is_ascii_digit(), "");
        if !seen.iter().any(|other| bare(other) == bare(&reason)) {
            seen.push(reason);
        }
    }
    let more = seen.len().saturating_sub(MAX_REASONS);
    seen.truncate(MAX_REASONS);
    seen.join("; ") + &if more > 0 { format!("; and {more} more") } else { String::new() }
}

fn section(text: &mut String, title: &str, list: &[Why]) {
    let _ = write!(text, "\n## {title}\n\n");
    if list.is_empty() {
        *text += "None.\n";
        return;
    }
    *text += "| test | why |\n|---|---|\n";
    for Why { test, why } in list {
        let _ = writeln!(text, "| {test} | {} |", shortened(why).replace('|', "\\|"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn why(test: &str) -> Why {
        Why { test: test.into(), why: "a | b".into() }
    }

    #[test]
    fn the_figures_add_up() {
        let report = Report {
            bare: Bare { run: 5, pass: 4, fail: vec![why("e")] },
            moved: Moved { pass: 2, fail: vec![why("c")], refused: vec![why("d")], guests: Vec::new() },
            hops: 3,
            left_out: vec![LeftOut { test: "static/f".into(), why: "needs the network".into() }],
            ..Report::default()
        };
        assert!((report.share() - 0.5).abs() < 1e-9 && (Report::default().share() - 1.0).abs() < 1e-9);
        let summary = "bare CRIU: 5 run, 4 passed; of these after 3 moves: 2 passed (50.0 %), 1 failed, 1 refused; 1 left out";
        assert_eq!(report.summary(), summary);
        assert_eq!(report.text().lines().count(), 4);
        let list = report.markdown();
        assert!(list.contains("| c | a \\| b |") && list.contains("needs the network (1): f"), "{list}");
    }

    #[test]
    fn reasons_are_told_once_and_without_pids() {
        let why = "descriptor 4 is x; descriptor 5 is x; process 77 of its tree: y; b; c";
        assert_eq!(shortened(why), "descriptor 4 is x; process N of its tree: y; b; and 1 more");
    }

    #[test]
    fn the_json_has_the_promised_names() {
        let report = Report { moved: Moved { refused: vec![why("d")], ..Moved::default() }, hops: 1, ..Report::default() };
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!((&json["bare"]["run"], &json["bare"]["pass"], &json["moved"]["pass"]), (&0.into(), &0.into(), &0.into()));
        assert_eq!((&json["moved"]["refused"][0]["test"], &json["moved"]["refused"][0]["why"]), (&"d".into(), &"a | b".into()));
        assert!(json["moved"]["fail"].is_array() && json["hops"] == 1);
    }
}
