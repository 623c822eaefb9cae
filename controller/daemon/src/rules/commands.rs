//! What `mosixctl` wants of rules and of the terms for guests, and how both are shown.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_api::control::Reply;
use mosix_api::rules::{GuestTerms, RuleKind, RuleOrder, RuleRow};
use mosix_api::stored::node::{Rule, Who};
use mosix_policy::Hours;
use mosix_protocol::local::Cause;
use mosix_scheduler::moves::{self, migrate};
use mosix_scheduler::{Migrator as _, Recorder as _, process};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::Rules;
use super::affinities::take_sample;
use super::owner::limits;

/// Maximum number of one user's rules: a sample is compared with each.
const MAX_OF_USER: usize = 100;
/// Names in one rule.
const MAX_NAMES: usize = 64;
const MAX_NAME_BYTES: usize = 64;
/// A process that is called back may be moving just then, or its home busy with others.
const MOST_TRIES: u32 = 50;
const PAUSE: Duration = Duration::from_millis(200);

/// All rules, and the terms for guests.
pub(crate) fn list(rules: &Rules) -> Result<Reply> {
    if let Some(why) = &rules.damage {
        bail!("{why}");
    }
    let rows = rules.kept.borrow().rules.iter().map(|rule| row(rules, rule)).collect();
    Ok(Reply::Rules { rules: rows, guests: terms(rules), closed: rules.scheduler.why_closed() })
}

fn row(rules: &Rules, rule: &Rule) -> RuleRow {
    let processes = u32::try_from(rules.members.borrow().count(rule.id)).unwrap_or(u32::MAX);
    RuleRow { id: rule.id, kind: rule.kind, who: who(rule), nodes: rule.nodes.clone(), uid: rule.uid, processes }
}

fn who(rule: &Rule) -> Vec<String> {
    let name = |who: &Who| match who {
        Who::Program(name) => name.clone(),
        Who::Process(process) => format!("{} ({})", process.pid, process.name),
    };
    rule.who.iter().map(name).collect()
}

fn terms(rules: &Rules) -> GuestTerms {
    let (kept, config) = (rules.kept.borrow(), &rules.node.config.guests);
    GuestTerms {
        max: kept.guests.max.or(config.max),
        memory_mib: kept.guests.memory_mib.or(config.memory_mib),
        welcome: Some(kept.guests.welcome.clone().unwrap_or_else(|| config.welcome.to_string())),
        idle_min: Some(kept.guests.idle_min.unwrap_or(config.idle_min)),
    }
}

/// Rules that hold for a process of this home, like `avoid ws3`.
pub(crate) fn short(rules: &Rules, pid: i32) -> Vec<String> {
    rules_of(rules, pid).iter().map(|rule| format!("{} {}", rule.kind.name(), rule.nodes.join(" ")).trim_end().to_owned()).collect()
}

/// The same with who made them, and for whom.
pub(crate) fn in_words(rules: &Rules, pid: i32) -> Vec<String> {
    let words = |rule: &Rule| {
        let Rule { id, kind, uid, nodes, .. } = rule;
        let of = if *uid == 0 { "root".to_owned() } else { format!("user {uid}") };
        let nodes: String = nodes.iter().map(|name| format!(" {name}")).collect();
        format!("{}{nodes}, for {}: rule {id} of {of}", kind.name(), who(rule).join(", "))
    };
    rules_of(rules, pid).iter().map(words).collect()
}

fn rules_of(rules: &Rules, pid: i32) -> Vec<Rule> {
    let (kept, members) = (rules.kept.borrow(), rules.members.borrow());
    let ids = members.of(pid.unsigned_abs());
    kept.rules.iter().filter(|rule| ids.contains(&rule.id)).cloned().collect()
}

/// Makes a rule; the answer shows it.
pub(crate) async fn set(rules: &Rc<Rules>, uid: u32, order: RuleOrder) -> Result<Reply> {
    let id = add(rules, uid, order)?;
    save(rules, "the rule applies").await?;
    let rows = rules.kept.borrow().rules.iter().filter(|rule| rule.id == id).map(|rule| row(rules, rule)).collect();
    Ok(Reply::Rules { rules: rows, guests: terms(rules), closed: None })
}

