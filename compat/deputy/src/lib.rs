//! The released name of `mosix-stub`.

pub use mosix_stub::*;
