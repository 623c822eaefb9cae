//! Stops the processes at home that could take a write lock while it changes its owner.
//!
//! The kernel cannot pass a record lock to another process. So home releases it and the copy takes it, while everybody else who has the file open is
//! stopped under ptrace, or waits at the [gate](crate::home::lock_gate) of the shims. New openers wait at the file's [guard](super::guards).

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsFd;
use std::time::Duration;

use mosix_sys::procfs;

use super::guards::{Claimant, Excludes};
use super::service::Held;
use super::visitor::Visitor;
use crate::holder::shared_descriptors::filesystem::process_of;
use crate::trees::openers::{OUTSIDER, id_of, openers};

/// Maximum number of stopped processes. Each takes a thread.
const MAX_STOPPED: usize = 256;
/// Maximum number of searches for processes that were forked before their parents stopped.
const MAX_ROUNDS: usize = 8;
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_PAUSES_MS: [u64; 3] = [5, 50, 500];

/// The processes run again when this is dropped.
#[derive(Default)]
pub(super) struct Rivals(BTreeMap<i32, Visitor>);

impl std::fmt::Debug for Rivals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Rivals {
    /// As [`Self::stop`], for a caller that has no later chance. A process may be traced for a moment, or wait for a CPU.
    pub(super) fn stop_patiently(&mut self, held: &Held, file: &File, claimant: Claimant) -> Result<(), String> {
        for pause in RETRY_PAUSES_MS {
            if self.stop(held, file, claimant).is_ok() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(pause));
        }
        self.stop(held, file, claimant)
    }

    /// Guards the file, and stops those who have it open. The error says why one of them may still run.
    pub(super) fn stop(&mut self, held: &Held, file: &File, claimant: Claimant) -> Result<(), String> {
        let id = held.guards.close(file.as_fd(), claimant, Excludes::All).and_then(|_| id_of(file)).map_err(|error| error.to_string())?;
        for _ in 0..MAX_ROUNDS {
            let mut running: Vec<i32> = openers(id).into_iter().filter(|opener| opener.fd.is_some()).map(|opener| opener.pid).collect();
            running.dedup();
            running.retain(|pid| !self.0.contains_key(pid) && !held.guards.is_own(*pid) && !is_shim_or_stub(*pid));
            if running.is_empty() {
                return Ok(());
            }
            if running.contains(&OUTSIDER) {
                return Err("a process outside the job's PID namespace has it open".into());
            }
            if self.0.len() + running.len() > MAX_STOPPED {
                break;
            }
            for pid in running {
                match Visitor::stop_within(pid, STOP_TIMEOUT) {
                    Ok(visitor) => drop(self.0.insert(pid, visitor)),
                    Err(_) if procfs::status(pid).is_err() => {}
                    Err(error) => return Err(format!("PID {pid} has it open, and cannot be stopped: {error}")),
                }
            }
        }
        Err("too many processes have it open".into())
    }
}

/// Whether a process is a shim, or a stub, which uses its files only when its shim says so.
#[must_use]
pub fn is_shim_or_stub(pid: i32) -> bool {
    is_shim(pid) || is_stub(pid)
}

pub(super) fn is_shim(pid: i32) -> bool {
    pid.cast_unsigned() == std::process::id() || procfs::text(pid, "comm").is_ok_and(|name| name == "mosix-shim\n")
}

pub(super) fn is_stub(pid: i32) -> bool {
    procfs::status(pid).is_ok_and(|status| status.tracer > 0 && is_shim(process_of(status.tracer.cast_unsigned())))
}