async fn save(rules: &Rules, what_holds: &str) -> Result<()> {
    rules.save().await.with_context(|| format!("{what_holds} only until mosixd is restarted"))
}

fn add(rules: &Rc<Rules>, uid: u32, order: RuleOrder) -> Result<u64> {
    if let Some(why) = &rules.damage {
        bail!("{why}");
    }
    let RuleOrder { kind, who, nodes } = order;
    let takes_nodes = matches!(kind, RuleKind::Prefer | RuleKind::Avoid);
    if who.is_empty() || who.len() > MAX_NAMES || nodes.len() > MAX_NAMES || nodes.is_empty() == takes_nodes {
        bail!("`{}` needs 1 to {MAX_NAMES} processes or programs{}", kind.name(), if takes_nodes { ", and as many nodes" } else { "" });
    }
    let who: Vec<Who> = who.iter().map(|name| named(rules, uid, name)).collect::<Result<_>>()?;
    let nodes: Vec<String> = nodes.iter().map(|name| member(rules, name)).collect::<Result<_>>()?;
    if kind == RuleKind::Avoid && rules.node.identity.members().iter().all(|member| nodes.contains(&member.name)) {
        bail!("cannot avoid every node");
    }
    let id = {
        let mut kept = rules.kept.borrow_mut();
        let is_same = |rule: &Rule| rule.uid == uid && rule.kind == kind && rule.who == who;
        if let Some(old) = kept.rules.iter_mut().find(|rule| is_same(rule)) {
            old.nodes = nodes;
            old.id
        } else {
            let own = kept.rules.iter().filter(|rule| rule.uid == uid).count();
            if own >= MAX_OF_USER {
                bail!("too many rules ({own} of yours): remove some (`mosixctl rules`)");
            }
            kept.last_id += 1;
            let id = kept.last_id;
            kept.rules.push(Rule { id, kind, uid, who, nodes });
            id
        }
    };
    take_sample(rules);
    rules.scheduler.wake();
    Ok(id)
}

/// A pid, or a program's name.
fn named(rules: &Rules, uid: u32, name: &str) -> Result<Who> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES {
        bail!("{name:?} is not a valid program name");
    }
    let Ok(pid) = name.parse::<i32>() else { return Ok(Who::Program(name.to_owned())) };
    let process = process::with_pid(pid).with_context(|| format!("there is no process {pid} here"))?;
    if rules.scheduler.sample().processes.iter().any(|process| process.pid as i32 == pid && process.nested) {
        bail!("process {pid} is a guest or in a container: create the rule on its home node");
    }
    match rules.shims.owner(pid) {
        Some(owner) if uid == 0 || uid == owner => Ok(Who::Process(process)),
        Some(owner) => bail!("process {pid} belongs to user {owner}: only that user and root may create rules for it"),
        None => bail!("there is no process {pid} here"),
    }
}

fn member(rules: &Rules, name: &str) -> Result<String> {
    let name = if name == "home" { rules.node.identity.name() } else { name };
    rules.node.id_of(name).with_context(|| format!("there is no node {name}: `mosixctl status` lists them"))?;
    Ok(name.to_owned())
}

/// Ends rules; without numbers all of the user's own.
pub(crate) async fn remove(rules: &Rc<Rules>, uid: u32, ids: &[u64]) -> Result<Reply> {
    if let Some(why) = &rules.damage {
        bail!("{why}");
    }
    {
        let mut kept = rules.kept.borrow_mut();
        for id in ids {
            match kept.rules.iter().find(|rule| rule.id == *id) {
                None => bail!("there is no rule {id}: `mosixctl rules` lists them"),
                Some(rule) if uid != 0 && rule.uid != uid => {
                    bail!("rule {id} belongs to user {}: only that user and root may remove it", rule.uid)
                }
                Some(_) => {}
            }
        }
        kept.rules.retain(|rule| if ids.is_empty() { rule.uid != uid } else { !ids.contains(&rule.id) });
    }
    take_sample(rules);
    rules.scheduler.wake();
    save(rules, "the rules are removed").await?;
    Ok(Reply::Done)
}

