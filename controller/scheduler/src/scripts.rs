//! Recognizes shell scripts that loop over short commands. No such command lives long enough to move, so their load is charged to the shell,
//! which then moves with them.

use std::collections::BTreeMap;
use std::path::Path;

use mosix_eligibility::eligible::AutoRules;
use mosix_probe::{ProcessSample, State};
use mosix_sys::procfs::{Stat, TICKS_PER_S};
use mosix_sys::programs::SHELLS;

use crate::process_tree::Family;

/// A command that lives for longer is judged by itself.
const SHORT_NS: u64 = 3_000_000_000;
/// A script loops if commands have ended before so many samples, without a long pause.
const MIN_ROUNDS: u32 = 2;
/// Commands with less of their time in user mode mostly create processes and files, which takes longer on another node.
const MIN_USER_SHARE: f64 = 0.6;

/// The shells that have been seen with commands, by PID. An entry is removed when its process exits.
#[derive(Debug, Default)]
pub(crate) struct Scripts(BTreeMap<u32, Script>);

#[derive(Debug, Clone, Copy, Default)]
struct Script {
    start_time_ns: u64,
    /// User and system time of its reaped children at the last sample.
    reaped_ticks: [u64; 2],
    /// When that has last grown, and how often in a row.
    reaped_at_ns: u64,
    rounds: u32,
    /// CPU time of the commands that were too short to be counted themselves.
    short_ns: u64,
    /// It has run a command that balancing leaves alone.
    runs_excluded: bool,
    /// The last sample has charged it.
    is_charged: bool,
}

/// What is read from `/proc`.
pub(crate) trait Shells {
    /// The user and system time of the reaped children. `None` unless the process is a shell that reads a script.
    fn reaped_ticks(&self, pid: u32) -> Option<[u64; 2]>;

    fn reads_pipe(&self, pid: u32) -> bool;
}

impl Scripts {
    /// Moves the load of commands to their scripts. `is_separate`: a process is a stub or part of a burst.
    pub(crate) fn charge(
        &mut self,
        processes: &mut [ProcessSample],
        (now_ns, period_s): (u64, f64),
        rules: &AutoRules,
        is_separate: impl Fn(u32) -> bool,
        shells: &impl Shells,
    ) {
        let is_short = |process: &ProcessSample| now_ns.saturating_sub(process.start_time_ns) < SHORT_NS;
        if self.0.is_empty() && !processes.iter().any(|process| is_short(process) && process.state == State::Running) {
            return;
        }
        let family = Family::new(processes);
        self.0.retain(|pid, script| family.get(*pid).is_some_and(|process| process.start_time_ns == script.start_time_ns));
        let mut commands: BTreeMap<u32, Vec<&ProcessSample>> = self.0.keys().map(|pid| (*pid, Vec::new())).collect();
        for process in processes.iter().filter(|process| is_short(process)) {
            // The first process of a guest is as young as its move.
            let is_shell = |member: &&ProcessSample| !is_short(member) || member.nested && family.get(member.ppid).is_none();
            if let Some(shell) = family.line(process).skip(1).find(is_shell) {
                commands.entry(shell.pid).or_default().push(process);
            }
        }
        // The new demand, CPU rate and CPU time of each process that changes.
        let mut charges = BTreeMap::new();
        for (shell, commands) in commands.iter().filter_map(|(pid, commands)| Some((family.get(*pid)?, commands))) {
            let Some(reaped_ticks) = shells.reaped_ticks(shell.pid).filter(|_| !is_separate(shell.pid)) else {
                self.0.remove(&shell.pid);
                continue;
            };
            let script = self.0.entry(shell.pid).or_insert(Script { start_time_ns: shell.start_time_ns, ..Script::default() });
            let is_new = script.reaped_at_ns == 0;
            let new_s = script.note(reaped_ticks, now_ns);
            let is_excluded = |command: &&ProcessSample| {
                command.comm != shell.comm && !SHELLS.contains(&&*command.comm) && rules.left_alone(&command.comm, Path::new("")).is_some()
            };
            script.runs_excluded |= commands.iter().any(is_excluded);
            let is_other_job = |process: &ProcessSample| {
                let is_own = || family.line(process).skip(1).any(|member| member.pid == shell.pid);
                (!is_short(process) && crate::measure::wants_a_cpu(process) || is_separate(process.pid)) && is_own()
            };
            let pipelines = || commands.iter().filter(|command| command.ppid == shell.pid && !shells.reads_pipe(command.pid)).count();
            script.is_charged = script.loops(now_ns, shell.nested)
                && commands.iter().chain([&shell]).any(|process| process.state == State::Running)
                && !processes.iter().any(is_other_job)
                && pipelines() <= 1;
            script.short_ns += if is_new || script.rounds >= MIN_ROUNDS { (new_s * 1e9) as u64 } else { 0 };
            let cpu_ns = shell.cpu_ns + script.short_ns;
            if script.is_charged {
                let age_s = now_ns.saturating_sub(shell.start_time_ns) as f64 / 1e9;
                let cpu_rate = shell.cpu_rate + new_s / if is_new { age_s } else { period_s }.max(f64::MIN_POSITIVE);
                charges.extend(commands.iter().map(|command| (command.pid, (0.0, 0.0, 0))));
                charges.insert(shell.pid, (cpu_rate.max(1.0), cpu_rate, cpu_ns));
            } else if shell.nested {
                // Its home must not think that it has stopped working.
                charges.insert(shell.pid, (shell.demand, shell.cpu_rate, cpu_ns));
            }
        }
        for (process, (demand, cpu_rate, cpu_ns)) in processes.iter_mut().filter_map(|it| charges.get(&it.pid).map(|charge| (it, *charge)))
        {
            (process.demand, process.cpu_rate, process.cpu_ns) = (demand, cpu_rate, cpu_ns);
            // A young process that runs would count as wanting a whole CPU.
            process.state = if demand == 0.0 { State::Sleeping } else { process.state };
        }
    }

