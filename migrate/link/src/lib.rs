//! Messages of the data plane: between nodes ([`peer`], on [`streams`], sent by [`sender`], routed by [`subject`]), and between `mosixd` and the shims of its node ([`local`]).
//! [`pace`] has the periodic timers of both programs.

pub mod clock;
pub mod keepalive;
pub mod local;
pub mod pace;
pub mod peer;
pub mod sender;
pub mod streams;
pub mod subject;