/// Changes the terms for guests.
pub(crate) async fn set_terms(rules: &Rules, uid: u32, terms: GuestTerms, reset: bool) -> Result<Reply> {
    if uid != 0 {
        bail!("only root may change the limits for guests");
    }
    if let Some(Err(why)) = terms.welcome.as_ref().map(|text| text.parse::<Hours>()) {
        bail!("{why}");
    }
    {
        let mut kept = rules.kept.borrow_mut();
        let old = if reset { GuestTerms::default() } else { std::mem::take(&mut kept.guests) };
        kept.guests = GuestTerms {
            max: terms.max.or(old.max),
            memory_mib: terms.memory_mib.or(old.memory_mib),
            welcome: terms.welcome.or(old.welcome),
            idle_min: terms.idle_min.or(old.idle_min),
        };
        rules.scheduler.set_guest_limits(limits(&kept, &rules.node.config));
    }
    rules.terms.notify_one();
    // The task that applies the terms must run before the answer says whether the node is closed.
    tokio::task::yield_now().await;
    save(rules, "these limits apply").await?;
    list(rules)
}

/// Calls the user's processes back, and keeps them here by a rule.
pub(crate) async fn bring(rules: &Rc<Rules>, uid: u32, progress: mpsc::UnboundedSender<String>) -> Result<Reply> {
    let stay = RuleOrder { kind: RuleKind::Stay, who: vec!["*".to_owned()], nodes: Vec::new() };
    let rule = add(rules, uid, stay)?;
    save(rules, "the rule that keeps the processes here applies").await?;
    let away: Vec<i32> = {
        let processes = rules.shims.processes();
        let is_away = |pid: i32| {
            processes.get(&pid).is_some_and(|process| {
                process.root == pid && (process.node != rules.node.id() || process.moving) && (uid == 0 || uid == process.uid)
            })
        };
        processes.keys().copied().filter(|pid| is_away(*pid)).collect()
    };
    let (waiting, mut calls) = (Rc::new(RefCell::new(away)), JoinSet::new());
    // This node takes no more at a time.
    for _ in 0..rules.scheduler.params.max_in {
        let (rules, waiting, progress) = (rules.clone(), waiting.clone(), progress.clone());
        calls.spawn_local(async move {
            let mut results = Vec::new();
            while let Some(pid) = { waiting.borrow_mut().pop() } {
                let result = call_back(&rules, pid).await;
                // Whoever asked may have gone.
                let _ = progress.send(if result.is_ok() { format!("process {pid} is back") } else { format!("process {pid} stays away") });
                results.push((pid, result));
            }
            results
        });
    }
    let (mut pids, mut failed) = (Vec::new(), Vec::new());
    while let Some(results) = calls.join_next().await {
        for (pid, result) in results? {
            match result {
                Ok(()) => pids.push(pid),
                Err(why) => failed.push((pid, why)),
            }
        }
    }
    pids.sort_unstable();
    failed.sort_unstable();
    Ok(Reply::Brought { pids, failed, rule })
}

/// One that ends meanwhile needs no call.
async fn call_back(rules: &Rules, pid: i32) -> Result<(), String> {
    let is_here = || rules.shims.processes().get(&pid).is_none_or(|process| process.node == rules.node.id());
    // A move under way would take it away again, or leave it where the rule keeps it.
    while rules.shims.processes().get(&pid).is_some_and(|process| process.moving) {
        tokio::time::sleep(PAUSE).await;
    }
    let mut tries = 0;
    while !is_here() {
        let request = moves::request(&rules.scheduler, pid);
        rules.recorder.because(request.id, "its user called it back".to_owned());
        tries += 1;
        match migrate(&rules.scheduler, pid, rules.node.id(), request, None).await {
            Ok(_) => return Ok(()),
            Err(error) if error.cause == Cause::Gone => return Ok(()),
            Err(error) if tries < MOST_TRIES && (error.cause == Cause::Refused || error.is_transient) => {
                tokio::time::sleep(PAUSE).await;
            }
            Err(error) => return Err(error.why),
        }
    }
    Ok(())
}
