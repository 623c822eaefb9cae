//! The window, made ready for one decision: nodes ranked once, for all processes of this node.
//!
//! Without paging (a target's memory limit is below its total) the time of a process at a node is its own drag times a figure
//! of the node. So all processes see the nodes in the same order, and the first that has room is the best; only its
//! home and the nodes of its partners must be looked at one by one.

use mosix_model::{Candidate, Figures, Local, NodeId, Params, Record, Stance, cpu_load, time_per_work};
use rand::Rng;

use crate::places::Places;
use crate::window::{Window, shuffle};

/// Speeds that differ by less are equal.
const SAME_SPEED: f64 = 1e-3;

/// A node that might take a process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer<'a> {
    pub(crate) record: &'a Record,
    /// Seconds per second of work with one process more.
    pub(crate) time: f64,
    /// See [`cpu_load`].
    pub(crate) load: f64,
    /// Memory that it may still take; `None` if it has too much in use already.
    room_bytes: Option<u64>,
}

impl<'a> Peer<'a> {
    fn new(params: &Params, record: &'a Record, time: f64) -> Self {
        Self { record, time, load: cpu_load(&record.figures()), room_bytes: room_bytes(record, params.memory_limit) }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.record.node
    }

    pub(crate) fn figures(&self) -> Figures {
        self.record.figures()
    }

    /// Seconds per second of work with this one added.
    pub(crate) fn time_with(&self, candidate: &Candidate) -> f64 {
        if candidate.cpus <= 1 { self.time } else { time_per_work(&self.figures().with_more(candidate.cpus, 0), 0.0) }
    }

    pub(crate) fn lag_mean_s(&self) -> f64 {
        f64::from(self.record.lag_mean_s)
    }

    pub(crate) fn lag_min_s(&self) -> f64 {
        f64::from(self.record.lag_min_s)
    }

    /// Memory that is left below `limit`, a share of the total.
    pub(crate) fn room_within(&self, limit: f64) -> Option<u64> {
        room_bytes(self.record, limit)
    }

    /// Whether it could take that process at all.
    pub(crate) fn takes(&self, candidate: &Candidate) -> bool {
        self.room_bytes.is_some_and(|room| candidate.memory_bytes <= room) && self.lets_in(candidate)
    }

    /// Whether it could, if there is room.
    pub(crate) fn lets_in(&self, candidate: &Candidate) -> bool {
        let open = !self.record.closed || candidate.home == self.record.node;
        let node = self.record.node;
        open && self.record.features.covers(candidate.needs) && !candidate.unfit.contains(&node) && candidate.affinity.allows(node)
    }
}

fn room_bytes(record: &Record, limit: f64) -> Option<u64> {
    let limit_bytes = (limit * record.memory_total_bytes as f64) as u64;
    limit_bytes.checked_sub(record.memory_total_bytes.saturating_sub(record.memory_free_bytes))
}

/// A process's best node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Best {
    pub(crate) target: NodeId,
    /// Seconds per second of work here and there.
    pub(crate) here: f64,
    pub(crate) there: f64,
    /// It would not be the best without a partner there.
    pub(crate) for_partner: bool,
}

/// So many of the best nodes are put in order; nearly always the first of them has room.
const HEAD: usize = 8;

/// All nodes that may be targets.
#[derive(Debug)]
pub(crate) struct View<'a> {
    /// The best first, equally good ones in random order; after [`HEAD`] of them the rest in no order.
    pub(crate) peers: Vec<Peer<'a>>,
    /// Where each node is in `peers`; empty if no process cares for a particular one.
    places: Places,
    /// `time_per_work` here, without drag.
    here: f64,
    own_load: f64,
    own: Figures,
    /// Whether CPUs here must not fall idle.
    keeps: bool,
}

