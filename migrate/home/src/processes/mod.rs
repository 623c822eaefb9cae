//! The processes of a group, and their stubs at home.
//!
//! - [`Members`] tracks which of them live; [`signals`], [`family`] and [`exit`] keep each stub like its process, as does [`settings`];
//! - [`orphans`] replaces a root that has exited, and [`loss`] reports a group that is lost;
//! - [`Splits`] tracks related groups: [`split`] starts a new group, [`split_off`] is the old group's side, and [`stub_handoff`] lends stubs to an
//!   ancestor that leaves home;
//! - [`process_list`] shows home's other processes to guests, and [`kills`] sends
//!   them the guests' signals.

mod exit;
mod family;
mod group_signals;
pub(crate) mod kill_log;
pub(crate) mod kills;
mod loss;
mod members;
pub(crate) mod orphans;
pub(crate) mod process_list;
mod reaped;
pub mod settings;
mod signals;
pub(crate) mod split;
mod split_off;
pub(crate) mod splits;
pub(crate) mod stub_handoff;

pub(crate) use members::MemberEvent;
pub(crate) use members::Members;
pub(crate) use splits::SplitEvent;
pub(crate) use splits::Splits;
