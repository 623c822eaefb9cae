//! Where answers go: JSON or text to standard output, stages to standard error.

use std::io::{ErrorKind, Write};

use anyhow::{Context, Result};
use mosix_api::control::Check;
use mosix_api::output::Printed;

use crate::format::clean;

/// The chosen form.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    json: bool,
}

impl Output {
    /// JSON, or text for people.
    pub(crate) fn new(json: bool) -> Self {
        Self { json }
    }

    /// Whether JSON was asked for.
    pub(crate) fn is_json(self) -> bool {
        self.json
    }

    /// Prints `value` as JSON, or else the text that `text` makes.
    pub(crate) fn print(self, value: &impl Printed, text: impl FnOnce() -> String) -> Result<()> {
        let text = if self.json { serde_json::to_string_pretty(value).context("cannot encode the answer as JSON")? + "\n" } else { text() };
        Self::print_text(&text)
    }

    /// Prints text that has no form in JSON.
    pub(crate) fn print_text(text: &str) -> Result<()> {
        let mut stdout = std::io::stdout().lock();
        match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
            // `mosixctl ps | head` is no failure.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            done => done.context("cannot write to standard output"),
        }
    }

    /// Tells people what does not fit, and what to do.
    pub(crate) fn warn(self, problems: &[Check]) {
        if !self.json {
            problems.iter().for_each(|check| eprintln!("mosixctl: warning: {}", clean(&check.detail)));
        }
    }

    /// Tells people how far a move is.
    pub(crate) fn progress(self, stage: &str) {
        if !self.json {
            eprintln!("{} ...", clean(stage));
        }
    }
}
