//! Admission: the target of a move checks it on its own committed state, and reserves or refuses.
//!
//! The sender decided on old news, and others decided on the same news at the same time. Without this check an idle node
//! is flooded by dozens of processes; with it, it gets those that it improves. (One idle node of 100 in simulation: 40 to 67
//! processes at a time and 2200 moves, instead of 2 and 2.) The answer, either way, should carry a fresh record of this node.

use std::fmt;

use mosix_model::{Features, Figures, Params, Request, Terms, time_per_work};
use serde::{Deserialize, Serialize};

use crate::guests::GuestRoom;
use crate::opportunity::marginal;
use crate::rotate::may_change_places;
use crate::view::wastes_a_cpu;

/// The target's own state.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Own {
    /// Committed figures, reservations included.
    pub figures: Figures,
    /// Reservations that have not arrived.
    pub incoming: u16,
    /// Whether this node takes guests at present. Processes of this home may always return.
    pub accepts_guests: bool,
    /// What guests may still use of it.
    pub guest_room: GuestRoom,
    /// What its CPUs can do.
    pub features: Features,
    /// Mean lag of its processes.
    pub lag_mean_s: f64,
    /// Lag of the one furthest ahead.
    pub lag_min_s: f64,
}

/// Why a process is not taken.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// The node takes no guests.
    Closed,
    /// As many guests are there as it takes.
    TooManyGuests,
    /// Guests would use more memory than they may.
    GuestMemory {
        /// Memory of the process.
        asked_bytes: u64,
        /// What guests may still use.
        left_bytes: u64,
    },
    /// Enough transfers arrive already.
    Busy {
        /// Transfers that arrive.
        incoming: u16,
        /// The most.
        max_in: u16,
    },
    /// Its memory would become scarce.
    Memory {
        /// Committed bytes with the process.
        would_be_bytes: u64,
        /// Total bytes.
        total_bytes: u64,
    },
    /// It would not run faster here.
    NoGain {
        /// Seconds per second of work at the sender.
        there: f64,
        /// The same here.
        here: f64,
    },
    /// By opportunity cost it would not be cheaper here.
    NotCheaper {
        /// Cost at the sender.
        there: f64,
        /// Cost here.
        here: f64,
    },
    /// The processes here are not that far ahead, or too few.
    NotAhead,
    /// Its CPU lacks something that the process may use.
    Features {
        /// What.
        lacks: Features,
    },
    /// The request's numbers cannot be true.
    Nonsense,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed => f.write_str("the node takes no guests at present"),
            Self::TooManyGuests => f.write_str("the node has reached its limit of guests"),
            Self::GuestMemory { asked_bytes, left_bytes } => {
                write!(f, "the process has {} MiB, and guests may use only {} MiB more there", asked_bytes >> 20, left_bytes >> 20)
            }
            Self::Busy { incoming, max_in } => {
                write!(f, "the node is busy with incoming moves ({incoming} of at most {max_in}): try again soon")
            }
            Self::Memory { would_be_bytes, total_bytes } => {
                write!(f, "the node would run low on memory: {} of {} MiB would be used", would_be_bytes >> 20, total_bytes >> 20)
            }
            Self::NoGain { there, here } => {
                write!(f, "the process would not run faster: slowdown {here:.3} at the destination, {there:.3} where it is")
            }
            Self::NotCheaper { there, here } => {
                write!(f, "the process would not cost less: a cost of {here:.3} at the destination, {there:.3} where it is")
            }
            Self::NotAhead => f.write_str("the processes there have not had more than their share, or no transfer fits in between"),
            Self::Features { lacks } => write!(f, "its CPU lacks features that the process may use: {lacks}"),
            Self::Nonsense => f.write_str("the request has invalid figures: check that both nodes run the same version"),
        }
    }
}

/// The target's answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Welcome: reserve it in the [`crate::Ledger`] before answering.
    Accept,
    /// No; the process stays where it is.
    Refuse(Refusal),
}

/// Whether this node takes the process. Changes nothing: on [`Verdict::Accept`] the caller reserves, before it looks at
/// another request.
pub fn admit(params: &Params, own: &Own, request: &Request) -> Verdict {
    match check(params, own, request) {
        Ok(()) => Verdict::Accept,
        Err(why) => Verdict::Refuse(why),
    }
}

fn check(params: &Params, own: &Own, request: &Request) -> Result<(), Refusal> {
    let here = own.figures.node;
    if !request.is_sane() || !own.figures.is_sane() || request.source.node == here {
        return Err(Refusal::Nonsense);
    }
    if !own.accepts_guests && request.home != here {
        return Err(Refusal::Closed);
    }
    if request.home != here {
        own.guest_room.check(request.memory_bytes)?;
    }
    if !own.features.covers(request.needs) {
        return Err(Refusal::Features { lacks: own.features.lacks(request.needs) });
    }
    if own.incoming >= params.max_in {
        return Err(Refusal::Busy { incoming: own.incoming, max_in: params.max_in });
    }
    let after = own.figures.with_more(request.cpus, request.memory_bytes);
    let is_pressed = request.terms == Terms::Room && !request.manual;
    let limit = if is_pressed { params.room_limit(&request.source) } else { params.memory_limit };
    if !after.memory_within(limit) {
        return Err(Refusal::Memory { would_be_bytes: after.memory_used_bytes, total_bytes: after.memory_total_bytes });
    }
    if request.manual { Ok(()) } else { pays_off(params, own, request, &after) }
}

/// Whether what the sender expects holds on the target's true state.
fn pays_off(params: &Params, own: &Own, request: &Request, after: &Figures) -> Result<(), Refusal> {
    let here = own.figures.node;
    let home = |node| if request.home == node { 0.0 } else { request.kappa.max(0.0) };
    match request.terms {
        Terms::Room => Ok(()),
        Terms::Idle => {
            let fills = own.figures.has_free_cpu() && request.source.committed > request.source.cpus;
            if fills { Ok(()) } else { Err(Refusal::NotAhead) }
        }
        Terms::Faster => {
            let there_s = time_per_work(&request.source, home(request.source.node) + request.apart_here.max(0.0));
            let here_s = time_per_work(after, home(here) + request.apart_there.max(0.0));
            let wasteful = wastes_a_cpu(params, &request.source, &own.figures);
            if there_s - here_s > params.margin && !wasteful { Ok(()) } else { Err(Refusal::NoGain { there: there_s, here: here_s }) }
        }
        Terms::Cheaper { cost_here: there, scale } => {
            let drag = 1.0 + home(here) + request.apart_there.max(0.0);
            let cost = drag * marginal(params, &own.figures, request.cpus, request.memory_bytes, scale);
            let limit = there * (1.0 - params.opportunity_hysteresis);
            if limit - cost > params.margin { Ok(()) } else { Err(Refusal::NotCheaper { there, here: cost }) }
        }
        Terms::Ahead { stayers_lag_s, threshold_s } => {
            let quiet = own.incoming == 0;
            let ahead = stayers_lag_s - own.lag_mean_s > threshold_s;
            if quiet && ahead && may_change_places(params, &request.source, &own.figures) { Ok(()) } else { Err(Refusal::NotAhead) }
        }
        Terms::Exchange { lag_s, threshold_s } => {
            let quiet = own.incoming == 0 && own.figures.committed > 0;
            if quiet && lag_s - own.lag_min_s > threshold_s { Ok(()) } else { Err(Refusal::NotAhead) }
        }
    }
}
