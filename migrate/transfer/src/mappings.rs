//! Checks the mappings of stopped processes, which CRIU would dump without complaint and restore wrongly.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use mosix_protocol::local::MoveError;
use mosix_protocol::shared_memory::StandIn;
use mosix_sys::mapping_flags;
use mosix_sys::procfs::{self, MapEntry};

/// With less resident memory, `smaps` is read only at the stop.
const MIN_COPIED_BYTES: u64 = 128 << 20;
/// The flags that a call can change on a whole mapping, and that can change a result. Each has its name in `smaps`, and its `VM_*` bit.
const ADVICE: [(&str, u64); 4] = [("lo", 0x2000), ("dc", 0x2_0000), ("wf", 0x200_0000), ("dd", 0x400_0000)];
/// `VM_UFFD_MISSING`, `VM_LOCKED`, and all upper bits but `VM_DROPPABLE`. A mapping without them passes [`check`].
const UNUSUAL: u64 = 0x200 | 0x2000 | u64::MAX << 32 & !(1 << 40);

/// CRIU does not dump protection keys, so the restored program could no longer change the protection of its memory.
const PROTECTED: &str =
    "the process has memory with protection keys (pkey_mprotect), which CRIU cannot carry: it can move when it has freed them";

/// CRIU dumps neither the pages that a userfaultfd has not supplied yet nor the registration, so the restored program would read zeros.
const SUPPLIED: &str = "the process has memory whose pages another process supplies (userfaultfd), which cannot be carried: it can move when it has unmapped that";

/// The entry of a mapping in `smaps`.
struct Mapping<'a> {
    line: &'a str,
    entry: MapEntry<'a>,
    flags: &'a str,
    has_key: bool,
}

impl Mapping<'_> {
    fn all(smaps: &str) -> Vec<Mapping<'_>> {
        let mut all: Vec<Mapping<'_>> = Vec::new();
        for line in smaps.lines() {
            match (line.split_once(':'), all.last_mut()) {
                (Some(("VmFlags", flags)), Some(last)) => last.flags = flags,
                (Some(("ProtectionKey", key)), Some(last)) => last.has_key = key.trim() != "0",
                _ => all.extend(MapEntry::parse(line).map(|entry| Mapping { line, entry, flags: "", has_key: false })),
            }
        }
        all
    }

    fn has(&self, flag: &str) -> bool {
        self.flags.split(' ').any(|own| own == flag)
    }

    fn advice(&self) -> u64 {
        ADVICE.iter().filter(|(name, _)| self.has(name)).map(|(_, bit)| bit).sum()
    }
}

/// A copy of `smaps` from before the stop, which spares CRIU the walk through the page tables of a large process.
#[derive(Debug, Clone)]
pub(crate) struct EarlierFlags {
    /// The two lines of each mapping that CRIU reads.
    pub(crate) text: String,
    /// By start and end.
    advice: BTreeMap<(u64, u64), u64>,
}

impl EarlierFlags {
    /// Begins to load what speeds up the [`check`] of a large process. No move waits for that.
    pub(crate) fn prepare(pids: &[i32]) {
        let load = || mapping_flags::load().inspect_err(|error| tracing::debug!("the downtime grows with the memory: {error}"));
        if pids.iter().copied().any(is_large) {
            drop(std::thread::Builder::new().spawn(load));
        }
    }

    /// `None` if the process is small, or has locked memory.
    pub(crate) fn read(pid: i32) -> Option<Self> {
        is_large(pid).then_some(())?;
        let smaps = smaps(pid);
        let all = Mapping::all(&smaps);
        let advice = all.iter().filter_map(|it| it.entry.addresses().map(|range| ((range.start, range.end), it.advice()))).collect();
        let text = all.iter().map(|it| format!("{}\nVmFlags:{}\n", it.line, it.flags)).collect();
        all.iter().all(|it| !it.has("lo")).then_some(Self { text, advice })
    }

    /// CRIU reads the real file if a mapping is not in the copy.
    fn confirm(&self, now: impl IntoIterator<Item = (std::ops::Range<u64>, u64)>) -> Result<()> {
        let mask: u64 = ADVICE.iter().map(|(_, bit)| bit).sum();
        let is_same =
            |(range, bits): (std::ops::Range<u64>, u64)| self.advice.get(&(range.start, range.end)).is_none_or(|it| *it == bits & mask);
        ensure!(now.into_iter().all(is_same), MoveError::transient("the process has just called madvise(2) or mlock(2); try again"));
        Ok(())
    }
}

fn is_large(pid: i32) -> bool {
    procfs::resident_bytes(pid).is_some_and(|bytes| bytes >= MIN_COPIED_BYTES)
}

/// What becomes of a dump.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Checkpoint,
    Move,
    /// A move of a process whose missing pages our own pager supplies, also to the dump.
    MoveWithFarPages,
}

