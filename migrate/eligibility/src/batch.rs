//! Recognizes the jobs of batch systems by their cgroups.
//!
//! A batch system limits, accounts and suspends a job through its cgroup. A guest runs in a cgroup of its holder, and would escape all that.

use mosix_sys::procfs;

/// Each system with the first words of its cgroups' names. They include its services, which contain the jobs if these get no cgroups of their own.
const SYSTEMS: [(&str, &[&str]); 5] = [
    ("Slurm", &["slurm", "slurmd", "slurmstepd"]),
    ("HTCondor", &["condor", "htcondor"]),
    ("PBS or Torque", &["pbs", "pbspro", "openpbs", "torque"]),
    ("Grid Engine", &["sge", "sgeexecd", "uge", "gridengine"]),
    ("LSF", &["lsf", "lsfd"]),
];

/// The name of the batch system in whose cgroup the process runs, in any hierarchy of cgroup v1 or v2.
#[must_use]
pub fn system_of(pid: i32) -> Option<&'static str> {
    system_in(&procfs::text(pid, "cgroup").ok()?)
}

/// `cgroups` has lines of the form `ID:CONTROLLERS:PATH`.
fn system_in(cgroups: &str) -> Option<&'static str> {
    let paths = cgroups.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    // The units of a user's own service manager can have any name.
    paths.flat_map(|path| path.split('/').take_while(|name| !name.starts_with("user@"))).find_map(owner_of)
}

fn owner_of(cgroup: &str) -> Option<&'static str> {
    // With several slurmd on one machine, the node's name comes first.
    let word =
        if cgroup.ends_with("_slurmstepd.scope") { "slurmstepd" } else { cgroup.split(|c: char| !c.is_ascii_alphabetic()).next()? };
    SYSTEMS.iter().find(|(_, words)| words.iter().any(|known| known.eq_ignore_ascii_case(word))).map(|(system, _)| *system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_are_recognized_in_each_hierarchy() {
        for (path, system) in [
            ("/system.slice/slurmstepd.scope/job_7/step_0/user/task_0", "Slurm"),
            ("/system.slice/ws1_slurmstepd.scope/job_7", "Slurm"),
            ("/slurm_ws1/uid_1000/job_7/step_batch", "Slurm"),
            ("/system.slice/slurmd.service", "Slurm"),
            ("/htcondor/condor_var_lib_condor_execute_slot1_1@ws1", "HTCondor"),
            ("/system.slice/condor.service", "HTCondor"),
            ("/pbs_jobs.service/jobid/7.server", "PBS or Torque"),
            ("/torque/7.server", "PBS or Torque"),
            ("/UGE/7.1", "Grid Engine"),
            ("/system.slice/gridengine-exec.service", "Grid Engine"),
            ("/lsf/cluster1/job.7.4711.1700000000", "LSF"),
        ] {
            assert_eq!(system_in(&format!("0::{path}\n")), Some(system), "{path}");
            assert_eq!(system_in(&format!("5:pids:/\n4:cpu,cpuacct:{path}\n0::/\n")), Some(system), "{path}");
        }
    }

    #[test]
    fn similar_names_do_not_count() {
        for path in ["/", "/user.slice/user-1000.slice/session-3.scope", "/system.slice/pbsync.service", "/user@1000.service/torque.scope"]
        {
            assert_eq!(system_in(&format!("0::{path}\n")), None, "{path}");
        }
    }
}
