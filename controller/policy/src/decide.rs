//! Which process of this node should go where, if any. The rules, in order; the first that finds something wins:
//!
//! 1. *Evict*: the owner wants the node ([`Stance`]): guests leave, wherever there is room, home first if all else is equal.
//! 2. *Usher*: memory is beyond its limit: the smallest process that cures it for some time, else the largest for which there is room, goes to the
//!    least loaded node; of equally loaded ones to that with the least room, which keeps large rooms for large processes. A node that is all but full
//!    may use what others keep in reserve. If all that may leave hold only a small part of what is too much, none does.
//! 3. *Balance*: let `T(p)` be the seconds that `p` needs for a second of work ([`crate::time_per_work`]) here, and at another node with one
//!    process more; times `1 + kappa` away from its home, and longer for each partner that is elsewhere. A node is a
//!    candidate if `T` falls by more than a margin and its memory stays within the limit. On equal nodes of one CPU this
//!    is the rule of the 1996 paper: loads differ by more than one process. A process that has used `a` CPU seconds is
//!    expected to use `a` more, so it gains `a * (T_here - T_there)`; the process with the largest gain minus cost goes, and an expensive
//!    move must gain twice its cost. A crowd is expected to last as long again as it has lasted, so that no large process leaves for a burst of small ones, and none because
//!    somebody wakes for less than a period. By [opportunity cost](crate::Objective) instead, if so chosen.
//! 4. *Rotate* and *swap*, if switched on ([`crate::lag`]).
//!
//! The decision is on possibly old news: the target must still [`crate::admit`] the process.

use crate::eligible::{eligible, movable};
use crate::explain::Outcome;
use mosix_model::{Candidate, Figures, Local, Move, NodeId, Objective, Params, Rule, Stance, Terms, cpu_load};
use rand::Rng;

use crate::explain::{Conclusion, Explanation, MAX_ROWS, Row};
use crate::opportunity::{cheapest, scale};
use crate::rotate;
use crate::view::{Best, Peer, View, nothing_to_gain};
use crate::window::Window;

/// Memory is short because of others if those that may leave have less than this part of what is too much.
const TELLING_PART: f64 = 0.5;
/// Who can use several CPUs leaves only if it then needs so much less time: beside one that fills a node any small job would drive it away.
const WIDE_GAIN: f64 = 0.2;
/// The same for an expensive move that only the speed of a crowded node favours. Measured speeds can err by so much, and the process would then return.
const CROWDING_GAIN: f64 = 0.3;

/// Picks at most one process to move now. `tried` are the nodes that refused since the last trigger.
///
/// Call it on each own tick, when gossip brought news, when a transfer ended and when a local process exited. With
/// an empty window it does nothing. It has no state: the caller asks the target, and reports the move to its
/// [`crate::Ledger`].
pub fn decide(params: &Params, local: &Local, window: &Window, now_s: f64, rng: &mut impl Rng, tried: &[NodeId]) -> Outcome {
    let mut explanation = Explanation::new(now_s, local);
    explanation.tried = tried.len();
    if let Some(peers) = at_first_sight(params, local, window, now_s, tried) {
        explanation.peers = peers;
        for why in local.candidates.iter().filter_map(|c| eligible(params, c).err()) {
            explanation.count_ineligible(why);
        }
        return Outcome { action: None, explanation };
    }
    let view = match ready(params, local, window, now_s, rng, tried) {
        Ok(view) => view,
        Err(why) => {
            explanation.conclusion = why;
            explanation.peers = window.usable(params, now_s).count();
            return Outcome { action: None, explanation };
        }
    };
    explanation.peers = view.peers.len();
    let action = must_leave(params, local, &view, &mut explanation).or_else(|| {
        // Those that may stay need not wait for those that must leave.
        let has_room = explanation.conclusion != Conclusion::NoRoom;
        let action = by_choice(params, local, &view, &mut explanation, rng);
        if action.is_none() && !has_room {
            explanation.conclusion = Conclusion::NoRoom;
        }
        action
    });
    if let Some(action) = &action {
        explanation.rule = action.rule;
    }
    Outcome { action, explanation }
}

