//! The released name of `mosix-runtime`.

pub use mosix_runtime::*;
