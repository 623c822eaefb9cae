//! Which processes form a job: all that one command has started below a *launcher*, such as an interactive shell, sshd, tmux or cron. A script
//! or a part of a pipeline that stayed behind would die with the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use mosix_eligibility::eligible::is_named;
use mosix_sys::procfs::{self, Stat};

use crate::links::tcp;
use crate::shell;

/// Programs that serve a session, and have no work of their own to lose.
const LAUNCHERS: &str = "sshd sshd-* tmux screen screen-* mosh-server login agetty su sudo runuser cron crond atd systemd systemd-* init \
    dbus-* ssh-agent gpg-agent xterm konsole gnome-terminal*";
const OURS: &str = "mosixd mosixctl mosix-shim mosix-agent mosix-lab criu";
/// Where distributions install launchers.
const SYSTEM: [&str; 7] = ["/usr/bin", "/usr/sbin", "/usr/lib", "/usr/libexec", "/bin", "/sbin", "/lib"];
/// systemd starts any other service again after a reboot.
const SERVICES_WITH_JOBS: &str = "cron.service crond.service atd.service ssh.service sshd.service mosixd.service run-* gnome-terminal*";
const MAX_COMMAND_CHARS: usize = 200;

pub(crate) fn is_among(patterns: &str, name: &str) -> bool {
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
    /// It is an interactive shell.
    is_shell: bool,
    /// It is a `mosixctl` that waits for a saved job.
    awaits_job: bool,
    /// The last part of the path of its cgroup.
    unit: String,
    /// Inodes of the pipes that it reads, and of those that it writes.
    pipes: [BTreeSet<u64>; 2],
    sockets: BTreeSet<u64>,
}

impl Process {
    fn read(pid: i32) -> Option<Self> {
        let (stat, status) = (Stat::of_thread(pid, pid).ok()?, procfs::leader_text(pid, "status").ok()?);
        if stat.is_kernel_thread() || stat.has_exited() && procfs::number(&status, "Threads") == Some(1) {
            return None;
        }
        let (mut pipes, mut sockets, mut has_pty) = ([BTreeSet::new(), BTreeSet::new()], BTreeSet::new(), false);
        for link in procfs::fds(pid).unwrap_or_default().into_iter().map(|fd| format!("/proc/{pid}/fd/{fd}")) {
            let Ok(target) = std::fs::read_link(&link) else { continue };
            let inode = |kind| target.to_str()?.strip_prefix(kind)?.strip_suffix(']')?.parse::<u64>().ok();
            if let Some((inode, link)) = inode("pipe:[").and_then(|inode| Some((inode, std::fs::symlink_metadata(&link).ok()?))) {
                pipes[usize::from(link.mode() & 0o200 != 0)].insert(inode);
            }
            sockets.extend(inode("socket:["));
            has_pty |= target.starts_with("/dev") && target.ends_with("ptmx");
        }
        let (name, cgroup) = (stat.name().to_owned(), procfs::cgroup(pid).unwrap_or_default());
        let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        let arguments = procfs::memory_text(pid, "cmdline").unwrap_or_default();
        let has_title = name.starts_with("tmux: ") || arguments.starts_with(&format!("{name}: "));
        let is_shell = !arguments.is_empty() && shell::is_interactive(pid);
        Some(Self {
            ppid: stat.ppid()?,
            pgid: stat.pgid()?,
            sid: stat.session()?,
            uid: procfs::list(procfs::field(&status, "Uid")?).next()?,
            started: stat.start_ticks()?,
            is_launcher: pid == 1 || is_shell || is_launcher(&program, has_pty || has_title),
            is_shell,
            awaits_job: name == "mosixctl" && awaits_job(&arguments),
            unit: cgroup.rsplit('/').next().unwrap_or_default().to_owned(),
            name,
            pipes,
            sockets,
        })
    }

    /// Whether a person has started it, at a login or through cron.
    fn is_of_user(&self, min_uid: u32) -> bool {
        let is_scheduled = is_among(SERVICES_WITH_JOBS, &self.unit) && self.unit != "mosixd.service";
        self.uid >= min_uid || is_scheduled || is_among("session-* tmux-spawn-*", &self.unit)
    }

    fn feeds(&self, other: &Self) -> bool {
        !self.pipes[1].is_disjoint(&other.pipes[0])
    }
}

/// A user's own program may have the name of a launcher. It counts as one only if it `acts_as_one`.
fn is_launcher(program: &Path, acts_as_one: bool) -> bool {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    let name = name.trim_end_matches(" (deleted)");
    is_among(OURS, name) || is_among(LAUNCHERS, name) && (acts_as_one || SYSTEM.iter().any(|dir| program.starts_with(dir)))
}

