//! The calls of kill(2) that have addressed a process group. The kernel does not tell that to a receiver, so a BPF program records it
//! (`ebpf/src/kills/`).

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::{Once, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use aya::maps::HashMap;
use aya::programs::RawTracePoint;
use aya::{Ebpf, EbpfLoader};
use mosix_protocol::agent::ClockOffsets;
use nix::sys::signal::SigSet;
use nix::time::ClockId;
use nix::unistd::{Pid, getpgid};

use super::group_signals::MAX_DELAY;

static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/mosix-kills.o"));
static PROGRAM: OnceLock<Ebpf> = OnceLock::new();

/// Attaches the program in the background, once for each shim.
pub(crate) fn start() {
    static STARTED: Once = Once::new();
    let work = || match load() {
        Ok(program) => drop(PROGRAM.set(program)),
        Err(error) => tracing::info!("a signal to a process group can miss a guest's newest children: {error:#}"),
    };
    STARTED.call_once(|| drop(std::thread::Builder::new().spawn(work)));
}

fn load() -> Result<Ebpf> {
    // A signal would interrupt the verifier.
    SigSet::all().thread_block()?;
    let namespace = std::fs::metadata("/proc/self/ns/pid")?;
    let device = u64::from(libc::major(namespace.dev())) << 20 | u64::from(libc::minor(namespace.dev()));
    let mut ebpf = EbpfLoader::new().btf(None).override_global("NAMESPACE", &[device, namespace.ino()], true).load(OBJECT)?;
    let program: &mut RawTracePoint = ebpf.program_mut("mosix_kill").context("the BPF object has no program")?.try_into()?;
    program.load()?;
    program.attach("signal_generate")?;
    Ok(ebpf)
}

/// The program's clock, which ignores time namespaces.
fn now_ns() -> u64 {
    let offsets = mosix_sys::procfs::text("self", "timens_offsets").ok().and_then(|text| ClockOffsets::parse(&text));
    let own = ClockId::CLOCK_MONOTONIC.now().map_or(Duration::ZERO, Duration::from).as_nanos() as u64;
    own.saturating_add_signed(offsets.map_or(0, |offsets| -offsets.monotonic_ns))
}

/// One deputy's view of the records. Several deputies can have stubs in one process group.
pub(super) struct Reader {
    /// Older records concern no stub of this deputy.
    since_ns: u64,
    /// The time of each record that has been used.
    taken: BTreeMap<[i32; 2], u64>,
}

impl Default for Reader {
    fn default() -> Self {
        Self { since_ns: now_ns(), taken: BTreeMap::new() }
    }
}

impl Reader {
    /// Whether `sender` has sent this signal to the group since the last call. For SIGKILL the sender is 0. `None`: nothing is recorded.
    pub(super) fn take(&mut self, pgid: i32, signo: i32, sender: i32) -> Option<bool> {
        let records = HashMap::<_, [i32; 2], [u64; 2]>::try_from(PROGRAM.get()?.map("KILLS")?).ok()?;
        self.since_ns = self.since_ns.max(now_ns().saturating_sub(MAX_DELAY.as_nanos() as u64));
        self.taken.retain(|_, time_ns| *time_ns > self.since_ns);
        // A member that signals its own group may have exited by now.
        let is_member = sender != 0 && getpgid(Some(Pid::from_raw(sender))).ok().is_none_or(|own| own.as_raw() == pgid);
        let mut is_new = false;
        for key in [[-pgid, signo], [if is_member { sender } else { pgid }, signo]] {
            let Ok([recorded, time_ns]) = records.get(&key, 0) else { continue };
            if time_ns > self.since_ns && (sender == 0 || recorded == sender as u64) {
                is_new |= self.taken.insert(key, time_ns) != Some(time_ns);
            }
        }
        Some(is_new)
    }
}
