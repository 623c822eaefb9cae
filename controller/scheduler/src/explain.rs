//! Why a process runs where it does, and which nodes it cannot run on.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use mosix_api::control::{DecisionRow, Explained};
use mosix_api::events::Reader;
use mosix_api::format::natural;
use mosix_eligibility::eligible::automatic;
use mosix_eligibility::judging::{ignore_tracers_of_moves, leave_out_stubs};
use mosix_eligibility::site;
use mosix_policy::{Balancing, Candidate, Conclusion, Features, Ineligible, NodeId, Outcome, Stance};

use super::balance::{self, moves_with, why_not_candidate};
use super::moves::needs_of;
use super::process_tree::Family;
use super::{Pinned, Scheduler, baselines, constraints, holds, results};

/// Decisions shown for one process.
const MAX_SHOWN: usize = 20;

/// Explains why a process did or did not move, apart from its user's rules. `with_cases` adds the decisions in replayable form.
///
/// # Errors
/// The process is a guest on this node, or it or this daemon cannot be inspected.
pub async fn explain(scheduler: &Scheduler, pid: i32, reader: Reader, with_cases: bool) -> Result<Explained> {
    let away = scheduler.migrator.processes().get(&pid).filter(|process| process.has_left(scheduler.node.id())).cloned();
    let mut unfit =
        unfit(scheduler, if away.is_some() { needs_of(scheduler, pid) } else { baselines::needs_now(scheduler, pid, None).await });
    if away.is_none() && !unfit.is_empty() {
        unfit.extend(baselines::exceptions(scheduler, pid).await);
    }
    let refusal = away.as_ref().and_then(|process| match process.moving {
        true => Some("it is being moved".to_owned()),
        false => site::confinement(&[pid], &scheduler.cgroups),
    });
    let mut explained = match away {
        Some(process) => Explained {
            pid,
            node: scheduler.node.name_of(process.node),
            command: process.comm,
            not_rebuilt: process.not_rebuilt,
            movable: refusal.is_none(),
            refusals: refusal.into_iter().collect(),
            not_automatic: Vec::new(),
            // A process that has returned runs as a guest of its own home.
            balancing: if process.node == scheduler.node.id() {
                balancing(scheduler, process.group, true)
            } else {
                Some(format!("{} decides while the process runs there", scheduler.node.name_of(process.node)))
            },
            rules: Vec::new(),
            unfit: Vec::new(),
            memory: None,
            decisions: Vec::new(),
            cases: Vec::new(),
        },
        None => explain_native(scheduler, pid).await?,
    };
    let decisions = scheduler.log.decisions.borrow();
    let top = moves_with(scheduler, pid);
    if top != pid {
        explained.not_automatic.push(format!("it moves together with process {top}"));
    }
    // Decisions about this node as a whole do not concern a process that is away.
    let is_here = explained.node == scheduler.node.identity.name();
    let mine = decisions.iter().filter(|decision| decision.key.map_or(is_here, |key| [pid as u64, top as u64].contains(&key)));
    // Another user's process may have had this PID.
    let mut rows: Vec<DecisionRow> = mine
        .filter(|decision| reader.may_see_decision(&decision.rule, decision.uid))
        .map(|decision| DecisionRow {
            ago_s: decision.at.elapsed().as_secs_f64(),
            rule: decision.rule.clone(),
            text: decision.text.clone(),
        })
        .collect();
    if !is_here {
        let progress = scheduler.results.borrow().in_words(pid, &explained.node);
        let texts = progress.into_iter().chain(explained.balancing.clone());
        rows.extend(texts.map(|text| DecisionRow { ago_s: 0.0, rule: "away".to_owned(), text }));
    } else {
        explained.not_automatic.extend(results::stays(scheduler, pid));
    }
    explained.unfit = unfit;
    explained.decisions = rows.into_iter().rev().take(MAX_SHOWN).rev().collect();
    if with_cases {
        explained.cases = scheduler.log.replay.borrow().about(pid as u64);
    }
    Ok(explained)
}

/// What balancing would do with a candidate on this node. `None` if it does not consider the process.
fn balancing(scheduler: &Scheduler, key: u64, is_automatic: bool) -> Option<String> {
    // Draining overrides both the switch and the rules for automatic moves.
    let is_drained = scheduler.constraints.stance.get() == Stance::Drain;
    if scheduler.balance.get() == Balancing::Off && !is_drained {
        return Some("off on this node; root can run `mosixctl balance on`".to_owned());
    }
    let (candidate, outcome) = (is_automatic || is_drained).then(|| balance::preview(scheduler, key))??;
    Some(verdict(scheduler, &candidate, &outcome))
}

