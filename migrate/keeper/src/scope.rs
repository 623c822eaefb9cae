//! Which processes form a job: all that one command has started below a *launcher*, such as an interactive shell, sshd, tmux or cron. A script
//! or a part of a pipeline that stayed behind would die with the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, Result, bail};
use mosix_eligibility::eligible::is_named;
use mosix_eligibility::judging::is_ours;
use mosix_sys::procfs::{self, Stat};

/// Programs that serve a session, and have no work of their own to lose.
const LAUNCHERS: &str = "sshd* tmux* screen SCREEN mosh-server login agetty su sudo runuser cron crond atd systemd* (sd-pam) init dbus* \
    ssh-agent gpg-agent xterm konsole gnome-terminal*";
/// These are launchers if they are interactive.
const SHELLS: &str = "bash sh dash zsh fish ksh* tcsh csh";
/// systemd starts any other service again after a reboot.
const SERVICES_WITH_JOBS: &str = "cron.service crond.service atd.service ssh.service sshd.service mosixd.service run-* gnome-terminal*";
const MAX_COMMAND_CHARS: usize = 200;

fn is_among(patterns: &str, name: &str) -> bool {
    patterns.split_ascii_whitespace().any(|pattern| is_named(pattern, name))
}

#[derive(Debug, Clone, Default)]
struct Process {
    ppid: i32,
    pgid: i32,
    sid: i32,
    uid: u32,
    name: String,
    started: u64,
    is_launcher: bool,
    /// The last part of the path of its cgroup.
    unit: String,
    /// Inodes of the pipes that it reads, and of those that it writes.
    pipes: [BTreeSet<u64>; 2],
}

impl Process {
    fn read(pid: i32) -> Option<Self> {
        let (stat, status) = (Stat::of_thread(pid, pid).ok()?, procfs::leader_text(pid, "status").ok()?);
        if stat.is_kernel_thread() || stat.has_exited() && procfs::number(&status, "Threads") == Some(1) {
            return None;
        }
        let mut pipes = [BTreeSet::new(), BTreeSet::new()];
        for link in procfs::fds(pid).unwrap_or_default().into_iter().map(|fd| format!("/proc/{pid}/fd/{fd}")) {
            let inode = || std::fs::read_link(&link).ok()?.to_str()?.strip_prefix("pipe:[")?.strip_suffix(']')?.parse::<u64>().ok();
            if let Some((inode, link)) = inode().and_then(|inode| Some((inode, std::fs::symlink_metadata(&link).ok()?))) {
                pipes[usize::from(link.mode() & 0o200 != 0)].insert(inode);
            }
        }
        // Job control needs that. A command substitution has it, too, but leads no process group.
        let is_interactive =
            procfs::hex(&status, "SigIgn")? >> (libc::SIGTTOU - 1) & 1 == 1 && stat.pgid() == Some(pid) && !runs_command(pid);
        let (name, cgroup) = (stat.name().to_owned(), procfs::cgroup(pid).unwrap_or_default());
        let is_server =
            (is_ours(&name) || is_among(LAUNCHERS, &name)) && !is_script(&name, &procfs::text(pid, "cmdline").unwrap_or_default());
        Some(Self {
            ppid: stat.ppid()?,
            pgid: stat.pgid()?,
            sid: stat.session()?,
            uid: procfs::list(procfs::field(&status, "Uid")?).next()?,
            started: stat.start_ticks()?,
            is_launcher: pid == 1 || is_server || is_interactive && is_among(SHELLS, &name),
            unit: cgroup.rsplit('/').next().unwrap_or_default().to_owned(),
            name,
            pipes,
        })
    }

    fn feeds(&self, other: &Self) -> bool {
        !self.pipes[1].is_disjoint(&other.pipes[0])
    }
}

/// Whether a process has its `name` from a script, whose path follows the interpreter and one optional argument.
fn is_script(name: &str, command_line: &str) -> bool {
    let mut is_named = command_line.split_terminator('\0').map(|word| word.rsplit('/').next().is_some_and(|last| last.starts_with(name)));
    is_named.next() == Some(false) && is_named.take(2).any(|it| it)
}

