//! The BPF object that lists the mappings of a process, for `mosix-sys`. For the host this is an empty program.

#![cfg_attr(target_arch = "bpf", no_std, no_main)]

#[cfg(target_arch = "bpf")]
mod list;
#[cfg(target_arch = "bpf")]
#[path = "../object.rs"]
mod object;

/// Says what this is for.
#[cfg(not(target_arch = "bpf"))]
fn main() {
    println!("mosix-mappings is a BPF program: build it for bpfel-unknown-none");
}