    pub(crate) fn is_charged(&self, pid: u32) -> bool {
        self.0.get(&pid).is_some_and(|script| script.is_charged)
    }

    /// The rules for automatic moves of this process. Shells are on the default list because people type into them.
    pub(crate) fn rules_for(&self, pid: u32, rules: &AutoRules) -> AutoRules {
        let mut rules = rules.clone();
        if self.is_charged(pid) && rules.exclude == AutoRules::default().exclude {
            rules.exclude.retain(|pattern| !SHELLS.contains(&pattern.trim_end_matches('*')));
        }
        rules
    }
}

impl Script {
    /// Returns the CPU time of the commands that have ended since the last sample.
    fn note(&mut self, reaped_ticks: [u64; 2], now_ns: u64) -> f64 {
        let new_ticks = reaped_ticks.iter().sum::<u64>().saturating_sub(self.reaped_ticks.iter().sum());
        if new_ticks > 0 {
            self.rounds = if now_ns - self.reaped_at_ns < SHORT_NS { self.rounds.saturating_add(1) } else { 1 };
            (self.reaped_ticks, self.reaped_at_ns) = (reaped_ticks, now_ns);
        }
        new_ticks as f64 / TICKS_PER_S as f64
    }

    /// The script of a guest was examined at home.
    fn loops(&self, now_ns: u64, is_guest: bool) -> bool {
        let [user, system] = self.reaped_ticks.map(|ticks| ticks as f64);
        let gains = self.rounds >= MIN_ROUNDS && user >= MIN_USER_SHARE * (user + system) && !self.runs_excluded;
        now_ns - self.reaped_at_ns < SHORT_NS && (gains || is_guest)
    }
}

/// The processes of this node.
pub(crate) struct Proc;

