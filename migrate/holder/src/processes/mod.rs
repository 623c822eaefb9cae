//! The processes of a guest.
//!
//! - [`group`] describes them as a whole, and [`orphans`] gets them a new root.
//! - [`split`] makes a group of its own of one process, which [`origin`] ties to the guest until it has left. A [`placeholder`] remains.
//! - [`proxies`] shows the guest its home's other processes, and [`kills`] makes home send signals to them.
//! - [`attributes`] restores what CRIU does not dump, and [`settings`] keeps it in step with home.

pub(crate) mod attributes;
pub(crate) mod group;
mod judged;
pub(crate) mod kills;
pub(crate) mod origin;
pub(crate) mod orphans;
pub(crate) mod placeholder;
pub(crate) mod proxies;
pub mod settings;
pub(crate) mod split;
