//! The released name of `mosix_protocol::agent`. The program `mosix-agent` begins in `main.rs`.

pub use mosix_protocol::agent::*;
