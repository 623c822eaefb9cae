//! The BPF object that records interrupted waits, for `mosix-sys`. For the host this is an empty program.

#![cfg_attr(target_arch = "bpf", no_std, no_main)]

#[cfg(target_arch = "bpf")]
#[path = "../object.rs"]
mod object;
#[cfg(target_arch = "bpf")]
mod record;

/// Says what this is for.
#[cfg(not(target_arch = "bpf"))]
fn main() {
    println!("mosix-waits is a BPF program: build it for bpfel-unknown-none");
}