/// The number of nodes known, if it is plain that none of the rules finds anything.
fn at_first_sight(params: &Params, local: &Local, window: &Window, now_s: f64, tried: &[NodeId]) -> Option<usize> {
    let only_balance = !params.rotation && params.objective == Objective::Time && local.stance == Stance::Open;
    let must_usher = params.usher && !local.figures.memory_within(params.usher_limit);
    if !only_balance || must_usher || !local.figures.is_sane() || local.outgoing >= params.max_out || tried.len() >= params.max_tries {
        return None;
    }
    nothing_to_gain(params, local, window, now_s, tried).filter(|peers| *peers > 0)
}

fn ready<'a>(
    params: &Params,
    local: &Local,
    window: &'a Window,
    now_s: f64,
    rng: &mut impl Rng,
    tried: &[NodeId],
) -> Result<View<'a>, Conclusion> {
    if !local.figures.is_sane() {
        return Err(Conclusion::NotReady);
    }
    if local.outgoing >= params.max_out {
        return Err(Conclusion::OutgoingFull);
    }
    if tried.len() >= params.max_tries {
        return Err(Conclusion::GivenUp);
    }
    let view = View::new(params, local, window, now_s, tried, rng);
    if view.peers.is_empty() { Err(Conclusion::Alone) } else { Ok(view) }
}

/// Evict and usher: moves that are not for the good of who is moved.
fn must_leave(params: &Params, local: &Local, view: &View<'_>, explanation: &mut Explanation) -> Option<Move> {
    if local.stance != Stance::Open {
        let here = local.figures.node;
        let leaves = |c: &&Candidate| movable(c).is_ok() && (local.stance == Stance::Drain || c.home != here);
        let leaving: Vec<&Candidate> = local.candidates.iter().filter(leaves).collect();
        if !leaving.is_empty() {
            return evict(params, view, &leaving, explanation);
        }
    }
    if !params.usher || local.figures.memory_within(params.usher_limit) {
        return None;
    }
    usher(params, local, view, explanation)
}

fn evict(params: &Params, view: &View<'_>, leaving: &[&Candidate], explanation: &mut Explanation) -> Option<Move> {
    // Those that gain most, or lose least, first.
    let rows =
        leaving.iter().filter_map(|c| view.best(params, c, view.time_here(c)).map(|best| row(c, best.target, best.here, best.there)));
    let Some(row) = rows.max_by(|a, b| a.value_s.total_cmp(&b.value_s).then(b.key.cmp(&a.key))) else {
        explanation.conclusion = Conclusion::NoRoom;
        return None;
    };
    explanation.rows.push(row);
    Some(goes(row, Rule::Evict, Terms::Room, explanation))
}