/// Whether a shell has a script or `-c COMMAND` as its last argument. tmux starts such shells with SIGTTOU ignored.
fn runs_command(pid: i32) -> bool {
    let line = procfs::text(pid, "cmdline").unwrap_or_default();
    let words: Vec<&str> = line.split_terminator('\0').collect();
    words.windows(2).any(|pair| !pair[1].starts_with('-') && !["--rcfile", "--init-file"].contains(&pair[0]))
}

/// All processes of this node.
#[derive(Debug)]
pub struct Table(BTreeMap<i32, Process>);

impl Table {
    /// The process that asks, its ancestors and the readers of its output belong to no job.
    pub fn read(client: Option<i32>) -> Result<Self> {
        Ok(Self(procfs::pids()?.into_iter().filter_map(|pid| Some((pid, Process::read(pid)?))).collect()).asked_by(client))
    }

    fn asked_by(mut self, client: Option<i32>) -> Self {
        let mut own: Vec<i32> = client.into_iter().flat_map(|client| self.line(client)).collect();
        let mut writers: Vec<i32> = own.first().copied().into_iter().collect();
        while let Some(writer) = writers.pop() {
            let readers = self.0.iter().filter(|(pid, it)| !own.contains(pid) && !it.is_launcher && self.0[&writer].feeds(it));
            writers.extend(readers.map(|(pid, _)| *pid));
            own.extend(&writers);
        }
        self.0.iter_mut().for_each(|(pid, process)| process.is_launcher |= own.contains(pid));
        self
    }

    /// A process and its ancestors.
    fn line(&self, pid: i32) -> impl Iterator<Item = i32> {
        std::iter::successors(Some(pid), |pid| Some(self.0.get(pid)?.ppid)).take_while(|pid| self.0.contains_key(pid)).take(self.0.len())
    }

    /// The keeper above this process.
    pub fn keeper_of(&self, pid: i32) -> Option<i32> {
        self.line(pid).skip(1).find(|above| (self.0[above].uid, self.0[above].name.as_str()) == (0, crate::NAME))
    }

    /// Its real user ID.
    pub fn owner(&self, pid: i32) -> Option<u32> {
        self.0.get(&pid).map(|process| process.uid)
    }

    /// The children of a process, by PID.
    pub fn children(&self, parent: i32) -> Vec<i32> {
        self.0.iter().filter(|(_, process)| process.ppid == parent).map(|(pid, _)| *pid).collect()
    }

