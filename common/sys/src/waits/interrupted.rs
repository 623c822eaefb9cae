//! The rest of a timeout at the stop that has ended its wait. The kernel shows it nowhere, so a BPF program records it (`ebpf/src/waits/`).

use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::OnceLock;
use std::time::Duration;

use aya::Ebpf;
use aya::maps::HashMap;
use aya::programs::RawTracePoint;
use mosix_ebpf::interrupted::{FIELDS, Thread, Wait};

use super::Call;
use crate::{bpf, procfs};

static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/mosix-waits.o"));
static PROGRAM: OnceLock<Ebpf> = OnceLock::new();

/// Attaches the program for as long as this process lives, unless it is attached.
pub(super) fn start() -> io::Result<()> {
    if !is_started() {
        let attached = bpf::load(OBJECT, &FIELDS, |ebpf| {
            let program: &mut RawTracePoint = ebpf.program_mut("mosix_wait").ok_or("the BPF object has no program")?.try_into()?;
            program.load()?;
            Ok(program.attach("hrtimer_cancel").map(drop)?)
        });
        drop(PROGRAM.set(attached?));
    }
    Ok(())
}

pub(super) fn is_started() -> bool {
    PROGRAM.get().is_some()
}

/// For a thread in its first stop after `call`. `None` if it has not slept in that call, or the program was not attached.
pub(super) fn time_left(tid: i32, call: &Call) -> Option<Duration> {
    let waits = HashMap::<_, Thread, Wait>::try_from(PROGRAM.get()?.map("WAITS")?).ok()?;
    let (whole, status) = (call.whole_timeout(tid)?, procfs::leader_text(tid, "status").ok()?);
    let namespace = std::fs::metadata(format!("/proc/{tid}/ns/pid")).ok()?.ino() as u32;
    let [switches, monotonic_ns, boot_ns] = waits.get(&[namespace, procfs::list(procfs::field(&status, "NSpid")?).next_back()?], 0).ok()?;
    // Each stop is a switch, so the record of an earlier wait has fewer.
    let is_current = procfs::number(&status, "voluntary_ctxt_switches") == Some(switches + 1);
    let is_on_boot_clock = call.number == libc::SYS_clock_nanosleep && call.arguments[0] as i32 == libc::CLOCK_BOOTTIME;
    is_current.then(|| Duration::from_nanos(if is_on_boot_clock { boot_ns } else { monotonic_ns }).min(whole))
}