/// A decision about a single candidate, in one short line.
fn verdict(scheduler: &Scheduler, candidate: &Candidate, Outcome { action, explanation }: &Outcome) -> String {
    if let Some(action) = action {
        let why = constraints::reason(scheduler, candidate, action).unwrap_or_else(|| balance::reason(action));
        let verb = if balance::observes(scheduler) { "only observes, but would" } else { "may" };
        return format!("{verb} move it to {}: {why}", scheduler.node.name_of(action.target));
    }
    let why = match (explanation.left_out.first(), explanation.conclusion, explanation.rows.first()) {
        _ if candidate.in_flight => return "waits, because it is being moved".to_owned(),
        _ if candidate.affinity.stays => "a `stay` rule applies".to_owned(),
        (Some((Ineligible::Pinned, _)), ..) if let Some(why) = holds::of_key(scheduler, candidate.key) => why.to_owned(),
        (Some((why, _)), ..) => why.to_string(),
        (_, Conclusion::DoesNotPay { factor }, Some(row)) => {
            format!(
                "a move to {} would gain {:.1} s, less than {factor} times its cost of {:.1} s",
                scheduler.node.name_of(row.target),
                row.gain_s,
                row.cost_s
            )
        }
        (_, Conclusion::Alone, _) if let Some(avoided) = scheduler.avoided_nodes() => avoided,
        (_, Conclusion::Rest, _) if i32::try_from(candidate.key).is_ok_and(|pid| results::stays(scheduler, pid).is_some()) => {
            "the reason above still holds".to_owned()
        }
        (_, Conclusion::Rest, _) if let Some(avoided) = scheduler.avoided_nodes() => {
            format!("{avoided}; no other move would make it finish sooner")
        }
        (_, Conclusion::Rest, _) if let Some(node) = candidate.unfit.first() => {
            format!(
                "it cannot run on {} (`mosixctl events --pid`); no other move would make it finish sooner",
                scheduler.node.name_of(*node)
            )
        }
        (_, Conclusion::Rest, _) if let Some(node) = crate::yielding::avoided(scheduler).first() => {
            format!("no move would make it finish sooner; on {}, guests yield to that node's own processes", scheduler.node.name_of(*node))
        }
        (_, Conclusion::Rest, _) => "no move would make it finish sooner".to_owned(),
        _ => explanation.outcome(&|id| scheduler.node.name_of(id)),
    };
    format!("leaves it here: {why}")
}

/// Nodes on which a process with these needs cannot run, with the CPU features that they lack.
fn unfit(scheduler: &Scheduler, needs: Features) -> Vec<String> {
    let own = std::iter::once((scheduler.node.id(), scheduler.features.adapting()));
    by_missing_features(scheduler, known_cpus(scheduler).into_iter().chain(own).map(|(id, features)| (id, features, needs)))
}

/// CPU incompatibilities with all known nodes, or with `only`. Returns the nodes that cannot run processes started here, and the nodes whose processes cannot
/// run here, each with the missing features.
pub fn unlike_cpus(scheduler: &Scheduler, only: Option<&str>) -> (Vec<String>, Vec<String>) {
    let mut others = known_cpus(scheduler);
    others.retain(|(id, _)| only.is_none_or(|name| scheduler.node.name_of(*id) == name));
    let there = by_missing_features(scheduler, others.iter().map(|(id, features)| (*id, *features, scheduler.features)));
    (there, by_missing_features(scheduler, others.iter().map(|(id, features)| (*id, scheduler.features.adapting(), *features))))
}

/// In how many directions between the known nodes a program can move: without a baseline, with the common one, and at most.
pub fn directions(scheduler: &Scheduler) -> [usize; 3] {
    let mut all = known_cpus(scheduler);
    all.push((scheduler.node.id(), scheduler.features.adapting()));
    let pairs = || all.iter().flat_map(|from| all.iter().filter(move |to| to.0 != from.0).map(move |to| (from.1, to.1)));
    let within = |baseline| pairs().filter(|(from, to)| to.covers(from.within(baseline))).count();
    [within(Features::of_bits(u64::MAX)), within(baselines::common(scheduler)), pairs().count()]
}

fn known_cpus(scheduler: &Scheduler) -> Vec<(NodeId, Features)> {
    scheduler.peers.window.borrow().entries().map(|heard| (heard.record.node, heard.record.features)).collect()
}

/// Takes `(node, available features, needed features)`, and lists the nodes for which features are missing, grouped by those features.
fn by_missing_features(scheduler: &Scheduler, all: impl Iterator<Item = (NodeId, Features, Features)>) -> Vec<String> {
    let mut by_missing_features: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (id, has, needs) in all.filter(|(_, has, needs)| !has.covers(*needs)) {
        by_missing_features.entry(has.lacks(needs).to_string()).or_default().push(scheduler.node.name_of(id));
    }
    let in_words = |(lack, mut names): (String, Vec<String>)| {
        names.sort_by(|a, b| natural(a).cmp(&natural(b)));
        format!("{}: no {lack}", names.join(", "))
    };
    by_missing_features.into_iter().map(in_words).collect()
}

