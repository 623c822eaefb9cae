//! Chooses the size at which a job needs a certain CPU time on this machine.

/// The sizes of the two trial runs, in percent.
pub(super) const TRIALS: [u32; 2] = [40, 120];
pub(super) const MAX_SIZE: u32 = 10_000;
/// Scripts round their sizes down.
const MARGIN: f64 = 1.05;
/// If noise in a long start-up hides the growth, at least this fraction of the second trial is taken to depend on the size.
const MIN_GROWTH: f64 = 0.1;

/// The size for `wanted_s` CPU seconds, given those of the [`TRIALS`].
pub(super) fn size_for(wanted_s: f64, [small_s, large_s]: [f64; 2]) -> u32 {
    let [small, large] = TRIALS.map(f64::from);
    let per_percent_s = (large_s - small_s).max(MIN_GROWTH * large_s) / (large - small);
    ((large + (MARGIN * wanted_s - large_s) / per_percent_s).round() as u32).clamp(TRIALS[0], MAX_SIZE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_up_is_not_scaled_and_the_size_is_bounded() {
        assert_eq!(
            [[4.0, 12.0], [14.0, 22.0], [21.0, 20.0], [90.0, 200.0], [0.0, 0.0]].map(|used_s| size_for(60.0, used_s)),
            [630, 530, 1840, 40, MAX_SIZE]
        );
    }
}
