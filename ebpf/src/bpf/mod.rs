//! Programs that run in the kernel.

mod exec;
mod exit;
mod function;
mod ipc;
mod iter_task;
mod kernel;
mod maps;
#[path = "../object.rs"]
mod object;
mod overlay;
mod pids;
mod socket;
mod syscall;
