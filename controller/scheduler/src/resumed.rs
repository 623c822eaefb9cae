//! Jobs that have resumed in a PID namespace are processes of this home, unlike guests and containers.

use std::collections::BTreeSet;

use mosix_probe::ProcessSample;
use mosix_sys::job_namespace::INIT_NAME;

use crate::process_tree::Family;

/// Clears [`ProcessSample::nested`] for the processes of such jobs.
pub(crate) fn count_as_native(processes: &mut [ProcessSample]) {
    if !processes.iter().any(|process| is_init(process) && is_keeper(process)) {
        return;
    }
    let family = Family::new(processes);
    let is_resumed = |process: &&ProcessSample| {
        let mut inits = family.line(process).filter(|member| is_init(member));
        inits.next().is_some_and(is_keeper) && inits.next().is_none()
    };
    let resumed: BTreeSet<u32> = processes.iter().filter(is_resumed).map(|process| process.pid).collect();
    for process in processes {
        process.nested &= !resumed.contains(&process.pid);
    }
}

fn is_init(process: &ProcessSample) -> bool {
    process.nested && process.inner_pid == 1
}

fn is_keeper(process: &ProcessSample) -> bool {
    process.uid == 0 && &*process.comm == INIT_NAME
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_namespace_of_a_keeper_of_this_node_counts() {
        let init = |pid, ppid, uid, name: &str| ProcessSample {
            pid,
            ppid,
            uid,
            comm: name.into(),
            inner_pid: 1,
            nested: true,
            ..Default::default()
        };
        let child = |pid, ppid| ProcessSample { inner_pid: 500, ..init(pid, ppid, 1000, "job") };
        let job = [init(10, 1, 0, INIT_NAME), child(11, 10), child(12, 11)];
        let sandbox_of_job = [init(20, 12, 1000, "bwrap"), child(21, 20)];
        let namesake = [init(30, 1, 1000, INIT_NAME), child(31, 30)];
        let job_of_container = [init(40, 1, 0, "init"), init(41, 40, 0, INIT_NAME), child(42, 41)];
        let mut all = [&job[..], &sandbox_of_job, &namesake, &job_of_container].concat();
        count_as_native(&mut all);
        let native: Vec<u32> = all.iter().filter(|process| !process.nested).map(|process| process.pid).collect();
        assert_eq!(native, [10, 11, 12]);
    }
}