/// The stand-in of a shell does not count, because a drain has just put it there.
fn awaits_job(arguments: &str) -> bool {
    let has = |patterns| arguments.split('\0').any(|word| is_among(patterns, word));
    has("attach wait logs fetch") && !has("--shell --watchdog=*")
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
        for (_, process) in self.0.iter_mut().filter(|(pid, _)| own.contains(pid)) {
            (process.is_launcher, process.is_shell) = (true, false);
        }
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

    /// The arguments of kill(2) that reach exactly these processes. A whole process group gets its signal in one step, as from a terminal.
    pub fn kill_targets(&self, pids: &[i32]) -> Vec<i32> {
        let chosen: BTreeSet<i32> = pids.iter().copied().collect();
        let mixed: BTreeSet<i32> = self.0.iter().filter(|(pid, _)| !chosen.contains(pid)).map(|(_, other)| other.pgid).collect();
        let group = |pid: &i32| self.0.get(pid).map(|process| process.pgid).filter(|pgid| *pgid > 1 && !mixed.contains(pgid));
        let mut seen = BTreeSet::new();
        pids.iter().map(|pid| group(pid).map_or(*pid, |pgid| -pgid)).filter(|target| seen.insert(*target)).collect()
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

    /// Makes an interactive shell part of the job below it.
    pub fn include_shell(&mut self, pid: i32) {
        self.0.entry(pid).and_modify(|process| process.is_launcher &= !process.is_shell);
    }

    /// Does that with the shells that have commands left. Returns those that cannot be saved, because they wait for a job through a
    /// program such as sudo.
    pub fn include_busy_shells(&mut self, min_uid: u32) -> Vec<i32> {
        let shells = self.0.iter().filter(|(pid, it)| it.is_shell && it.is_launcher && self.ends_for_good(**pid));
        let mut shells: Vec<i32> = shells.map(|(pid, _)| *pid).collect();
        // A shell can be saved only with those below it.
        shells.sort_by_cached_key(|pid| std::cmp::Reverse(self.line(*pid).count()));
        let mut unsavable = Vec::new();
        for pid in shells {
            let below: Vec<&Process> = self.trees(&[pid]).iter().skip(1).map(|pid| &self.0[pid]).collect();
            let is_plain = below.iter().all(|it| !it.is_launcher && it.uid == self.0[&pid].uid);
            // Not so with a nested login, or the client of tmux.
            let waits_for_job = !below.iter().any(|it| it.is_shell) && below.iter().any(|it| !it.is_launcher || it.awaits_job);
            if !self.0[&pid].is_of_user(min_uid) || !(is_plain || waits_for_job) || !shell::has_commands_left(pid) {
                continue;
            }
            if is_plain { self.include_shell(pid) } else { unsavable.push(pid) }
        }
        unsavable
    }

    /// Whether nothing brings this process back after a reboot: it is no service or guest, and has no keeper.
    fn ends_for_good(&self, pid: i32) -> bool {
        let unit = &self.0[&pid].unit;
        let is_service = unit.ends_with(".service") && !is_among(SERVICES_WITH_JOBS, unit);
        let is_guest = self.line(pid).any(|above| (self.0[&above].uid, self.0[&above].name.as_str()) == (0, "mosix-agent"));
        !is_guest && !is_service && self.keeper_of(pid).is_none()
    }

    /// The roots of all jobs without a keeper: those of login sessions, of cron, and of users from `min_uid` on, those that `have_moved`,
    /// and those with a TCP connection to another job.
    pub fn jobs(&self, min_uid: u32, have_moved: &[i32]) -> Vec<Vec<i32>> {
        let firsts: Vec<i32> = self.0.keys().copied().filter(|pid| !self.0.contains_key(&self.0[pid].ppid)).collect();
        let candidates: Vec<i32> = self.trees(&firsts).into_iter().filter(|pid| self.ends_for_good(*pid)).collect();
        let mut members: BTreeSet<i32> = self.0.keys().copied().filter(|pid| self.keeper_of(*pid).is_some()).collect();
        let (mut all, peers) = (Vec::new(), tcp::local_peers());
        loop {
            let sockets = members.iter().flat_map(|pid| &self.0[pid].sockets);
            let connected: BTreeSet<u64> = sockets.filter_map(|socket| peers.get(socket).copied()).collect();
            let before = all.len();
            for (pid, process) in candidates.iter().map(|pid| (pid, &self.0[pid])) {
                let counts = process.is_of_user(min_uid) || have_moved.contains(pid) || !process.sockets.is_disjoint(&connected);
                if let Some(Ok(roots)) = (counts && !members.contains(pid)).then(|| self.job_of(*pid)) {
                    members.extend(self.trees(&roots));
                    all.push(roots);
                }
            }
            if all.len() == before {
                return all;
            }
        }
    }
}

/// The command line of a pipeline, shortened.
pub fn command(roots: &[i32]) -> String {
    let line = |pid: &i32| procfs::text(pid, "cmdline").unwrap_or_default().replace('\0', " ");
    let pipeline = |pids: &[i32]| pids.iter().map(line).collect::<Vec<_>>().join(" | ");
    let all = match *roots {
        [root, ..] if shell::is_interactive(root) => {
            format!("{}: {}", line(&root).trim_end(), pipeline(&procfs::children(root, root).unwrap_or_default()))
        }
        _ => pipeline(roots),
    };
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
    fn a_program_or_script_with_the_name_of_a_launcher_is_none() {
        let is = |program: &str| is_launcher(program.as_ref(), false);
        assert!(["/usr/bin/screen", "/usr/sbin/sshd (deleted)", "/opt/mosix/mosixctl"].into_iter().all(is));
        assert!(!["/srv/screen", "/usr/local/bin/init", "/usr/bin/mosix-test", "/usr/bin/perl"].into_iter().any(is));
        assert!(is_launcher("/opt/conda/bin/tmux".as_ref(), true) && !is_launcher("/usr/bin/script".as_ref(), true));
    }

    #[test]
    fn shells_services_and_the_asking_command_are_no_jobs() {
        assert_eq!(table().jobs(1000, &[]), [vec![20, 21], vec![30]]);
        assert_eq!(table().jobs(1001, &[30]), [[30]]);
    }
}
