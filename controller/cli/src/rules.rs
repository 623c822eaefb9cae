//! Rules for processes, and terms for guests: `stay`, `prefer`, `avoid`, `together`, `rules`, `bring`, and `guests` with options.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use mosix_api::control::{Reply, Request};
use mosix_api::output::{Brought, Rules, RulesRemoved};
use mosix_api::rules::{GuestTerms, RuleKind, RuleOrder, RuleRow};

use crate::client::Client;
use crate::format::{clean, count};
use crate::jobs::process;
use crate::output::Output;
use crate::show::{table, text_of};
use crate::{complete, unexpected, values};

/// For whom a rule is.
#[derive(Debug, Args)]
pub(crate) struct Who {
    /// PIDs or jobs of this node, or names or paths of programs; `*` at the end of a name is a wildcard
    #[arg(required = true, value_name = "PID|JOB|PROGRAM", value_parser = values::pid_or_program, add = complete::pids())]
    who: Vec<String>,
}

/// The same with nodes.
#[derive(Debug, Args)]
pub(crate) struct WhoAndNodes {
    /// PID or job of this node, or name or path of a program; `*` at the end of a name is a wildcard
    #[arg(value_name = "PID|JOB|PROGRAM", value_parser = values::pid_or_program, add = complete::pids())]
    who: String,
    /// Names of nodes, or `home`
    #[arg(required = true, value_name = "NODE", value_parser = values::node, add = complete::targets())]
    nodes: Vec<String>,
}

impl Who {
    pub(crate) fn order(self, client: &Client, kind: RuleKind) -> Result<Request> {
        order(client, kind, self.who, Vec::new())
    }
}

impl WhoAndNodes {
    pub(crate) fn order(self, client: &Client, kind: RuleKind) -> Result<Request> {
        order(client, kind, vec![self.who], self.nodes)
    }
}

fn order(client: &Client, kind: RuleKind, words: Vec<String>, nodes: Vec<String>) -> Result<Request> {
    let mut who = Vec::new();
    for word in words {
        who.extend(values::names_of(process::in_rule(client, word)?));
    }
    Ok(Request::SetRule(RuleOrder { kind, who, nodes }))
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Remove rules
    Remove {
        /// Rule IDs, as listed by `mosixctl rules`
        #[arg(required_unless_present = "all", value_name = "ID")]
        ids: Vec<u64>,
        /// Remove all your rules
        #[arg(long, conflicts_with = "ids")]
        all: bool,
    },
}

/// Changes of the terms for guests (root); they hold until the next change, also after a restart.
#[derive(Debug, Args)]
pub(crate) struct Terms {
    /// Maximum number of guests
    #[arg(long, value_name = "NUMBER")]
    max: Option<u16>,
    /// Maximum memory of all guests together: MiB, or a size like `4G`
    #[arg(long, value_name = "MIB", value_parser = values::mebibytes)]
    memory_mib: Option<u64>,
    /// Accept guests only at these times, e.g. `Mon-Fri 19:00-07:00, Sat, Sun`, or `always`
    #[arg(long, value_name = "TIMES", value_parser = values::week_times)]
    welcome: Option<String>,
    /// Evict guests until keyboard, mouse and console have been idle this long; 0 disables this
    #[arg(long, value_name = "MINUTES", value_parser = values::minutes)]
    idle_min: Option<u64>,
    /// First reset all limits to those in `mosixd.toml`
    #[arg(long)]
    reset: bool,
}

impl Terms {
    pub(crate) fn are_none(&self) -> bool {
        !self.reset && self.terms() == GuestTerms::default()
    }

    fn terms(&self) -> GuestTerms {
        GuestTerms { max: self.max, memory_mib: self.memory_mib, welcome: self.welcome.clone(), idle_min: self.idle_min }
    }

    pub(crate) fn order(&self) -> Request {
        Request::SetGuestTerms { terms: self.terms(), reset: self.reset }
    }
}