/// If a process belongs to a guest: the name of its home, and its pid there.
fn home_of(scheduler: &Scheduler, pid: i32) -> Option<(String, u32)> {
    let sample = scheduler.measured.sample.borrow();
    let process = sample.processes.iter().find(|process| process.pid as i32 == pid)?;
    let agent = Family::new(&sample.processes).agent(process)?;
    let guests = scheduler.migrator.guests();
    let has_same_agent = |first: i32| sample.processes.iter().any(|other| other.pid as i32 == first && other.ppid == agent);
    let guest = guests.values().find(|guest| guest.outer_pid.is_some_and(has_same_agent))?;
    Some((guest.home.clone(), process.inner_pid))
}

async fn explain_native(scheduler: &Scheduler, pid: i32) -> Result<Explained> {
    if let Some((home, number)) = home_of(scheduler, pid) {
        bail!("process {pid} is a guest: ask {home}, its home, where it is process {number}");
    }
    use mosix_attributes::amx;
    use mosix_eligibility::eligible::{Verdict, judge};
    use mosix_eligibility::facts;
    use mosix_eligibility::hazards::{hazards, missing_patch};
    let (stubs, wants_patches) = (scheduler.stubs(), scheduler.node.config.moving.cpu_clocks);
    let cgroups = scheduler.cgroups.clone();
    // On a blocking thread, because the kernel may stall the inspection for seconds.
    let inspection = tokio::task::spawn_blocking(move || -> Result<_> {
        if let Err(refusal @ facts::FactsError::TooMany { .. }) = facts::check_size(pid) {
            return Ok((facts::alone(pid)?, vec![refusal.to_string()], Vec::new()));
        }
        let mut group = facts::collect_group(pid).with_context(|| format!("cannot inspect process {pid}"))?;
        leave_out_stubs(&mut group, &stubs);
        ignore_tracers_of_moves(&mut group);
        // The pager removes the twin of a borrowing process before a move.
        let is_twin = |pid| mosix_sys::procfs::text(pid, "comm").is_ok_and(|comm| comm.trim_end() == "mosix-twin");
        group.members_mut().for_each(|member| member.shared_with.retain(|other| !is_twin(other.pid)));
        group.ask();
        let own = facts::Own::for_process(pid).context("cannot inspect the daemon's own process")?;
        if let Some(why) = mosix_eligibility::judging::admit_for_move(&mut group, &own) {
            return Ok((group.root, vec![why], Vec::new()));
        }
        let (refusals, hazards): (Vec<String>, _) = match judge(&group, &own) {
            Verdict::Movable(plan) => {
                let amx = amx::reason_to_stay(plan.members().map(|member| member.pid));
                let seccomp = group.members().find_map(mosix_eligibility::judging::seccomp_conflict);
                let site = site::reason_to_stay(&plan, &cgroups).or_else(|| mosix_eligibility::judging::too_many_mounts(&plan));
                (
                    amx.into_iter().chain(seccomp).chain(site).collect(),
                    hazards(&plan)
                        .into_iter()
                        .chain(missing_patch(&plan, wants_patches))
                        .chain(crate::habits::imminent_recall(&plan))
                        .collect(),
                )
            }
            Verdict::Stays(refusals) => (refusals.iter().map(ToString::to_string).collect(), Vec::new()),
        };
        Ok((group.root, refusals, hazards))
    });
    let (facts, refusals, hazards) = inspection.await??;
    let mut not_automatic = automatic(&facts, &scheduler.rules_for(pid), scheduler.free_cpus());
    let is_safe = hazards.is_empty() && !mosix_eligibility::hazards::is_filtered(&facts);
    not_automatic.extend(hazards);
    let as_parent = |why| {
        if [holds::IS_PARENT, holds::IS_IDLE].contains(&why) && holds::runs_short_commands(pid) { holds::RUNS_SHORT_COMMANDS } else { why }
    };
    not_automatic.extend(why_not_candidate(scheduler, pid).map(as_parent).map(str::to_owned));
    let applies = |pin: &&Pinned| pin.until > Instant::now() && pin.program.is_none_or(|program| *program == *facts.comm);
    // A further attempt changes nothing while another reason lasts.
    if let Some(pin) = scheduler.backoff.pinned.borrow().get(&(pid as u64)).filter(applies).filter(|_| refusals.is_empty() && is_safe) {
        let wait_s = pin.until.saturating_duration_since(Instant::now()).as_secs_f64();
        not_automatic.push(format!("it could not be moved (attempt {}); the next attempt is in {wait_s:.0} s", pin.failures));
    }
    let balancing = if scheduler.jobs.borrow().holds(pid) {
        not_automatic.clear();
        Some("it is part of a burst, and sleeps until it is placed or a CPU is free here".to_owned())
    } else {
        (refusals.is_empty() && is_safe).then(|| balancing(scheduler, pid as u64, not_automatic.is_empty())).flatten()
    };
    Ok(Explained {
        not_rebuilt: None,
        pid,
        balancing,
        command: facts.comm.clone(),
        node: scheduler.node.identity.name().to_owned(),
        movable: refusals.is_empty(),
        refusals,
        not_automatic,
        rules: Vec::new(),
        unfit: Vec::new(),
        memory: None,
        decisions: Vec::new(),
        cases: Vec::new(),
    })
}
