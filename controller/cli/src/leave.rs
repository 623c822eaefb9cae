//! `mosixctl leave`: takes this node out of the cluster without ending a process or losing a job.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use mosix_api::control::{Reply, Request, Stance};
use mosix_api::output::Left;

use crate::client::Client;
use crate::format::clean;
use crate::jobs::{remote, ties};
use crate::output::Output;

/// Between two looks at who is left.
const LOOK: Duration = Duration::from_millis(500);

/// How to leave.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Leave even if processes could not come home, or jobs need this node: they may be lost
    #[arg(long)]
    force: bool,
    /// Seconds to wait for processes
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    wait: u64,
}

/// Does it and says so.
pub(crate) fn execute(options: &Options, client: &Client, output: Output) -> Result<()> {
    // Before anything moves.
    client.ask(&Request::Leave { check: true })?;
    if !options.force {
        expect_no_jobs(client).context("this node is still a member")?;
    }
    client.ask(&Request::Balance { on: false, observe: false })?;
    client.ask(&Request::Stance { stance: Stance::Evict })?;
    output.progress("guests are returning to their home nodes, and this node's processes are coming home");
    let deadline = Instant::now() + Duration::from_secs(options.wait);
    let mut left = bring_home(client)?;
    while !left.is_empty() && Instant::now() < deadline {
        std::thread::sleep(LOOK);
        left = bring_home(client)?;
    }
    if !left.is_empty() && !options.force {
        bail!(
            "this node is still a member, because these processes are not home yet: {}. Wait or kill them, then leave again; --force leaves at once. To stay: `mosixctl node open` and `mosixctl balance on`",
            left.join("; ")
        );
    }
    if options.force {
        left.extend(ties::find(client).unwrap_or_else(|error| vec![format!("cannot list the jobs: {error:#}")]));
        left.iter().for_each(|what| eprintln!("mosixctl: warning: left behind: {}", clean(what)));
    } else {
        // A job may have arrived or been parked meanwhile.
        expect_no_jobs(client).context("this node is still a member (to stay: `mosixctl node open` and `mosixctl balance on`)")?;
    }
    client.ask(&Request::Leave { check: false })?;
    output.print(&Left { left: true, remaining: left }, || {
        "this node has left the cluster. Its daemon exits when no process needs it any more. With systemd, run: systemctl disable mosixd\n".to_owned()
    })
}

fn expect_no_jobs(client: &Client) -> Result<()> {
    let ties = ties::find(client).context("cannot list the jobs")?;
    ensure!(ties.is_empty(), "{}. Leave again after that; --force leaves these jobs behind", ties.join("; "));
    Ok(())
}

/// Calls back who is away, and says who is not where they belong yet.
fn bring_home(client: &Client) -> Result<Vec<String>> {
    let (Reply::Status(status), Reply::Ps { processes }, Reply::Guests { guests }) =
        (client.ask(&Request::Status)?, client.ask(&Request::Ps { all: false })?, client.ask(&Request::Guests)?)
    else {
        bail!("unexpected answer from mosixd: are both of the same version?")
    };
    // Handed-over jobs are listed as guests, but waiting does not make them leave.
    let jobs = remote::list(client, None).unwrap_or_default();
    let guests = guests.iter().filter(|guest| jobs.iter().all(|job| job.pid != Some(guest.pid)));
    let mut left: Vec<String> = guests.map(|guest| format!("{} of {} (guest, pid {})", guest.command, guest.home, guest.pid)).collect();
    for process in processes.iter().filter(|process| process.node != status.this_node) {
        if let Err(why) = client.ask(&Request::Migrate { pid: process.pid, target: "home".to_owned() }) {
            left.push(format!("{} on {} (pid {}): {why:#}", process.command, process.node, process.pid));
        }
    }
    Ok(left)
}
