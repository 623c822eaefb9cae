//! Reduces a program that differs to the steps that matter.

/// Removes ever smaller runs of steps, but never the last step, as long as `still_differs` holds for the rest.
pub(super) fn shrink<T: Clone, E>(mut steps: Vec<T>, mut still_differs: impl FnMut(&[T]) -> Result<bool, E>) -> Result<Vec<T>, E> {
    let mut run = steps.len().div_ceil(2).max(1);
    loop {
        let before = steps.len();
        let mut end = before.saturating_sub(1);
        while end > 0 {
            let start = end.saturating_sub(run);
            let rest = [&steps[..start], &steps[end..]].concat();
            if still_differs(&rest)? {
                steps = rest;
            }
            end = start;
        }
        if run == 1 && steps.len() == before {
            return Ok(steps);
        }
        run = run.div_ceil(2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_needed_steps_and_the_last_one_remain() {
        let needs = |steps: &[u32]| Ok::<_, ()>([3, 17].iter().all(|step| steps.contains(step)));
        assert_eq!(shrink((0..40).collect(), needs), Ok(vec![3, 17, 39]));
        assert_eq!(shrink(vec![5], needs), Ok(vec![5]));
    }
}
