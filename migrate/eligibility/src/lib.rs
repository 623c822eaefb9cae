//! Which processes can move, and what they may do on another node.
//!
//! * [`facts`] reads everything about one process from `/proc`.
//! * [`eligible`] judges these facts: movable with a plan of what must be pumped, or the reasons in words why it stays.
//! * [`in_progress`] finds operations that a move would damage now.
//! * [`judging`] does all this for a process.
//! * [`calls`] says which system calls a process may make away from home.

pub mod calls;
pub mod eligible;
pub mod facts;
pub mod in_progress;
pub mod judging;
