//! Table 1 on real machines that run the installed `mosixd`, instead of in a lab.
//!
//! 1. [`Hosts::connect`] opens a [`shell`] on each host, by ssh, and checks what it needs there ([`facts`]).
//! 2. [`Hosts::table`] runs each row as PVM places it, with balancing switched off, on, and off again. PVM is started anew for each run, so that all
//!    begin with the same placement. The tasks keep to the instructions that all hosts have.
//! 3. Dropping it sets balancing on each host as it was. The shells do that by themselves if this program is killed.
//!
//! Work is counted in steps, not in CPU time: a slower CPU takes longer. A process of the paper is what the fastest host does in the table's time scale.

pub(crate) mod command;
mod facts;
mod shell;
mod site;

use std::io::Write;
use std::path::Path;

use mosix_api::control::{Stats, Status};
use mosix_lab::{StopFlag, find_beside};

use crate::cluster::moves_between;
use crate::pvm::{self, Run, VirtualMachine};
use crate::row::{HostRow, Report};
use crate::table::{Table, alternating_s};
use crate::table1::{LiveRun, Options};
use crate::{BenchError, Result};

use facts::{Facts, mosixctl, quoted};
use shell::Shell;
use site::{Site, machine_id};

/// A host that has this share of the fastest one's speed is as fast.
const ABOUT_EQUAL: f64 = 0.7;
const BASELINE_VARIABLES: [&str; 2] = ["MOSIX_BASELINE", "GLIBC_TUNABLES"];
/// Prints their values, and sets them for the later commands of its shell.
const BASELINE: &str = r#"eval "$(mosixctl env --baseline)" && printenv MOSIX_BASELINE GLIBC_TUNABLES"#;

/// The hosts, ready to run tables.
#[derive(Debug)]
pub struct Hosts {
    site: Site,
    controls: Vec<Control>,
}

/// How one host is told what to do.
#[derive(Debug)]
struct Control {
    shell: Shell,
    mosixctl: &'static str,
    /// Whether it balanced before.
    balance: bool,
}

impl Hosts {
    /// Connects to these nodes of the cluster, of which this machine must be one; without names, to all that are up. Tells what may spoil the result on standard error.
    ///
    /// # Errors
    /// All that is missing on them, with what to do about it.
    pub fn connect(names: &[String], stop: &StopFlag) -> Result<Self> {
        let (root, worker) = (pvm::installed()?, find_beside("pvm-worker")?);
        let mut here = Shell::here()?;
        let seen = here.run("mosixctl --json status").and_then(|text| facts::answer::<Status>(&text));
        let seen = seen.map_err(|why| here.bad(&format!("`mosixctl --json status` fails: {why}")))?;
        let all_up = seen.nodes.iter().filter(|node| node.state == "up" || node.name == seen.this_node).map(|node| node.name.clone());
        let named: Vec<String> =
            if names.is_empty() { all_up.collect() } else { names.iter().map(|name| name.to_ascii_lowercase()).collect() };
        if names.is_empty() && named.len() < 2 {
            return Err(here.bad("no other node is up: see `mosixctl status`"));
        }
        let names = named;
        let is_twice = |at: usize| names.iter().skip(at + 1).any(|other| names.get(at) == Some(other));
        if names.len() < 2 || !names.contains(&seen.this_node) || (0..names.len()).any(is_twice) {
            let text = format!(
                "--hosts takes two or more names of `mosixctl status`, each once, and this machine's must be among them: {}",
                seen.this_node
            );
            return Err(here.bad(&text));
        }
        // PVM's first daemon runs here.
        let (first, others): (Vec<String>, Vec<String>) = names.iter().cloned().partition(|name| *name == seen.this_node);
        let names = [first, others].concat();
        let (mut all, mut shells, mut problems) = (Vec::new(), Vec::new(), Vec::new());
        for name in &names {
            stop.check()?;
            let shell = if *name == seen.this_node { Shell::here() } else { Shell::on(name) };
            let asked =
                shell.map_err(|error| error.to_string()).and_then(|mut shell| Ok((Facts::ask(name, &mut shell, &root, &worker)?, shell)));
            match asked {
                Ok((facts, shell)) => {
                    all.push(facts);
                    shells.push(shell);
                }
                Err(why) => problems.push(why),
            }
        }
        problems.extend(facts::problems(&all, &names));
        if !problems.is_empty() {
            return Err(BenchError::Run { what: "the hosts are not ready".into(), why: problems.join("\n  ") });
        }
        facts::warnings(&all, &seen).iter().for_each(|warning| eprintln!("pvm-bench: {warning}"));
        let mut hosts: Vec<HostRow> = all.iter().filter_map(|facts| row(facts, &seen)).collect();
        let mut controls = all.iter().zip(shells).map(|(facts, shell)| Control::take(facts, shell)).collect::<Result<Vec<_>>>()?;
        let steps_per_s = measure(&mut hosts, &mut controls, &worker)?;
        let baseline = here.run(BASELINE).map_err(|why| here.bad(&format!("`mosixctl env --baseline` fails: {why}")))?;
        let baseline = BASELINE_VARIABLES.into_iter().zip(baseline.lines().map(str::to_owned)).collect();
        Ok(Self { site: Site::new(hosts, steps_per_s, baseline)?, controls })
    }