impl<'a> View<'a> {
    pub(crate) fn new(params: &Params, local: &Local, window: &'a Window, now_s: f64, tried: &[NodeId], rng: &mut impl Rng) -> Self {
        let dice: u64 = rng.random();
        let known = window.usable_with_times(params, now_s).filter(|(h, _)| !tried.contains(&h.record.node));
        let mut order: Vec<(f64, u64, &Record)> = Vec::with_capacity(window.len());
        order.extend(known.map(|(h, time)| (time, shuffle(dice, h.record.node.0 as usize), &h.record)));
        let by_time = |a: &(f64, u64, &Record), b: &(f64, u64, &Record)| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1));
        if order.len() > HEAD {
            order.select_nth_unstable_by(HEAD, by_time);
        }
        let head = order.len().min(HEAD);
        order[..head].sort_unstable_by(by_time);
        let mut peers: Vec<Peer<'_>> = order.into_iter().map(|(time, _, record)| Peer::new(params, record, time)).collect();
        shuffle_ties(&mut peers[..head], params.margin, rng);
        let own = local.figures.node;
        let cares = |c: &Candidate| needs_home(c, own) || !c.partners.is_empty() || !c.affinity.prefer.is_empty();
        let places = if local.candidates.iter().any(cares) { Places::new(peers.iter().map(Peer::node)) } else { Places::default() };
        let (here, own_load) = (time_per_work(&local.figures, 0.0), cpu_load(&local.figures));
        let keeps = local.stance == Stance::Open && would_idle(params, &local.figures);
        Self { peers, places, here, own_load, own: local.figures, keeps }
    }

    fn peer(&self, node: NodeId) -> Option<&Peer<'a>> {
        self.peers.get(self.places.get(node)?)
    }

    /// The first that fits, and if none of the head does the best of the rest.
    fn plain(&self, fits: impl Fn(&Peer<'_>) -> bool) -> Option<&Peer<'a>> {
        let (head, rest) = self.peers.split_at(self.peers.len().min(HEAD));
        let of_rest = || rest.iter().filter(|p| fits(p)).min_by(|a, b| a.time.total_cmp(&b.time));
        head.iter().find(|p| fits(p)).or_else(of_rest)
    }

    /// Whether a move ends in a crowd that is at least as dense as so many `processes` here, so that only the destination's speed favours it.
    pub(crate) fn crowds_a_faster_node(&self, target: NodeId, processes: u16) -> bool {
        let is_denser =
            |to: Figures| (f64::from(to.committed) + 1.0) / f64::from(to.cpus) >= f64::from(processes) / f64::from(self.own.cpus);
        let is_crowded = |to: Figures| !to.has_free_cpu() && to.speed > self.own.speed && is_denser(to);
        self.peers.iter().any(|peer| peer.node() == target && is_crowded(peer.figures()))
    }

    /// Its time here.
    pub(crate) fn time_here(&self, candidate: &Candidate) -> f64 {
        (1.0 + candidate.drag(self.own.node)) * self.here
    }

    /// The same on a node where its home or somebody that it talks to is, with it; `None` if that is not below `limit`. Two that talk and are on two
    /// nodes must not change places: only the one at the node with more load (or, if equal, the larger number) counts on finding its partner there.
    fn time_at(&self, candidate: &Candidate, peer: &Peer<'_>, margin: f64, limit: f64) -> Option<f64> {
        // Talk makes it slower, never faster.
        if peer.time >= limit {
            return None;
        }
        let (node, own) = (peer.node(), self.own.node);
        let home = if candidate.home == node { 0.0 } else { candidate.kappa.max(0.0) };
        let fixed = 1.0 + home + candidate.affinity.drag(node);
        let time = |apart: f64| Some((fixed + apart) * peer.time).filter(|time| *time < limit);
        let apart = candidate.apart(node);
        let together = time(apart)?;
        if candidate.partners.is_empty() {
            return Some(together);
        }
        let difference = peer.load - self.own_load;
        let waits = difference > margin || (difference.abs() <= margin && node > own);
        // The meeting place of a rule is chosen by home: nobody there is about to leave.
        if waits { time(apart.max(candidate.apart(own) - candidate.affinity.meets_at(node))) } else { Some(together) }
    }

    fn usable(&self, params: &Params, candidate: &Candidate, peer: &Peer<'_>) -> bool {
        peer.takes(candidate) && !(self.keeps && wastes_a_cpu(params, &self.own, &peer.figures()))
    }

    /// Whether it is plain that no node is better for a process that needs `here` for a unit of work, though it be met there by all whom it
    /// talks to.
    pub(crate) fn is_best(&self, params: &Params, here: f64) -> bool {
        let least = self.peers.first().map_or(f64::INFINITY, |p| p.time - params.margin);
        here - least <= params.margin
    }

    /// The node on which `candidate`, which needs `here` for a unit of work here, would run fastest.
    pub(crate) fn best(&self, params: &Params, candidate: &Candidate, here: f64) -> Option<Best> {
        if candidate.cpus > 1 {
            return self.best_for_several(params, candidate, here);
        }
        let home = needs_home(candidate, self.own.node).then_some(candidate.home);
        let (kappa, partners, prefer) = (candidate.kappa.max(0.0), &candidate.partners, &candidate.affinity.prefer);
        if home.is_none() && partners.is_empty() && prefer.is_empty() {
            let peer = self.plain(|p| self.usable(params, candidate, p))?;
            return Some(Best { target: peer.node(), here, there: (1.0 + kappa) * peer.time, for_partner: false });
        }
        let is_special = |n: NodeId| home == Some(n) || prefer.contains(&n) || partners.iter().any(|p| p.node == n);
        let plain = self.plain(|p| !is_special(p.node()) && self.usable(params, candidate, p));
        // On all nodes that are not special it is dragged alike.
        let drag = kappa + candidate.apart_from_all() + candidate.affinity.elsewhere();
        let mut best = plain.map(|p| Best { target: p.node(), here, there: (1.0 + drag) * p.time, for_partner: false });
        let partners = partners.iter().map(|p| (p.node, true));
        let fixed = home.iter().chain(prefer).map(|node| (*node, false));
        for (node, for_partner) in fixed.chain(partners) {
            let Some(peer) = self.peer(node) else { continue };
            let limit = best.map_or(f64::INFINITY, |b| b.there - params.margin);
            let there = self.time_at(candidate, peer, params.margin, limit).filter(|_| self.usable(params, candidate, peer));
            if let Some(there) = there {
                best = Some(Best { target: node, here, there, for_partner });
            }
        }
        best
    }

    /// The same for one that can use several CPUs: nodes are in another order for it.
    fn best_for_several(&self, params: &Params, candidate: &Candidate, here: f64) -> Option<Best> {
        let fits = self.peers.iter().filter(|p| self.usable(params, candidate, p));
        let times = fits.map(|p| (p.node(), (1.0 + candidate.drag(p.node())) * p.time_with(candidate)));
        let (target, there) = times.min_by(|a, b| a.1.total_cmp(&b.1))?;
        Some(Best { target, here, there, for_partner: false })
    }
}

/// Whether its home is better for it than an equal node.
fn needs_home(candidate: &Candidate, own: NodeId) -> bool {
    candidate.kappa > 0.0 && candidate.home != own
}

/// "Keep": whether a move leaves a CPU idle to crowd one of another speed. For the process that is moved it may be
/// better; the work that the idle CPU would have done is lost to all. With rotation each gets its turn on the fast ones.
pub(crate) fn wastes_a_cpu(params: &Params, from: &Figures, to: &Figures) -> bool {
    would_idle(params, from) && !to.has_free_cpu() && (to.speed / from.speed - 1.0).abs() > SAME_SPEED
}

/// The half of it that depends on the sender alone.
fn would_idle(params: &Params, from: &Figures) -> bool {
    params.rotation && from.committed <= from.cpus
}

/// How many nodes there are, if it is plain at first sight that no process would run faster on any: not even the most hampered on the best
/// without any drag. Most decisions end here, at a tenth of the cost of a [`View`].
pub(crate) fn nothing_to_gain(params: &Params, local: &Local, window: &Window, now_s: f64, tried: &[NodeId]) -> Option<usize> {
    let here = time_per_work(&local.figures, 0.0);
    let (mut count, mut best) = (0, f64::INFINITY);
    for (_, time) in window.times(params, now_s).filter(|(node, _)| !tried.contains(node)) {
        count += 1;
        best = best.min(time);
    }
    if here - best > params.margin {
        return None;
    }
    let drag = local.candidates.iter().map(|c| c.drag(local.figures.node)).fold(0.0, f64::max);
    ((1.0 + drag) * here - best <= params.margin).then_some(count)
}

/// Puts each run of nodes that differ by less than `margin` from its first into random order, so that many senders do
/// not all choose the same.
fn shuffle_ties(peers: &mut [Peer<'_>], margin: f64, rng: &mut impl Rng) {
    let mut from = 0;
    while let Some(first) = peers.get(from).map(|p| p.time) {
        let len = peers.iter().skip(from).take_while(|p| p.time <= first + margin).count();
        for i in 1..len {
            peers.swap(from + i, from + rng.random_range(0..=i));
        }
        from += len;
    }
}
