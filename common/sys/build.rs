//! Provides the BPF objects that record interrupted waits, and list mappings.

#[path = "../../ebpf/objects.rs"]
mod objects;

use std::process::ExitCode;

fn main() -> ExitCode {
    objects::provide(&["mosix-waits", "mosix-mappings"])
}