/// Checks a stopped process. CRIU uses the `earlier` flags, if there are any.
pub(crate) fn check(pid: i32, earlier: Option<&EarlierFlags>, purpose: Purpose) -> Result<()> {
    let is_usual = |all: &Vec<(_, u64)>| !all.is_empty() && all.iter().all(|(_, bits)| bits & UNUSUAL == 0);
    if let Some((earlier, now)) = earlier.and_then(|earlier| Some((earlier, mapping_flags::read(pid).ok().filter(is_usual)?))) {
        return earlier.confirm(now);
    }
    let smaps = smaps(pid);
    let all = Mapping::all(&smaps);
    all.iter().try_for_each(|mapping| check_one(mapping, purpose))?;
    earlier.map_or(Ok(()), |earlier| earlier.confirm(all.iter().filter_map(|it| Some((it.entry.addresses()?, it.advice())))))
}

fn check_one(mapping: &Mapping<'_>, purpose: Purpose) -> Result<()> {
    let MapEntry { name, permissions, .. } = mapping.entry;
    // The kernel has its own key for execute-only memory.
    ensure!(!mapping.has_key || permissions.starts_with("--x"), PROTECTED);
    // Write protection supplies no contents, and is how changes are tracked. A stand-in for a semaphore has none.
    let is_supplied = (mapping.has("um") || mapping.has("ui")) && StandIn::at(name).is_none();
    ensure!(!is_supplied || purpose == Purpose::MoveWithFarPages, SUPPLIED);
    // The kernel can seal the mappings that it makes itself.
    if mapping.has("sl") && !name.starts_with("[v") {
        bail!("the process has sealed memory (mseal), which its copy could change: it stays");
    }
    ensure!(!mapping.has("lf"), "the process locks its pages as it uses them (MLOCK_ONFAULT): it can move when it has unlocked them");
    if mapping.has("lo") && purpose != Purpose::Checkpoint && mapping.entry.is_shared_file() {
        bail!(
            "the process has locked {name} in memory, but another node must drop the pages of a shared file: it can move when it has unlocked that"
        );
    }
    Ok(())
}

/// A process that has just exited has no mappings.
fn smaps(pid: i32) -> String {
    procfs::memory_text(pid, "smaps").unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn only_what_a_copy_would_lack_is_refused() {
        let passes = |(access, name, key, flag): (&str, &str, u32, &str), purpose| {
            let smaps = format!("7f00-7f10 {access} 0 08:01 7 {name}\nSize: 4 kB\nProtectionKey:  {key}\nVmFlags: rd {flag} \n");
            check_one(&Mapping::all(&smaps)[0], purpose).is_ok()
        };
        let usual = [("rw-p", "/a um b", 0, "uw"), ("--xp", "/a", 1, ""), ("rw-p", "/a", 0, "lo"), ("r-xp", "[vdso]", 0, "sl")];
        assert_eq!(usual.map(|mapping| passes(mapping, Purpose::Move)), [true; 4]);
        let lost = [(1, ""), (0, "um"), (0, "ui"), (0, "sl"), (0, "lf")];
        assert_eq!(lost.map(|(key, flag)| passes(("rw-p", "/a", key, flag), Purpose::Checkpoint)), [false; 5]);
        assert_eq!([Purpose::Move, Purpose::Checkpoint].map(|purpose| passes(("rw-s", "/a", 0, "lo"), purpose)), [false, true]);
    }

    #[test]
    fn each_advice_after_the_copy_is_noticed_without_smaps() {
        if !rustix::process::geteuid().is_root() {
            return println!("skipped: needs root");
        }
        // A populated mapping of 128 MiB, and a read-only page that gets each advice that is read.
        let script = "syscall(9, 0, 1 << 27, 3, 0x8022, -1, 0); $page = syscall(9, 0x10000000, 4096, 1, 0x32, -1, 0); $| = 1;
                      while (<STDIN>) { print syscall(28, $page, 4096, 0 + $_), qq(\n) }";
        let mut perl = Command::new("perl").args(["-e", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (pid, mut input, output) = (perl.id().cast_signed(), perl.stdin.take().unwrap(), perl.stdout.take().unwrap());
        let mut answers = BufReader::new(output).lines();
        let mut advise = |advice| assert_eq!(writeln!(input, "{advice}").and_then(|()| answers.next().unwrap()).unwrap(), "0");
        advise(libc::MADV_NORMAL);
        mapping_flags::load().unwrap();
        for advice in [libc::MADV_DONTFORK, libc::MADV_WIPEONFORK, libc::MADV_DONTDUMP, libc::MADV_DOFORK] {
            let earlier = EarlierFlags::read(pid).unwrap();
            earlier.confirm(mapping_flags::read(pid).unwrap()).unwrap();
            advise(advice);
            assert!(earlier.confirm(mapping_flags::read(pid).unwrap()).is_err() && check(pid, Some(&earlier), Purpose::Move).is_err());
        }
        drop(input);
        perl.wait().unwrap();
    }
}
