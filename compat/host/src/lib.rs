//! The released name of `mosix-holder`.

pub use mosix_holder::*;