/// The smallest process that cures the shortage and leaves something to spare, else the largest that fits; to the least loaded node, even if that is busier.
fn usher(params: &Params, local: &Local, view: &View<'_>, explanation: &mut Explanation) -> Option<Move> {
    let figures = &local.figures;
    let wanted = (params.memory_limit - params.usher_spare) * figures.memory_total_bytes as f64;
    let deficit = (figures.memory_used_bytes as f64 - wanted).max(0.0) as u64;
    let limit = params.room_limit(figures);
    // Nodes in the order in which they are taken, with their rooms: the first that has room for a process is its target.
    let mut rooms: Vec<(u64, &Peer<'_>)> = view.peers.iter().filter_map(|p| p.room_within(limit).map(|room| (room, p))).collect();
    rooms.sort_by(|(a_room, a), (b_room, b)| a.load.total_cmp(&b.load).then(a_room.cmp(b_room)));
    let mut order: Vec<&Candidate> = local.candidates.iter().filter(|c| eligible(params, c).is_ok() && c.memory_bytes > 0).collect();
    let surplus = figures.memory_used_bytes as f64 - params.usher_limit * figures.memory_total_bytes as f64;
    if order.iter().fold(0.0, |sum, c| sum + c.memory_bytes as f64) < TELLING_PART * surplus {
        return None;
    }
    let rank = |c: &Candidate| if c.memory_bytes >= deficit { (0, c.memory_bytes) } else { (1, u64::MAX - c.memory_bytes) };
    order.sort_by_key(|c| (rank(c), c.key));
    for candidate in order {
        let target = rooms.iter().find(|(room, peer)| candidate.memory_bytes <= *room && peer.lets_in(candidate));
        if let Some((_, peer)) = target {
            let drag = |node| 1.0 + candidate.drag(node);
            let here = drag(figures.node) * crate::time_per_work(figures, 0.0);
            let row = row(candidate, peer.node(), here, drag(peer.node()) * peer.time_with(candidate));
            explanation.rows.push(row);
            return Some(goes(row, Rule::Usher, Terms::Room, explanation));
        }
    }
    explanation.conclusion = Conclusion::NoRoom;
    None
}

fn by_choice(params: &Params, local: &Local, view: &View<'_>, explanation: &mut Explanation, rng: &mut impl Rng) -> Option<Move> {
    let mut able = Vec::with_capacity(local.candidates.len());
    for candidate in &local.candidates {
        match eligible(params, candidate) {
            Err(why) => explanation.count_ineligible(why),
            Ok(()) => able.push(candidate),
        }
    }
    let (offers, scale) = match params.objective {
        Objective::Time => (as_long_as_the_crowd(params, local, view, faster(params, view, &able)), None),
        Objective::OpportunityCost => {
            let scale = scale(view.peers.iter().map(|p| p.load).chain([cpu_load(&local.figures)]));
            (cheaper(params, local, view, &able, scale), Some(scale))
        }
    };
    if offers.is_empty() && params.rotation && local.incoming == 0 && local.outgoing == 0 {
        // Who needs several CPUs does not change places with one that needs one.
        able.retain(|candidate| candidate.cpus <= 1);
        return rotate::fill(local, view, &able, explanation)
            .or_else(|| rotate::rotate(params, local, view, &able, explanation))
            .or_else(|| rotate::swap(params, local, view, &able, explanation));
    }
    explanation.rows = most_valuable(&offers);
    match choose(params, &offers, rng) {
        Some(offer) => {
            let rule = if offer.for_partner { Rule::Together } else { Rule::Balance };
            let terms = scale.map_or(Terms::Faster, |scale| Terms::Cheaper { cost_here: offer.row.here, scale });
            Some(goes(offer.row, rule, terms, explanation))
        }
        None => {
            let pays_not = Conclusion::DoesNotPay { factor: params.cost_factor };
            explanation.conclusion = if explanation.rows.is_empty() { Conclusion::Rest } else { pays_not };
            None
        }
    }
}

/// The rows of the [`MAX_ROWS`] most valuable offers, in order.
fn most_valuable(offers: &[Offer]) -> Vec<Row> {
    // By numbers that rise as values fall: they compare faster.
    let mut order: Vec<(u64, u64, usize)> = offers.iter().enumerate().map(|(at, o)| (!rank(o.row.value_s), o.row.key, at)).collect();
    if order.len() > MAX_ROWS {
        order.select_nth_unstable(MAX_ROWS);
        order.truncate(MAX_ROWS);
    }
    order.sort_unstable();
    order.into_iter().filter_map(|o| offers.get(o.2).map(|offer| offer.row)).collect()
}

/// A number in the order of [`f64::total_cmp`].
fn rank(value: f64) -> u64 {
    let bits = value.to_bits();
    if value.is_sign_negative() { !bits } else { bits | (1 << 63) }
}

#[derive(Debug, Clone, Copy)]
struct Offer {
    row: Row,
    /// It would go elsewhere, or nowhere, if nobody that it talks to were there.
    for_partner: bool,
}

fn faster(params: &Params, view: &View<'_>, able: &[&Candidate]) -> Vec<Offer> {
    let mut offers = Vec::with_capacity(able.len());
    for candidate in able {
        let here = view.time_here(candidate);
        if view.is_best(params, here) {
            continue;
        }
        if let Some(Best { target, there, for_partner, .. }) = view.best(params, candidate, here)
            && here - there > if candidate.cpus > 1 { WIDE_GAIN * here } else { params.margin }
        {
            offers.push(Offer { row: row(candidate, target, here, there), for_partner });
        }
    }
    offers
}

fn cheaper(params: &Params, local: &Local, view: &View<'_>, able: &[&Candidate], scale: f64) -> Vec<Offer> {
    let offers = able.iter().filter_map(|candidate| {
        let found = cheapest(params, local, view, candidate, scale)?;
        if found.here * (1.0 - params.opportunity_hysteresis) - found.there <= params.margin {
            return None;
        }
        let gain_s = candidate.cpu_age_s.max(0.0) * (1.0 - found.there / found.here);
        let cost_s = candidate.cost_s.max(0.0);
        let (key, target, here, there) = (candidate.key, found.peer.node(), found.here, found.there);
        let row = Row { key, target, here, there, gain_s, cost_s, value_s: gain_s - cost_s };
        Some(Offer { row, for_partner: false })
    });
    offers.collect()
}

fn row(candidate: &Candidate, target: NodeId, here: f64, there: f64) -> Row {
    let gain_s = candidate.cpu_age_s.max(0.0) * (here - there);
    let cost_s = candidate.cost_s.max(0.0);
    Row { key: candidate.key, target, here, there, gain_s, cost_s, value_s: gain_s - cost_s }
}

fn goes(row: Row, rule: Rule, terms: Terms, explanation: &mut Explanation) -> Move {
    explanation.rule = rule;
    explanation.conclusion = Conclusion::Goes { key: row.key, target: row.target, gain_s: row.gain_s };
    Move { key: row.key, target: row.target, predicted_gain_s: row.gain_s, rule, terms }
}

/// What is gained by leaving a crowd ends with it, and it is expected to last as long again as it has. Some of it may be gone at once: then the smaller one counts that
/// has lasted. What comes from a better CPU, or from whom a process talks to, does not end.
fn as_long_as_the_crowd(params: &Params, local: &Local, view: &View<'_>, mut offers: Vec<Offer>) -> Vec<Offer> {
    let Figures { committed, cpus, .. } = local.figures;
    let is_cheap = |row: &Row| row.cost_s <= params.cost_free_s;
    let is_certain = |row: &Row, processes: u16, here: f64| {
        is_cheap(row) || here - row.there > CROWDING_GAIN * here || !view.crowds_a_faster_node(row.target, processes)
    };
    offers.retain(|Offer { row, .. }| is_certain(row, committed, row.here));
    if committed <= cpus {
        return offers;
    }
    let lasted_s = local.crowds_s();
    // The processes of a crowd mostly have equal offers. Without reuse, the time grows with the square of their number.
    let mut last = None;
    offers.retain_mut(|Offer { row, for_partner }| {
        let here_with = |processes: u16| row.here * f64::from(processes) / f64::from(committed);
        let saved_s = |(processes, lasted_s): (u16, &f64)| {
            let here = here_with(processes);
            let counts = here - row.there > params.margin && *lasted_s >= params.period_s && is_certain(row, processes, here);
            if counts { lasted_s * (1.0 - row.there / here) } else { 0.0 }
        };
        let inputs = (row.here, row.there, row.target, is_cheap(row));
        let most_s = match last {
            Some((before, most_s)) if before == inputs => most_s,
            _ => (cpus + 1..=committed).zip(&lasted_s).map(saved_s).fold(0.0, f64::max),
        };
        last = Some((inputs, most_s));
        let lasting = if is_certain(row, cpus, here_with(cpus)) { here_with(cpus) - row.there } else { 0.0 };
        if !*for_partner {
            row.gain_s = row.gain_s.min(most_s).max(row.gain_s * lasting / (row.here - row.there));
        }
        *for_partner || most_s > 0.0 || lasting > params.margin
    });
    offers
}

/// The offer of the highest value that pays off; of equal ones a random one.
fn choose<'a>(params: &Params, offers: &'a [Offer], rng: &mut impl Rng) -> Option<&'a Offer> {
    let pays = |o: &&Offer| o.row.cost_s <= params.cost_free_s || o.row.gain_s > params.cost_factor * o.row.cost_s;
    let most = offers.iter().filter(pays).map(|o| o.row.value_s).max_by(f64::total_cmp)?;
    let mut chosen = None;
    let equals = offers.iter().filter(pays).filter(|o| o.row.value_s >= most - params.margin);
    for (before, offer) in equals.enumerate() {
        if rng.random_range(0..=before) == 0 {
            chosen = Some(offer);
        }
    }
    chosen
}
