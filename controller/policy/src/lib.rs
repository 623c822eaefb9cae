//! Pure decisions: load index, gossip window, placement, balance, admission.
//!
//! No I/O, no clock, no threads, no global random numbers: time is an argument (seconds on any monotone clock),
//! randomness a `&mut impl Rng`. Same arguments, same result, so that the daemon, the tests and the simulator run
//! the very same code and a decision can be replayed.
//!
//! * [`Params`] holds every constant. All times scale with the gossip period, for labs that run faster than life.
//! * [`Record`]s describe nodes. They travel in [`Message`]s between the nodes' [`Window`]s; [`age`] tells how old they get.
//! * [`decide`] picks a process to move and its target; [`admit`] lets the target check that on its own state; the
//!   [`Ledger`] keeps both sides' *committed* counts while a move is under way; [`place`] picks where a program starts.
//! * [`share`] divides lent CPUs among users.
//! * [`burst`] spreads jobs that have just started.
//! * [`relieve`] picks a process to leave before a [`Pool`] of memory runs out.
//! * [`judge`] tells by its results whether a move was right.
//! * [`Affinity`] is what users want of the place of a process; [`GuestRoom`] and [`Hours`] what a node's owner grants to guests.
//! * [`lag`] is what rotation goes by.
//! * A [`Case`] is a decision with all its inputs: it can be stored and taken again.
//! * [`optimal`] has the bounds against which balancing is measured.
//!
//! Decisions use committed counts (what runs here, plus what was accepted, minus what is leaving), never a smoothed
//! load: smoothed figures make a cluster overshoot (smoothing over 3 s in simulation: 28 % more run time, and 6600 moves
//! instead of 54). Predicted times are compared with a margin, never for equality:
//! a rounding error between two equal nodes otherwise makes processes go back and forth for ever.

mod admit;
pub mod burst;
mod deaths;
mod decide;
mod dice;
mod eligible;
mod explain;
mod guests;
pub mod lag;
mod ledger;
mod opportunity;
pub mod optimal;
mod place;
mod places;
mod results;
mod rotate;
pub mod share;
mod shortage;
mod view;
mod window;

pub use admit::{Own, Refusal, Verdict, admit};
pub use decide::decide;
pub use dice::Dice;
pub use eligible::eligible;
pub use explain::{Case, Conclusion, Explanation, Ineligible, MAX_ROWS, Outcome, Ring, Row};
pub use guests::GuestRoom;
pub use ledger::{Ledger, MAX_ENTRIES, Reserved};
pub use mosix_model::{
    Affinity, BadParam, Balancing, Candidate, DRAINED, Death, Features, Figures, Hours, Local, MAX_DEATHS, MAX_RECORDS, Message, Move,
    NodeId, Objective, Params, Partner, Record, Request, Rule, Stance, Terms, Urgency, WeekMinute, age, cpu_load, meeting, rate,
    time_per_work, together,
};
pub use place::{Birthplace, Explorer, Newborn, place, place_process, place_wanted};
pub use results::{Judgement, Pace, judge};
pub use rotate::swap_back;
pub use shortage::{Growth, Pool, Shortage, relieve};
pub use window::{Heard, Standing, Window, pick_peer};