    /// These processes and their descendants, parents first.
    pub fn trees(&self, roots: &[i32]) -> Vec<i32> {
        let mut all: Vec<(usize, i32)> =
            self.0.keys().filter_map(|pid| Some((self.line(*pid).position(|it| roots.contains(&it))?, *pid))).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, pid)| pid).collect()
    }

    /// The highest process of the tree that this one is part of.
    fn top(&self, pid: i32) -> Option<i32> {
        let uid = self.owner(pid)?;
        self.line(pid).take_while(|above| !self.0[above].is_launcher && self.0[above].uid == uid).last()
    }

    /// The roots of the job of this process, oldest first.
    pub fn job_of(&self, pid: i32) -> Result<Vec<i32>> {
        let process = self.0.get(&pid).with_context(|| format!("there is no process {pid} here"))?;
        let Some(top) = self.top(pid) else {
            bail!("process {pid} ({}) is no job: it is an interactive shell, serves a session, or runs this command", process.name);
        };
        let mut roots = vec![top];
        loop {
            let members = self.trees(&roots);
            let is_tied = |(pid, other): &(&i32, &Process)| {
                let ties = |member: &i32| {
                    let one = &self.0[member];
                    one.pgid == other.pgid && [*member, **pid].contains(&one.pgid) || one.feeds(other) || other.feeds(one)
                };
                other.uid == process.uid && !members.contains(pid) && members.iter().any(ties)
            };
            let is_beside = |other: &i32| self.0[other].sid == self.0[&top].sid && !self.line(top).any(|above| above == *other);
            let Some(next) = self.0.iter().filter(is_tied).filter_map(|(pid, _)| self.top(*pid)).find(is_beside) else { break };
            roots.push(next);
        }
        roots.sort_by_key(|root| (self.0[root].started, *root));
        Ok(roots)
    }

    /// The roots of all jobs without a keeper: those of login sessions, of cron, and of users from `min_uid` on, and those that `have_moved`.
    pub fn jobs(&self, min_uid: u32, have_moved: &[i32]) -> Vec<Vec<i32>> {
        let counts = |pid: &i32| {
            let Process { unit, uid, .. } = &self.0[pid];
            let is_job = is_among(SERVICES_WITH_JOBS, unit) && unit != "mosixd.service" || is_among("session-* tmux-spawn-*", unit);
            let is_service = unit.ends_with(".service") && !is_among(SERVICES_WITH_JOBS, unit);
            let is_guest = self.line(*pid).any(|above| (self.0[&above].uid, self.0[&above].name.as_str()) == (0, "mosix-agent"));
            !is_guest && !is_service && self.keeper_of(*pid).is_none() && (is_job || *uid >= min_uid || have_moved.contains(pid))
        };
        let (mut all, mut seen) = (Vec::new(), BTreeSet::new());
        let firsts: Vec<i32> = self.0.keys().copied().filter(|pid| !self.0.contains_key(&self.0[pid].ppid)).collect();
        for pid in self.trees(&firsts).into_iter().filter(counts) {
            if let Some(Ok(roots)) = (!seen.contains(&pid)).then(|| self.job_of(pid)) {
                seen.extend(self.trees(&roots));
                all.push(roots);
            }
        }
        all
    }
}

/// The command line of a pipeline, shortened.
pub fn command(roots: &[i32]) -> String {
    let line = |pid: &i32| procfs::text(pid, "cmdline").unwrap_or_default().replace('\0', " ");
    let all = roots.iter().map(line).collect::<Vec<_>>().join(" | ");
    all.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(MAX_COMMAND_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An interactive shell (10) with `script.sh | sort` (20 to 22), another job (30), and `mosixctl | tee` (40, 41); a service (50).
    fn table() -> Table {
        let process = |ppid, pgid, reads: &[u64], writes: &[u64]| {
            let pipes = [reads, writes].map(|inodes| inodes.iter().copied().collect());
            Process { ppid, pgid, sid: 10, uid: 1000, pipes, ..Process::default() }
        };
        let all = [
            (10, Process { is_launcher: true, ..process(1, 10, &[], &[]) }),
            (20, process(10, 20, &[], &[7])),
            (21, process(10, 20, &[7], &[])),
            (22, process(20, 20, &[], &[])),
            (30, process(10, 30, &[], &[])),
            (40, process(10, 40, &[], &[8])),
            (41, process(10, 40, &[8], &[])),
            (50, Process { unit: "web.service".into(), sid: 50, ..process(1, 50, &[], &[]) }),
        ];
        Table(all.into()).asked_by(Some(40))
    }

    #[test]
    fn a_job_is_a_whole_pipeline_with_its_scripts() {
        assert_eq!([20, 21, 22].map(|pid| table().job_of(pid).unwrap()), [[20, 21]; 3]);
        assert!(table().job_of(10).is_err() && table().job_of(41).is_err());
    }

    #[test]
    fn a_script_with_the_name_of_a_launcher_is_none() {
        assert!(is_script("mosix-test.sh", "/bin/sh\0./mosix-test.sh\0") && is_script("screen", "/usr/bin/perl\0-w\0/srv/screen\0"));
        assert!(!is_script("screen", "screen\0-S\0screen\0") && !is_script("tmux: server", "tmux\0new\0"));
    }

    #[test]
    fn shells_services_and_the_asking_command_are_no_jobs() {
        assert_eq!(table().jobs(1000, &[]), [vec![20, 21], vec![30]]);
        assert_eq!(table().jobs(1001, &[30]), [[30]]);
    }
}
