//! Ordinary jobs of a user, each started in another way, that must not notice what happens to the machines.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::machine::Machine;

/// Where the jobs write, in the home folder that all machines share.
const DIR: &str = "/home/vagrant/jobs";
/// cron starts jobs at full minutes, and many start at once on a slow machine.
const START: Duration = Duration::from_secs(600);
/// For a job's next step.
const STEP: Duration = Duration::from_secs(180);

/// How users start jobs, and the commands for it; `JOB` is the job's own.
const WAYS: [(&str, &str); 5] = [
    ("ssh", "nohup setsid sh -c 'JOB' >/dev/null 2>&1 </dev/null &"),
    ("cron", "echo \"* * * * * [ -e jobs/cron.begun ] || { touch jobs/cron.begun; JOB; }\" | crontab -"),
    ("at", "echo 'JOB' | at now 2>/dev/null"),
    ("systemd-run", "sudo loginctl enable-linger vagrant; XDG_RUNTIME_DIR=/run/user/$(id -u) systemd-run --quiet --user sh -c 'JOB'"),
    ("tmux", "tmux new-session -d 'JOB'"),
];

/// Programs that people use, from [`programs.sh`](../src/programs.sh).
const PROGRAMS: [&str; 3] = ["vim", "make", "redis"];

/// What became of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// It goes on, or has ended with all of its output, and that right.
    Right,
    /// It ended too early, and the daemon said why.
    Reported(String),
    /// Anything else.
    Wrong(String),
}

/// A job that was started.
#[derive(Debug)]
pub(crate) struct Job {
    /// How, or which program.
    pub(crate) way: &'static str,
    /// At home.
    pub(crate) pid: i32,
}

/// One of each way, and each program.
#[derive(Debug)]
pub(crate) struct Jobs {
    /// Those that run.
    pub(crate) all: Vec<Job>,
}

/// The job in its shell, which waits for it as for any program.
fn command(way: &str) -> String {
    let work = if PROGRAMS.contains(&way) { "sh programs.sh" } else { "python3 job.py" };
    format!("cd {DIR}; {work} {way} >{way}.out 2>&1; echo $? >{way}.status")
}

/// Starts a program as by ssh, and every other job in its own way.
fn start(home: &Machine, way: &str) -> Result<()> {
    let start = WAYS.iter().find(|(name, _)| *name == way).map_or(WAYS[0].1, |(_, start)| start);
    home.run(&start.replace("JOB", &command(way))).map(drop)
}

impl Job {
    /// A command that does. Some programs begin anew by themselves.
    pub(crate) fn tells_pid(&self) -> String {
        format!("cat {DIR}/{}.pid", self.way)
    }
}

impl Jobs {
    /// Starts one in each way.
    ///
    /// # Errors
    /// If one does not begin.
    pub(crate) fn start(home: &Machine) -> Result<Self> {
        home.run(&format!("rm -rf {DIR}; mkdir {DIR}"))?;
        for (name, text) in [("job.py", include_str!("job.py")), ("programs.sh", include_str!("programs.sh"))] {
            home.run(&format!("cat >{DIR}/{name} <<'END'\n{text}END"))?;
        }
        let ways: Vec<&str> = WAYS.iter().map(|(way, _)| *way).chain(PROGRAMS).collect();
        ways.iter().try_for_each(|way| start(home, way))?;
        let all = ways.into_iter().map(|way| begun(home, way)).collect::<Result<_>>()?;
        home.run("crontab -r")?;
        Ok(Self { all })
    }

    /// Sees whether each still counts. Those that do not are started again.
    ///
    /// # Errors
    /// If home does not answer, or a job does not begin.
    pub(crate) fn look(&mut self, home: &Machine) -> Result<Vec<(&'static str, Outcome)>> {
        let mut outcomes = Vec::new();
        for job in &mut self.all {
            let way = job.way;
            // A step takes seconds where many machines share few CPUs.
            let counts = format!(
                "cd {DIR}; now=$(wc -l <{way}.steps); for second in $(seq 30); do \
                 [ -e {way}.status ] || [ $(wc -l <{way}.steps) -gt $now ] && exit; sleep 1; done; false"
            );
            let goes_on = home.wait_for(&counts, STEP).is_ok() && home.run(&format!("[ ! -e {DIR}/{way}.status ]")).is_ok();
            let outcome = if goes_on { Outcome::Right } else { why_not(home, job) };
            if goes_on {
                job.pid = pid(home, way)?;
            } else {
                home.run(&format!("cd {DIR}; pkill -f '(job.py|programs.sh) {way}$'; pkill -F {way}.pid; sleep 1; rm -f {way}.*"))?;
                start(home, way)?;
                *job = begun(home, way)?;
            }
            outcomes.push((way, outcome));
        }
        Ok(outcomes)
    }