/// Gives an order or asks a question whose answer is rules, and shows them.
pub(crate) fn ask(client: &Client, request: &Request, output: Output) -> Result<()> {
    let (rules, guests, closed) = match client.ask(request)? {
        Reply::Rules { rules, guests, closed } => (rules, guests, closed),
        other => bail!("{}", unexpected(&other)),
    };
    let json = Rules { rules: rules.clone(), guests: guests.clone(), closed: closed.clone() };
    output.print(&json, || match request {
        Request::SetRule(_) => list(&rules),
        Request::SetGuestTerms { .. } => terms(&guests, closed.as_deref()),
        _ if rules.is_empty() => format!("there are no rules\n{}", terms(&guests, closed.as_deref())),
        _ => format!("{}{}", list(&rules), terms(&guests, closed.as_deref())),
    })
}

fn list(rules: &[RuleRow]) -> String {
    let mut table = table(&[">ID", "RULE", "NODES", "FOR", ">UID", ">PROCESSES"]);
    for rule in rules {
        let [nodes, who] = [&rule.nodes, &rule.who].map(|names| clean(&names.join(", ")));
        table.add_row([rule.id.to_string(), rule.kind.name().to_owned(), nodes, who, rule.uid.to_string(), rule.processes.to_string()]);
    }
    text_of(&table)
}

fn terms(guests: &GuestTerms, closed: Option<&str>) -> String {
    let any = || "any".to_owned();
    let mut text = format!(
        "guests: {}, memory: {}, welcome: {}",
        guests.max.map_or_else(any, |max| format!("{max} at most")),
        guests.memory_mib.map_or_else(any, |mib| format!("{mib} MiB at most")),
        clean(guests.welcome.as_deref().unwrap_or("always")),
    );
    if let Some(minutes) = guests.idle_min.filter(|minutes| *minutes > 0) {
        text += &format!(", {minutes} min after the last use of keyboard, mouse or console");
    }
    if let Some(why) = closed {
        text += &format!("\nclosed to guests now: {}", clean(why));
    }
    text + "\n"
}

/// Ends rules.
pub(crate) fn remove(client: &Client, command: Command, output: Output) -> Result<()> {
    let Command::Remove { ids, .. } = command;
    match client.ask(&Request::RemoveRules { ids: ids.clone() })? {
        Reply::Done => output.print(&RulesRemoved { removed: ids }, || "removed\n".to_owned()),
        other => bail!("{}", unexpected(&other)),
    }
}

/// Calls processes back; fails if one stays away.
pub(crate) fn bring(client: &Client, output: Output) -> Result<ExitCode> {
    let (pids, failed, rule) = match client.ask_with_progress(&Request::Bring, |stage| output.progress(stage))? {
        Reply::Brought { pids, failed, rule } => (pids, failed, rule),
        other => bail!("{}", unexpected(&other)),
    };
    output.print(&Brought { pids: pids.clone(), failed: failed.clone(), rule }, || {
        let stay: String = failed.iter().map(|(pid, why)| format!("process {pid} stays away: {}\n", clean(why))).collect();
        format!(
            "{} came back; `mosixctl rules remove {rule}` lets processes leave again\n{stay}",
            count(pids.len() as u64, "process", "processes")
        )
    })?;
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_and_terms_are_shown() {
        let rule = RuleRow {
            id: 3,
            kind: RuleKind::Avoid,
            who: vec!["make".into(), "7 (sh)".into()],
            nodes: vec!["ws3".into()],
            uid: 0,
            processes: 12,
        };
        let text = list(&[rule]);
        let row: Vec<&str> = text.lines().nth(1).unwrap().split("  ").map(str::trim).filter(|part| !part.is_empty()).collect();
        assert_eq!(row, ["3", "avoid", "ws3", "make, 7 (sh)", "0", "12"]);
        let guests = GuestTerms { max: Some(5), idle_min: Some(15), ..GuestTerms::default() };
        let text = terms(&guests, Some("somebody is there"));
        assert!(text.starts_with("guests: 5 at most, memory: any, welcome: always, 15 min after"), "{text}");
        assert!(text.ends_with("\nclosed to guests now: somebody is there\n"), "{text}");
    }
}