    /// Numbers of processes that show what balancing does: one for each CPU, half as many more, and one too many for two on each.
    pub fn rows(&self) -> Vec<u32> {
        rows(self.site.cpus())
    }

    /// The shortest row in which balancing has something to do, and the time that its runs take at least, in the paper's seconds.
    fn quick_row(&self) -> (u32, f64) {
        let computers = self.site.computers();
        let are_equal = computers.iter().all(|computer| computer.speed > ABOUT_EQUAL && computer.cpus == computers[0].cpus);
        let processes = self.site.cpus() + u32::from(are_equal);
        (processes, alternating_s(processes, &computers))
    }

    /// Moves a small process from here to each other host, twice. The shorter time counts for a host; returns the longest of these.
    fn longest_move_s(&mut self) -> Result<f64> {
        let (mut here, mut longest_s, names) = (Shell::here()?, 0.0_f64, crate::machines::Machines::names(&self.site));
        here.run(BASELINE).map_err(|why| here.bad(&why))?;
        for name in names.iter().skip(1) {
            let script =
                format!("cd /; sleep 300 >/dev/null 2>&1 & sleep 1; mosixctl --json migrate $! {name}; moved=$?; kill $!; [ $moved = 0 ]");
            // A login during one move would make every task several times as long.
            let mut try_once = || here.run(&script).and_then(|text| facts::answer::<mosix_api::control::Moved>(&text));
            match try_once().and_then(|first| try_once().map(|second| if second.total_ms < first.total_ms { second } else { first })) {
                Ok(moved) => {
                    eprintln!("a move from {} to {name} takes {:.1} s", names[0], moved.total_ms / 1000.0);
                    longest_s = longest_s.max(moved.total_ms / 1000.0);
                }
                Err(why) => eprintln!("no move to {name}: {why}"),
            }
        }
        Ok(longest_s)
    }

    /// Runs all rows; without `with_live` PVM's column alone.
    ///
    /// # Errors
    /// The first error; rows measured so far are lost.
    pub fn table(&mut self, options: &Options, with_live: bool, stop: &StopFlag) -> Result<Report> {
        let Self { site, controls } = self;
        let mut table =
            Table::new(options, site.conditions(options, with_live), &site.computers(), if with_live { "placed" } else { "none" })?;
        let cpu_s = options.scale.cpu_s(1.0);
        let mut run = |processes, is_live| {
            set_balance(controls, is_live)?;
            let before = stats(controls)?;
            let Run { elapsed_s, entitlement, .. } = VirtualMachine::boot_on(site, stop)?.run_once(processes, cpu_s, is_live)?;
            let (migrations, freezes_ms) = moves_between(&before, &stats(controls)?);
            Ok(LiveRun { elapsed_s, migrations, freezes_ms, entitlement })
        };
        match (options.with_static, with_live) {
            (true, true) => table.alternately(&mut run)?,
            (false, true) => table.live_side(&mut |placement| run(u32::try_from(placement.len()).unwrap_or(u32::MAX), true))?,
            (_, false) => {
                set_balance(controls, false)?;
                table.static_side(&mut |processes| VirtualMachine::boot_on(site, stop)?.run_once(processes, cpu_s, false))?;
            }
        }
        Ok(table.finish())
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for control in &mut self.controls {
            if let Err(error) = control.set_balance(control.balance) {
                // Standard error may be gone, and the other hosts still wait.
                let _ = writeln!(std::io::stderr(), "pvm-bench: balancing is not as it was before: {error}");
            }
        }
    }
}