    /// Has them end, and looks at what they leave.
    ///
    /// # Errors
    /// If home does not answer.
    pub(crate) fn end(self, home: &Machine) -> Result<Vec<(&'static str, Outcome)>> {
        home.run(&format!("touch {DIR}/stop"))?;
        let outcome = |job: Job| {
            let way = job.way;
            let status = home.wait_for(&format!("cat {DIR}/{way}.status"), STEP);
            let is_done = status.is_ok_and(|status| status.trim() == "0");
            let outcome = match is_done {
                true if PROGRAMS.contains(&way) => Outcome::Right,
                true => right(&home.run(&format!("cat {DIR}/{way}.out {DIR}/{way}.steps"))?),
                false => why_not(home, &job),
            };
            Ok((way, outcome))
        };
        self.all.into_iter().map(outcome).collect()
    }
}

/// Waits for a job's first step.
fn begun(home: &Machine, way: &'static str) -> Result<Job> {
    home.wait_for(&format!("cat {DIR}/{way}.steps"), START)?;
    Ok(Job { way, pid: pid(home, way)? })
}

fn pid(home: &Machine, way: &str) -> Result<i32> {
    let pid = home.wait_for(&format!("cat {DIR}/{way}.pid"), START)?;
    pid.trim().parse().with_context(|| format!("the job by {way} wrote no pid: {pid:?}"))
}

/// What the daemon says of a job that is not there, or else what its shell does.
fn why_not(home: &Machine, job: &Job) -> Outcome {
    let Job { way, pid } = job;
    let log = format!("sudo journalctl --quiet --unit mosixd --output cat | grep 'lost: ' | grep -Ew '(pid=|process ){pid}' | tail -n 1");
    match home.run(&log) {
        Ok(line) if !line.trim().is_empty() => Outcome::Reported(line.trim().to_owned()),
        _ => match home.run(&format!("cat {DIR}/{way}.status")) {
            Ok(status) => {
                let said = home.run(&format!("tail -n 1 {DIR}/{way}.out")).unwrap_or_default();
                Outcome::Wrong(format!("it ended with {}: {}", status.trim(), said.trim()))
            }
            Err(_) => Outcome::Wrong("it stands still".to_owned()),
        },
    }
}

/// Compares a job's output, result first, with what it must be.
pub(crate) fn right(output: &str) -> Outcome {
    let mut lines = output.lines();
    let result = lines.next().unwrap_or_default();
    let Some((count, value)) =
        result.split_once(' ').and_then(|(count, value)| Some((count.parse::<u64>().ok()?, value.parse::<u64>().ok()?)))
    else {
        return Outcome::Wrong(format!("its result is {result:?}"));
    };
    let expected =
        (0..count * 20_000).fold(1_u64, |value, _| value.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
    if value != expected {
        return Outcome::Wrong("it counted wrong".to_owned());
    }
    if lines.eq((1..=count).map(|step| step.to_string())) {
        Outcome::Right
    } else {
        Outcome::Wrong("lines are missing or doubled".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_output_is_right() {
        assert_eq!(right("0 1\n"), Outcome::Right);
        let value =
            (0..40_000).fold(1_u64, |value, _| value.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
        assert_eq!(right(&format!("2 {value}\n1\n2\n")), Outcome::Right);
        assert_eq!(right(&format!("2 {value}\n1\n")), Outcome::Wrong("lines are missing or doubled".to_owned()));
        assert!(matches!(right("2 5\n1\n2\n"), Outcome::Wrong(_)));
        assert!(matches!(right("Traceback\n"), Outcome::Wrong(_)));
    }
}
