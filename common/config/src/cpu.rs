//! CPU features of this node.

use anyhow::{Context, Result, bail};
use mosix_model::Features;

/// CPUID leaf with the size of the XSAVE area.
const STATE_LEAF: u32 = 0xd;

/// Features common to all CPUs of this machine, except those listed in `without`.
///
/// # Errors
/// `/proc/cpuinfo` cannot be read or lists no features.
pub fn features(without: &[String]) -> Result<Features> {
    let text = std::fs::read_to_string("/proc/cpuinfo").context("cannot read /proc/cpuinfo")?;
    let found = common_to_all(&text, without);
    if found == Features::default() {
        bail!("/proc/cpuinfo lists no CPU features");
    }
    Ok(Features { state_bytes: state_bytes(), ..found })
}

fn common_to_all(cpuinfo: &str, without: &[String]) -> Features {
    let of_each = cpuinfo.lines().filter_map(|line| Some(line.strip_prefix("flags")?.split_once(':')?.1));
    let of_each =
        of_each.map(|flags| Features::of_flags(flags.split_ascii_whitespace().filter(|flag| !without.iter().any(|one| one == flag))));
    let common = of_each.map(|features| features.instructions).reduce(|all, one| all & one);
    Features::of_bits(common.unwrap_or(0))
}

/// Size of the XSAVE area for the registers that the kernel has enabled; 0 without XSAVE.
fn state_bytes() -> u16 {
    use std::arch::x86_64::{__cpuid, __cpuid_count};
    let size = if __cpuid(0).eax < STATE_LEAF { 0 } else { __cpuid_count(STATE_LEAF, 0).ebx };
    u16::try_from(size).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_weakest_cpu_counts_and_what_is_taken_away_does_not() {
        let text = "processor\t: 0\nflags\t\t: fpu avx avx2 sse4_2\nbugs\t\t: avx512f\n\nprocessor\t: 1\nflags\t\t: fpu avx sse4_2\n";
        assert_eq!(common_to_all(text, &[]), Features::of_flags(["avx", "sse4_2"]));
        assert_eq!(common_to_all(text, &["avx".into()]), Features::of_flags(["sse4_2"]));
        assert_eq!(common_to_all("", &[]), Features::default());
    }

    #[test]
    fn this_machine_can_run_what_is_started_here() {
        let own = features(&[]).unwrap();
        assert!(own.covers(own) && own.instructions != 0, "{own}");
        // Compares with the detection of the standard library.
        assert_eq!(own.covers(Features::of_flags(["avx2"])), std::arch::is_x86_feature_detected!("avx2"));
        assert_eq!(own.state_bytes >= 576, std::arch::is_x86_feature_detected!("xsave"), "{}", own.state_bytes);
    }
}
