//! Messages of the data plane: between nodes ([`peer`], on [`streams`], sent by [`sender`], routed by [`subject`]), and between `mosixd` and the shims of its node ([`local`]).

pub mod clock;
pub mod keepalive;
pub mod local;
pub mod peer;
pub mod sender;
pub mod streams;
pub mod subject;
