//! The released name of `mosix-protocol`.

pub use mosix_protocol::*;
