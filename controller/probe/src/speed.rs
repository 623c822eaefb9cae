//! How fast a CPU of this node is: by doing a fixed piece of work.
//!
//! The work is a chain of multiplications with loads from a table that fits the first cache: what ordinary programs do, without the
//! parts (memory, vectors) in which machines differ most. It is done several times, and the best counts: the first rounds bring the
//! clock frequency up, and whoever interrupts makes a round slower, never faster. Measured is the thread's CPU time, so that other processes do not
//! matter. What a hypervisor steals later is told by [`crate::Sample::steal`], and a clock that is slowed down by [`crate::Sample::clock`].
//!
//! The result is rounded to steps of about 9 %: two equal machines should be equal.

use nix::time::{ClockId, clock_gettime};
use std::{fs, hint::black_box, path::Path, time::Duration};

/// Steps of a round: some ms.
const STEPS: u32 = 1 << 20;
/// Rounds.
const ROUNDS: u32 = 12;
/// ns for a step at speed 1.0: about a server core of 2020 with 3 GHz.
const REFERENCE_STEP_NS: f64 = 4.0;
/// Rounded to 2^(1/8).
const STEPS_PER_DOUBLING: f64 = 8.0;
/// Folders with the limits of the clock, one for the CPUs that share one.
const LIMITS: &str = "/sys/devices/system/cpu/cpufreq";
/// Entries of the table; 16 KiB.
const TABLE: usize = 2048;

/// Measures this node's speed; about 1.0 for a server core of 2020. Takes some 50 ms.
#[must_use]
pub fn measure() -> f64 {
    let mut table = [0u64; TABLE];
    table.iter_mut().zip(1u64..).for_each(|(entry, number)| *entry = number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    rounded(speed(typical((0..ROUNDS).map(|_| round(&mut table)).collect())))
}

/// The best round, unless all but the slowest one take much longer on average: a short round can fit between two pauses of a hypervisor's quota.
fn typical(mut rounds: Vec<Duration>) -> Duration {
    rounds.sort_unstable();
    rounds.pop();
    let (best, mean) = (rounds.first().copied().unwrap_or_default(), rounds.iter().sum::<Duration>() / (ROUNDS - 1));
    if mean > best * 5 / 4 { mean } else { best }
}

/// How many times longer than on an ordinary server this kernel takes for what a move mostly consists of: reading `/proc`. At least 1.
#[must_use]
pub fn kernel_slowness() -> f64 {
    const REFERENCE: Duration = Duration::from_micros(25);
    let read = |_| {
        let before = cpu_time();
        let _ = fs::read("/proc/self/status");
        cpu_time().saturating_sub(before)
    };
    (0..ROUNDS).map(read).min().unwrap_or_default().div_duration_f64(REFERENCE).max(1.0)
}

/// How fast the CPUs' clocks may go now, as a share of their highest frequency: less when they are too hot, or save power. 1 where the kernel does not tell.
#[must_use]
pub fn clock() -> f64 {
    clock_in(Path::new(LIMITS))
}

fn clock_in(limits: &Path) -> f64 {
    let read = |folder: &Path, name| fs::read_to_string(folder.join(name)).ok()?.trim().parse::<f64>().ok().filter(|khz| *khz > 0.0);
    let share = |folder: &Path| Some((read(folder, "scaling_max_freq")? / read(folder, "cpuinfo_max_freq")?).min(1.0));
    let shares: Vec<f64> = fs::read_dir(limits).into_iter().flatten().flatten().filter_map(|entry| share(&entry.path())).collect();
    if shares.is_empty() { 1.0 } else { shares.iter().sum::<f64>() / shares.len() as f64 }
}

/// CPU time of a round.
fn round(table: &mut [u64; TABLE]) -> Duration {
    let before = cpu_time();
    let mut state = 1u64;
    for _ in 0..STEPS {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        let at = (state >> 40) as usize % TABLE;
        state ^= table[at];
        table[at] = state.rotate_left(9);
    }
    black_box(state);
    cpu_time().saturating_sub(before)
}

fn cpu_time() -> Duration {
    // Cannot fail for this clock.
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

fn speed(round: Duration) -> f64 {
    let step_ns = round.as_nanos() as f64 / f64::from(STEPS);
    if step_ns > 0.0 { REFERENCE_STEP_NS / step_ns } else { 1.0 }
}

/// In steps so large that two equal machines are equal.
pub fn rounded(speed: f64) -> f64 {
    ((speed.log2() * STEPS_PER_DOUBLING).round() / STEPS_PER_DOUBLING).exp2()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_the_time_is_twice_the_speed() {
        let reference = Duration::from_nanos((f64::from(STEPS) * REFERENCE_STEP_NS) as u64);
        assert!((speed(reference) - 1.0).abs() < 1e-6 && (speed(reference / 2) - 2.0).abs() < 1e-6);
        assert_eq!(speed(Duration::ZERO), 1.0);
    }

    #[test]
    fn small_differences_are_rounded_away() {
        assert_eq!((rounded(0.97), rounded(1.03), rounded(2.05)), (1.0, 1.0, 2.0));
        assert!(rounded(1.2) > 1.1 && rounded(1.2) < 1.3);
    }

    #[test]
    fn a_slower_clock_is_told_as_a_share() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(clock_in(dir.path()), 1.0);
        for (policy, now, most) in [("policy0", "1500000\n", "3000000\n"), ("policy1", "3000000\n", "3000000\n"), ("odd", "x", "0")] {
            let folder = dir.path().join(policy);
            fs::create_dir(&folder).unwrap();
            fs::write(folder.join("scaling_max_freq"), now).unwrap();
            fs::write(folder.join("cpuinfo_max_freq"), most).unwrap();
        }
        assert_eq!(clock_in(dir.path()), 0.75);
        assert!((0.01..=1.0).contains(&clock()));
    }

    #[test]
    fn this_machine_has_a_speed() {
        let speed = measure();
        println!("{speed}");
        assert!(speed > 0.001 && speed < 1000.0);
    }
}
