//! Messages between programs of one node: `mosixd` and its shims, shim and agent, shim and file system.

#![no_main]

use libfuzzer_sys::fuzz_target;
use mosix_files::{Answer, Ask};
use mosix_protocol::agent::{FromAgent, ToAgent};
use mosix_protocol::local::{FromShim, ToShim, parse};

fuzz_target!(|bytes: &[u8]| {
    let _ = parse::<FromShim>(bytes);
    let _ = parse::<ToShim>(bytes);
    let _ = mosix_protocol::agent::receive::<FromAgent>(&mut &*bytes);
    let _ = mosix_protocol::agent::receive::<ToAgent>(&mut &*bytes);
    let _ = mosix_files::protocol::receive::<Ask>(&mut &*bytes);
    let _ = mosix_files::protocol::receive::<Answer>(&mut &*bytes);
});
