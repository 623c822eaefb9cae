//! Which processes can move, and what they may do on another node.
//!
//! * [`facts`] reads everything about one process from `/proc`.
//! * [`eligible`] judges these facts: movable with a plan of what must be pumped, or the reasons in words why it stays.
//! * [`in_progress`] finds operations that a move would damage now.
//! * [`inexact`] finds state that a move would change.
//! * [`judging`] does all this for a process.
//! * [`container`] says which containers move.
//! * [`program`] tells programs apart.
//! * [`batch`] recognizes the jobs of batch systems.
//! * [`calls`] says which system calls a process may make away from home.
//!
//! Causes of the manual's limits: a stub is 64-bit code, has one thread, and needs a tracer; an AppArmor profile may forbid it. Terminals attach to tmux and screen through
//! passed descriptors. The kernel does not show earlier use of System V semaphores. The check of a group compares its mappings with those of all processes.

pub mod batch;
pub mod calls;
mod closed_pipes;
pub mod container;
pub mod eligible;
pub mod facts;
pub mod hazards;
pub mod in_progress;
pub mod inexact;
pub mod io_uring;
pub mod judging;
mod measured;
mod outsiders;
pub mod program;
pub mod site;
