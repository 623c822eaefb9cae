//! Provides the BPF object that records signals to process groups.

#[path = "../../ebpf/objects.rs"]
mod objects;

use std::process::ExitCode;

fn main() -> ExitCode {
    objects::provide(&["mosix-kills"])
}
