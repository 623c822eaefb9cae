//! Gives [fair share](mosix_policy::share) its inputs, and keeps processes from the nodes that roles forbid.

use std::collections::{BTreeMap, BTreeSet};

use mosix_policy::share::{Rivals, Tenants};
use mosix_policy::{Affinity, Candidate, Figures, Local, Move, NodeId, Standing, Window};
use mosix_sys::procfs;
use mosix_wire::cluster::Members;

use crate::Scheduler;
use crate::measure::wants_a_cpu;

/// Updates this node's row from the last sample. Only users whose processes balancing may move take part.
pub(crate) fn count(scheduler: &Scheduler) {
    let (sample, min_uid) = (scheduler.sample(), scheduler.node.config.automatic.min_uid);
    let (leaving, now_s) = (scheduler.leaving.borrow(), scheduler.node.now_s());
    let guests = scheduler.migrator.guests();
    let leaving_guests: BTreeSet<i32> = leaving.keys().filter_map(|group| guests.get(group)?.outer_pid).collect();
    let (mut demands, mut owners) = (BTreeMap::<u32, f64>::new(), BTreeSet::new());
    for process in sample.processes.iter().filter(|process| process.uid >= min_uid && wants_a_cpu(process)) {
        owners.extend((!process.nested).then_some(process.uid));
        if !leaving.contains_key(&process.pid.into()) && !leaving_guests.contains(&process.pid.cast_signed()) {
            *demands.entry(process.uid).or_default() += process.demand.round();
        }
    }
    owners.extend(scheduler.migrator.processes().values().map(|process| process.uid).filter(|uid| *uid >= min_uid));
    let users = demands.into_iter().map(|(uid, demand)| (uid, demand as u16)).collect();
    let (mut census, members) = (scheduler.peers.census.borrow_mut(), scheduler.node.identity.members());
    let tenants = Tenants::new(&scheduler.figures(), &users, &owners);
    census.set_own(&scheduler.params, scheduler.serials.borrow().incarnation, tenants, now_s);
    let is_gone =
        |node: NodeId| node != scheduler.node.id() && (members.by_id(node.0).is_none() || scheduler.standing(node) == Standing::Dead);
    census.expire(&scheduler.params, is_gone, now_s);
}

/// The user of each candidate, by key.
fn users_of(scheduler: &Scheduler, candidates: &[Candidate]) -> BTreeMap<u64, u32> {
    let uids: BTreeMap<u64, u32> = scheduler.sample().processes.iter().map(|process| (process.pid.into(), process.uid)).collect();
    let guests = scheduler.migrator.guests();
    let pid = |key: u64| guests.get(&key).and_then(|guest| guest.outer_pid).map_or(key, |pid| pid.unsigned_abs().into());
    candidates.iter().filter_map(|candidate| Some((candidate.key, *uids.get(&pid(candidate.key))?))).collect()
}

/// `None` unless users compete.
fn with_rivals<T>(scheduler: &Scheduler, users: impl FnOnce() -> BTreeMap<u64, u32>, work: impl FnOnce(Rivals<'_>) -> T) -> Option<T> {
    let (census, min_uid) = (scheduler.peers.census.borrow(), scheduler.node.config.automatic.min_uid);
    let mut users = census.has_rivals().then(users)?;
    users.retain(|_, uid| *uid >= min_uid);
    Some(work(Rivals::new(&census, &scheduler.node.identity.members().weights(), &users)))
}

/// Rules out the moves for speed that would change the users' shares. Returns `local` as it was before, if users compete.
pub(crate) fn restrict(scheduler: &Scheduler, local: &mut Local, window: &Window) -> Option<Local> {
    let before = scheduler.peers.census.borrow().has_rivals().then(|| local.clone())?;
    let restrict = |rivals: Rivals<'_>| rivals.restrict(&scheduler.params, local, window, scheduler.node.now_s());
    with_rivals(scheduler, || users_of(scheduler, &before.candidates), restrict).map(|()| before)
}

pub(crate) fn decide(scheduler: &Scheduler, local: &Local, window: &Window, tried: &[NodeId]) -> Option<Move> {
    let (now_s, rng) = (scheduler.node.now_s(), &scheduler.node.rng);
    let decide = |rivals: Rivals<'_>| rivals.decide(&scheduler.params, local, window, now_s, &mut *rng.borrow_mut(), tried);
    with_rivals(scheduler, || users_of(scheduler, &local.candidates), decide)?
}

/// Whether a process that is slow on `there` must stay, because it would take from other users at home.
pub(crate) fn forbids_return(scheduler: &Scheduler, uid: u32, there: &Figures) -> bool {
    let forbids = |rivals: Rivals<'_>| rivals.forbids(uid, there, &scheduler.figures());
    uid >= scheduler.node.config.automatic.min_uid && with_rivals(scheduler, BTreeMap::new, forbids).unwrap_or(false)
}

fn forbidden(members: &Members, home: &str, uid: u32) -> Vec<NodeId> {
    members.iter().filter(|member| members.permit(home, &member.name, uid).is_err()).map(|member| NodeId(member.id)).collect()
}

/// Marks the nodes as unfit on which roles do not let a candidate run.
pub(crate) fn apply_roles(scheduler: &Scheduler, candidates: &mut [Candidate]) {
    let members = scheduler.node.identity.members();
    if !members.has_roles() {
        return;
    }
    let (users, mut known) = (users_of(scheduler, candidates), BTreeMap::new());
    for candidate in candidates {
        let Some(&uid) = users.get(&candidate.key) else { continue };
        let find = || forbidden(&members, &scheduler.node.name_of(candidate.home), uid);
        candidate.unfit.extend_from_slice(known.entry((candidate.home, uid)).or_insert_with(find));
    }
}

/// The same for a program that has just been started here.
pub(crate) fn with_roles(scheduler: &Scheduler, pid: i32, mut affinity: Affinity) -> Affinity {
    let members = scheduler.node.identity.members();
    let uid = || procfs::number(&procfs::leader_text(pid, "status").ok()?, "Uid");
    if let Some(uid) = members.has_roles().then(uid).flatten() {
        affinity.avoid.extend(forbidden(&members, scheduler.node.identity.name(), uid));
    }
    affinity
}
