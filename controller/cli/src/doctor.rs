//! `mosixctl doctor`: shows the daemon's checks, and tries real moves.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, ExitCode, Stdio};

use anyhow::{Context, Result, bail, ensure};
use mosix_api::control::{Check, Health, NodeRow, Reply, Request};

use crate::baseline::Baseline;
use crate::client::Client;
use crate::output::Output;
use crate::{show, unexpected};

/// Answers each line with its PID, and the host name that a new program sees. It exits at the end of its input.
const SCRIPT: &str = "while read line; do echo $$ $(uname -n); done";

/// Shows all checks, and fails if one of them has.
pub(crate) fn execute(client: &Client, node: Option<String>, moves: bool, output: Output) -> Result<ExitCode> {
    let request = if node.is_some() { Request::Pairs { node: node.clone() } } else { Request::Doctor };
    let mut checks = match client.ask_patiently(&request, |stage| output.progress(stage))? {
        Reply::Diagnosis { checks } => checks,
        other => bail!("{}", unexpected(&other)),
    };
    if moves {
        let status = match client.ask(&Request::Status)? {
            Reply::Status(status) => status,
            other => bail!("{}", unexpected(&other)),
        };
        let peers = status.nodes.iter().filter(|row| row.name != status.this_node && node.as_ref().is_none_or(|name| *name == row.name));
        checks.extend(
            peers.inspect(|row| output.progress(&format!("moving a test process to {}", row.name))).map(|row| try_move(client, row)),
        );
    }
    output.print(&checks, || show::diagnosis(&checks))?;
    Ok(if checks.iter().any(Check::is_failure) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn try_move(client: &Client, node: &NodeRow) -> Check {
    let (state, detail) = match (node.state != "closed").then(|| round_trip(client, &node.name)) {
        None => (Health::Slow, "takes no guests; `mosixctl status` and `mosixctl rules` there say why".to_owned()),
        Some(Ok([there, back])) => {
            (Health::Good, format!("a test process ran there and came back, with {there:.0} and {back:.0} ms of downtime"))
        }
        Some(Err(error)) => (Health::Missing, format!("{error:#}")),
    };
    Check { what: "move".to_owned(), state, detail: format!("{}: {detail}", node.name) }
}

/// Returns the downtimes.
fn round_trip(client: &Client, node: &str) -> Result<[f64; 2]> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", SCRIPT]).current_dir("/").envs(Baseline::Cluster.variables(client));
    let mut subject =
        Subject(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().context("cannot start /bin/sh")?);
    let at_home = subject.ask()?;
    let mut visit = |target: &str| {
        let moved =
            match client.ask_patiently(&Request::Migrate { pid: subject.0.id().cast_signed(), target: target.to_owned() }, |_| ())? {
                Reply::Moved(moved) => moved,
                other => bail!("{}", unexpected(&other)),
            };
        let answer = subject.ask()?;
        ensure!(answer == at_home, "on {}, the test process has answered {answer:?} instead of {at_home:?}", moved.to);
        Ok(moved.freeze_ms)
    };
    Ok([visit(node)?, visit("home").context("the way back has failed")?])
}

/// The test process.
struct Subject(Child);

impl Subject {
    fn ask(&mut self) -> Result<String> {
        let (input, output) = self.0.stdin.as_mut().zip(self.0.stdout.as_mut()).context("the test process has no pipes")?;
        let mut answer = String::new();
        input.write_all(b"\n").and_then(|()| BufReader::new(output).read_line(&mut answer)).context("the test process has exited")?;
        Ok(answer)
    }
}

impl Drop for Subject {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}
