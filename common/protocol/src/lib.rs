//! The messages that the programs exchange.
//!
//! | module | between |
//! |---|---|
//! | [`peer`] | the shims of two nodes: on [`streams`], sent by [`sender`], routed by [`subject`] |
//! | [`local`] | `mosixd` and the shims of its node |
//! | [`paging`] | `mosixd` or a shim, and the pagers and the lender of its node |
//! | [`agent`] | a shim and the agent of a guest |
//!
//! [`named_file`], [`network`], [`placement`], [`plan`] and [`shared_memory`] are parts of these messages. [`pace`] has the periodic timers of both programs.
//! `mosixctl` talks to `mosixd` by `mosix_api::control`.

pub mod agent;
pub mod bandwidth;
pub mod clock;
pub mod keepalive;
pub mod lobby;
pub mod local;
pub mod named_file;
pub mod network;
pub mod order;
pub mod pace;
pub mod paging;
pub mod peer;
pub mod placement;
pub mod plan;
pub mod sender;
pub mod shared_memory;
pub mod software;
pub mod streams;
pub mod subject;
pub mod unnumbered;