impl Shells for Proc {
    fn reaped_ticks(&self, pid: u32) -> Option<[u64; 2]> {
        let program = std::fs::read_link(format!("/proc/{pid}/exe")).ok()?;
        let is_shell = SHELLS.iter().any(|name| program.ends_with(name));
        let stat = (is_shell && has_script(&mosix_sys::procfs::memory_bytes(pid, "cmdline").ok()?)).then(|| Stat::read(pid).ok())??;
        Some([stat.child_user_ticks()?, stat.child_system_ticks()?])
    }

    fn reads_pipe(&self, pid: u32) -> bool {
        // One that has just exited does not count either.
        std::fs::read_link(format!("/proc/{pid}/fd/0")).map_or(true, |link| link.to_string_lossy().starts_with("pipe:"))
    }
}

/// Whether a shell with this command line takes its commands from a file or from `-c`.
fn has_script(command_line: &[u8]) -> bool {
    for word in command_line.split(|byte| *byte == 0).skip(1) {
        match word {
            b"--rcfile" | b"--init-file" => return false,
            [b'-', b'-', ..] => {}
            [b'-', letters @ ..] if letters.contains(&b'i') || letters.contains(&b's') => return false,
            [] | [b'-' | b'+', ..] => {}
            _ => return true,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    /// Process 5 is a script, and its command 7 reads a pipe.
    struct Reaped([u64; 2]);

    impl Shells for Reaped {
        fn reaped_ticks(&self, pid: u32) -> Option<[u64; 2]> {
            (pid == 5).then_some(self.0)
        }

        fn reads_pipe(&self, pid: u32) -> bool {
            pid == 7
        }
    }

    /// The demands in the second sample. The commands are PID, name and age in seconds.
    fn demands(commands: &[(u32, &str, u64)], ticks_per_s: [u64; 2]) -> Vec<f64> {
        let (mut scripts, mut processes) = (Scripts::default(), Vec::new());
        for second in [10, 11] {
            let command = |(pid, comm, age_s): &(u32, &str, u64)| {
                let start_time_ns = (second - age_s) * SECOND;
                ProcessSample { pid: *pid, ppid: 5, comm: (*comm).into(), start_time_ns, demand: 0.7, ..ProcessSample::default() }
            };
            processes = vec![ProcessSample { pid: 5, comm: "bash".into(), state: State::Sleeping, ..ProcessSample::default() }];
            processes.extend(commands.iter().map(command));
            let reaped = Reaped(ticks_per_s.map(|ticks| ticks * second));
            scripts.charge(&mut processes, (second * SECOND, 1.0), &AutoRules::default(), |pid| pid == 9, &reaped);
        }
        let is_exempt = scripts.rules_for(5, &AutoRules::default()).left_alone("bash", Path::new("")).is_none();
        assert_eq!(is_exempt, processes[0].demand > 0.0);
        processes.iter().map(|process| process.demand).collect()
    }

    #[test]
    fn a_pipeline_of_short_commands_is_charged_to_its_script() {
        assert_eq!(demands(&[(6, "awk", 0), (7, "sort", 0)], [30, 3]), [1.0, 0.0, 0.0]);
    }

    #[test]
    fn other_scripts_are_left_alone() {
        for (second, ticks, why) in [
            ((8, "sort", 0), [30, 3], "two commands at once"),
            ((7, "solver", 9), [30, 3], "a long command"),
            ((7, "ssh", 0), [30, 3], "an excluded command"),
            ((9, "cc1", 0), [30, 3], "a burst"),
            ((7, "git", 0), [10, 20], "mostly system calls"),
            ((7, "sort", 0), [0, 0], "no command has ended"),
        ] {
            assert_eq!(demands(&[(6, "awk", 0), second], ticks), [0.0, 0.7, 0.7], "{why}");
        }
    }

    #[test]
    fn an_interactive_shell_has_no_script() {
        let has = |line: &str| has_script(line.replace(' ', "\0").as_bytes());
        assert!(["bash a.sh -i ", "sh -ec true ", "bash --norc a.sh "].into_iter().all(has));
        assert!(!["-bash ", "bash -i a.sh ", "bash --login ", "bash --rcfile a ", "sh -s a "].into_iter().any(has));
    }
}
