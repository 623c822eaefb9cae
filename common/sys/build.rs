//! Provides the BPF object that records interrupted waits.

#[path = "../../ebpf/objects.rs"]
mod objects;

use std::process::ExitCode;

fn main() -> ExitCode {
    objects::provide(&["mosix-waits"])
}
