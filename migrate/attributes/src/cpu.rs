//! Moves between unlike CPUs: which features a process may use, and how it is kept from choosing more.
//!
//! | code | may use |
//! |---|---|
//! | glibc | the features that its `loader` has marked as active |
//! | a file that executes CPUID itself | all features of its `home`, whose answers it gets through [`breakpoints`] at its `sites` |
//! | any other file | the instructions in its `code` |
//!
//! `xsave` adapts a process to another size of the XSAVE area. `clock_readers` searches the same files for reads of CPU time.

pub mod breakpoints;
mod clock_readers;
mod code;
mod home;
mod loader;
mod sites;
mod xsave;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

use mosix_model::{Features, baseline};
use mosix_sys::procfs;

pub use self::code::{Code, LIBGCC};
pub use self::home::HomeCpu;
use self::loader::Loader;
pub(crate) use self::xsave::StateSizes;
pub use self::xsave::{changed_state_bytes, grown_state_bytes};

const ALL: Features = Features::of_bits(u64::MAX);

/// The features of this node, `own`, that a group may use which has not left. Fewer than all only if its first process has a baseline. Reads the
/// mapped files, once for each version.
#[must_use]
pub fn needs(processes: &[i32], own: Features) -> Features {
    processes.first().and_then(|pid| baseline_of(*pid)).map_or(own, |baseline| own.within(baseline.and(used(processes))))
}

/// The signature of this CPU, and the words of CPUID in which a hypervisor can hide its newer instructions.
#[must_use]
pub fn model() -> [u32; 4] {
    let [basic, extended] = [1, 7].map(|leaf| std::arch::x86_64::__cpuid_count(leaf, 0));
    [basic.eax, basic.ecx, extended.ebx, extended.ecx]
}

/// The features that the code of these processes may use.
pub(crate) fn used(processes: &[i32]) -> Features {
    let files: Vec<Code> = processes.iter().flat_map(|pid| Code::mapped(*pid)).collect();
    // Decoding takes far longer than the search for CPUID.
    let chosen = files.iter().try_fold(Features::default(), |all, code| Some(all.and(chosen_by(code, ALL))).filter(|all| *all != ALL));
    chosen.map_or(ALL, |chosen| files.iter().map(|code| or_all(code.instructions())).fold(chosen, Features::and))
}

/// Says for each file of a group with a baseline what it needs beyond that.
#[must_use]
pub fn beyond_baseline(processes: &[i32], own: Features) -> BTreeSet<String> {
    let Some(baseline) = processes.first().and_then(|pid| baseline_of(*pid)) else { return BTreeSet::new() };
    let describe = |code: Code| match chosen_by(&code, ALL) {
        ALL => Some(format!("{} asks the CPU for its features itself", code.name())),
        chosen => {
            let more = baseline.lacks(chosen.and(or_all(code.instructions())).within(own));
            (more.instructions != 0).then(|| format!("{} uses {more}", code.name()))
        }
    };
    processes.iter().flat_map(|pid| Code::mapped(*pid)).filter_map(describe).collect()
}

fn baseline_of(pid: i32) -> Option<Features> {
    let environment = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
    let value =
        environment.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(baseline::VARIABLE.as_bytes())?.strip_prefix(b"="))?;
    baseline::parse(str::from_utf8(value).ok()?).ok()
}

/// The features that a mapped file may have chosen by the CPU on which it was loaded. CPUID has `shown` it these.
#[must_use]
pub fn chosen_by(code: &Code, shown: Features) -> Features {
    or_all(if code.is_loader() {
        Loader::of(code.pid()).and_then(|loader| loader.map_or(Ok(ALL), |loader| loader.active()))
    } else if code.name().contains("/glibc-hwcaps/") {
        Ok(ALL)
    } else {
        code.asks_cpu().map(|asks| if asks { shown } else { Features::default() })
    })
}

/// A mapping that has gone meanwhile runs no more.
fn or_all(found: io::Result<Features>) -> Features {
    found.unwrap_or_else(|error| if error.kind() == ErrorKind::NotFound { Features::default() } else { ALL })
}

/// Keeps glibc from choosing more than `allowed` in a process that is about to relocate its libraries. Does nothing if this CPU has no more.
///
/// # Errors
/// Its loader is not understood. [`chosen_by`] then reports all features.
pub fn limit(pid: i32, allowed: Features) -> io::Result<()> {
    if allowed.covers(*loader::HIDEABLE) || procfs::threads(pid)?.len() > 1 {
        return Ok(());
    }
    Loader::of(pid)?.map_or(Ok(()), |loader| loader.hide(allowed.lacks(*loader::HIDEABLE)))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_baseline_counts_only_if_glibc_keeps_to_it() {
        if !rustix::process::geteuid().is_root() || !std::arch::is_x86_feature_detected!("avx2") {
            return println!("skipped: needs root and AVX2");
        }
        let level = baseline::parse("x86-64-v2").unwrap();
        let needs_with = |tunables: &str| {
            let variables = [(baseline::VARIABLE, "x86-64-v2"), ("GLIBC_TUNABLES", tunables)];
            let mut child = Command::new("cat").envs(variables).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            child.stdin.as_mut().unwrap().write_all(b".").unwrap();
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            let pids = [child.id().cast_signed()];
            let found = (needs(&pids, ALL), beyond_baseline(&pids, ALL));
            assert!(child.wait().unwrap().success());
            found
        };
        assert_eq!(needs_with(&baseline::tunables(level, "")), (level, BTreeSet::new()));
        assert!(needs_with("").0.has("avx2"));
    }
}