impl Control {
    /// From now on the shell sets the balancing as it is now when it ends.
    fn take(facts: &Facts, mut shell: Shell) -> Result<Self> {
        let balance = facts.status.as_ref().is_ok_and(|status| status.balance == Some(true));
        let mosixctl = mosixctl(facts.uid);
        let logs = format!("\"${{PVM_TMP:-/tmp}}/pvml.{}.{}\"", facts.uid, machine_id());
        let put_back = format!("{mosixctl} balance {} >/dev/null 2>&1; rm -f {logs}", word(balance));
        let trap = format!("trap '{put_back}' EXIT; trap exit HUP INT TERM PIPE");
        shell.run(&trap).map_err(|why| shell.bad(&why))?;
        Ok(Self { shell, mosixctl, balance })
    }

    fn run(&mut self, arguments: &str) -> Result<String> {
        let command = format!("{} {arguments}", self.mosixctl);
        self.shell.run(&command).map_err(|why| self.shell.bad(&format!("`{command}` fails: {why}")))
    }

    fn set_balance(&mut self, on: bool) -> Result<()> {
        self.run(&format!("balance {}", word(on))).map(drop)
    }
}

fn word(on: bool) -> &'static str {
    if on { "on" } else { "off" }
}

fn set_balance(controls: &mut [Control], on: bool) -> Result<()> {
    controls.iter_mut().try_for_each(|control| control.set_balance(on))
}

/// Counters of all daemons.
fn stats(controls: &mut [Control]) -> Result<Vec<Stats>> {
    let ask = |control: &mut Control| facts::answer(&control.run("--json stats")?).map_err(|why| control.shell.bad(&why));
    controls.iter_mut().map(ask).collect()
}

/// A host as the cluster has it.
fn row(facts: &Facts, seen: &Status) -> Option<HostRow> {
    let node = seen.nodes.iter().find(|node| node.name == facts.name)?;
    Some(HostRow { name: node.name.clone(), cpus: node.cpus, speed: node.speed, kernel: facts.kernel.clone() })
}

/// Replaces the hosts' speeds by those of the tasks themselves, so that the ideal does not depend on `mosixd`. Returns the steps per second of the fastest.
fn measure(hosts: &mut [HostRow], controls: &mut [Control], worker: &Path) -> Result<f64> {
    /// A login or a boot keeps a slow host busy for a while.
    const MAX_TURNS: usize = 15;
    let mut turns = vec![Vec::new(); hosts.len()];
    for _ in 0..MAX_TURNS {
        for (speeds, control) in turns.iter_mut().zip(&mut *controls) {
            let said = control.shell.run(&format!("{} --speed", quoted(worker)));
            let speed = said.and_then(|text| text.parse().map_err(|_| format!("its speed is `{text}`")));
            speeds.push(speed.map_err(|why| control.shell.bad(&why))?);
        }
        if turns.iter().all(|speeds| is_stable(speeds)) {
            break;
        }
    }
    for (host, speeds) in hosts.iter_mut().zip(&turns) {
        host.speed = speeds.iter().copied().fold(0.0, f64::max);
        if !is_stable(speeds) {
            eprintln!(
                "pvm-bench: the speed of {} is not stable after {MAX_TURNS} measurements, so the ideal times cannot be trusted",
                host.name
            );
        }
    }
    let fastest = hosts.iter().map(|host| host.speed).fold(f64::MIN_POSITIVE, f64::max);
    hosts.iter_mut().for_each(|host| host.speed /= fastest);
    Ok(fastest)
}

/// Whether the last three measurements are within a tenth of the best.
fn is_stable(speeds: &[f64]) -> bool {
    speeds.last_chunk::<3>().is_some_and(|last| last.iter().all(|speed| speeds.iter().all(|other| *speed >= 0.9 * other)))
}

fn rows(cpus: u32) -> Vec<u32> {
    let mut rows = vec![cpus, cpus * 3 / 2, cpus * 2 + 1];
    rows.dedup();
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_speed_is_stable_when_it_stays_near_its_best() {
        assert_eq!([&[5.0, 9.5, 10.0, 9.9][..], &[10.0, 10.0], &[10.0, 5.0, 5.0, 5.0]].map(is_stable), [true, false, false]);
    }

    #[test]
    fn rows_come_from_the_cpus() {
        assert_eq!(rows(8), [8, 12, 17]);
        assert_eq!(rows(1), [1, 3]);
    }
}
