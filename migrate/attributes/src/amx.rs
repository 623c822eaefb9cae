//! Finds processes that may use Intel's Advanced Matrix Extensions (AMX).
//!
//! A process requests the tile registers with arch_prctl(2). CRIU restores neither that permission nor the registers, so a copy would get `SIGILL`
//! at its next tile instruction. The kernel reports the permission only to the process itself, which takes a [visit](mosix_sys::visit).

use std::arch::x86_64::{__cpuid, __cpuid_count};
use std::io;
use std::sync::LazyLock;

use mosix_sys::procfs::Stat;
use mosix_sys::sys::read_memory;
use mosix_sys::{Stopped, Threads, visit};

use crate::own::LIMIT;

const ARCH_GET_XCOMP_PERM: u64 = 0x1022;
/// The tile registers, as a bit of XCR0.
const TILE_DATA: u64 = 1 << 18;

/// Whether this machine's CPU has AMX. Without it no process is visited.
#[must_use]
pub fn is_available() -> bool {
    const OSXSAVE: u32 = 1 << 27;
    // A virtual machine traps CPUID.
    static IS_AVAILABLE: LazyLock<bool> =
        LazyLock::new(|| __cpuid(1).ecx & OSXSAVE != 0 && u64::from(__cpuid_count(0xd, 0).eax) & TILE_DATA != 0);
    *IS_AVAILABLE
}

/// The reason why these processes must not be dumped: one of them has the permission for AMX, or cannot be asked. They must be neither frozen nor
/// traced.
#[must_use]
pub fn reason_to_stay(processes: impl IntoIterator<Item = i32>) -> Option<String> {
    if !is_available() {
        return None;
    }
    processes.into_iter().find_map(|pid| refusal(pid, TILE_DATA))
}

fn refusal(pid: i32, component: u64) -> Option<String> {
    match permitted_components(pid) {
        Ok(permitted) if permitted & component == 0 => None,
        Ok(_) => Some(format!(
            "process {pid} has enabled AMX, whose registers CRIU cannot restore: to move or save the program, run it with AMX disabled"
        )),
        Err(_) if !is_alive(pid) => None,
        Err(error) => Some(format!("cannot ask process {pid} whether it uses AMX ({error}): try again")),
    }
}

fn is_alive(pid: i32) -> bool {
    Stat::read(pid).is_ok_and(|stat| !stat.has_exited() && !stat.is_exiting())
}

/// The state components of XSAVE that the process may use.
fn permitted_components(pid: i32) -> io::Result<u64> {
    let ask = |stopped: &mut Stopped, scratch: u64| {
        let mut mask = [0; 8];
        let asked = stopped.call(libc::SYS_arch_prctl, &[ARCH_GET_XCOMP_PERM, scratch])?;
        Ok(asked.and_then(|_| read_memory(pid, scratch, &mut mask)).map(|_| u64::from_ne_bytes(mask)))
    };
    visit(pid, Threads::One, LIMIT, |stopped| stopped.with_scratch(ask)).map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::own::tests::{end, program};

    /// Each process may use SSE, so this needs no CPU with AMX.
    #[test]
    fn a_process_reports_its_permitted_components() {
        const SSE: u64 = 1 << 1;
        let (child, pid) = program("1");
        assert!(refusal(pid, SSE).unwrap().contains("has enabled"));
        assert_eq!(refusal(pid, TILE_DATA), None);
        end(child);
        assert_eq!(refusal(pid, SSE), None);
    }
}
