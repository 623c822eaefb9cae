//! The released name of `mosix-sys`.

pub use mosix_sys::*;
