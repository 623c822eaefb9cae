//! The limit on CPU time (`RLIMIT_CPU`). The kernel counts what a process uses from its start, and so does it for a copy: what the original has used is taken off
//! the limit.

use std::collections::HashMap;
use std::path::Path;

use super::ImageError;
use super::cores::Cores;
use super::messages::Rlimit;

const CPU_TIME: usize = libc::RLIMIT_CPU as usize;
const UNLIMITED: u64 = u64::MAX;

/// Takes off what the processes have used, in seconds by their numbers, from their limits in the image folder `dir`.
///
/// # Errors
/// An image cannot be read or written.
pub fn take_off(dir: &Path, used_s: &HashMap<i32, u64>) -> Result<(), ImageError> {
    let mut cores = Cores::read(dir)?;
    for (thread, core) in cores.edit() {
        let limit = core.tc.as_mut().and_then(|task| task.rlimits.as_mut()?.rlimits.get_mut(CPU_TIME));
        if let (Some(limit), Some(used_s)) = (limit, used_s.get(&thread)) {
            *limit = less(*limit, *used_s);
        }
    }
    cores.save()
}

/// At 0 the kernel would take it for 1.
fn less(limit: Rlimit, used_s: u64) -> Rlimit {
    let less = |limit_s: u64| if limit_s == UNLIMITED { UNLIMITED } else { limit_s.saturating_sub(used_s).max(1) };
    Rlimit { cur: less(limit.cur), max: less(limit.max) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::cores;
    use crate::images::messages::{Core, TaskCore, TaskRlimits};

    #[test]
    fn only_the_limit_on_cpu_time_gets_less() {
        let dir = tempfile::tempdir().unwrap();
        let limit = |cur, max| Rlimit { cur, max };
        let core = |first| {
            let rlimits = Some(TaskRlimits { rlimits: vec![first, limit(50, 60)] });
            Core { tc: Some(TaskCore { rlimits, ..TaskCore::default() }), ..Core::default() }
        };
        for (before, after) in [(limit(100, UNLIMITED), limit(70, UNLIMITED)), (limit(20, 40), limit(1, 10))] {
            cores::write(dir.path(), 7, core(before));
            take_off(dir.path(), &HashMap::from([(8, 5)])).unwrap();
            assert_eq!(cores::of_thread(dir.path(), 7).unwrap(), core(before), "of another process");
            take_off(dir.path(), &HashMap::from([(7, 30)])).unwrap();
            assert_eq!(cores::of_thread(dir.path(), 7).unwrap(), core(after));
        }
    }
}
