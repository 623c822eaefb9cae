//! Each machine in turn is drained, upgraded and rebooted, and the last one is then switched off. No job may notice.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_api::jobs::JobRow;
use mosix_lab::{Child, Exec};

use crate::cluster::Cluster;
use crate::jobs::{Outcome, right};
use crate::machine::Machine;

const PATIENCE: Duration = Duration::from_secs(600);
/// Jobs here can be handed over.
const SHARED: &str = "/home/vagrant/maintenance";
/// Jobs here are parked, and a boot deletes their files.
const LOCAL: &str = "/tmp/maintenance";
/// The exit code of each job.
const CODE: i32 = 7;
/// The package again, and another version of a library that the jobs have mapped.
const UPGRADE: &str = "sudo sh -ec 'dpkg --install /var/tmp/mosix/mosix_*.deb; cd /usr/lib/x86_64-linux-gnu; \
    cp -p libm.so.6 new; echo >>new; mv new libm.so.6'";

#[derive(Debug, Clone, Copy)]
enum Way {
    /// In the foreground of a login with a terminal.
    Ssh,
    Tmux,
    Nohup,
    Cron,
}

struct Job {
    dir: String,
    _login: Option<Child>,
}

impl Job {
    fn start(home: &Machine, way: Way, base: &str) -> Result<Self> {
        let dir = format!("{base}-{}-{way:?}", home.name());
        home.run(&format!("rm -rf {dir}; mkdir {dir}; cat >{dir}/job.py <<'END'\n{}END", include_str!("job.py")))?;
        let work = format!("cd {dir}; mkdir begun && python3 job.py job && exit {CODE}");
        let command = match way {
            Way::Ssh => {
                let mut argv = home.ssh();
                argv.insert(1, "-tt".into());
                argv.push(work.into());
                return Ok(Self { dir, _login: Some(home.node().spawn(Exec::new(argv).throttled(false))?) });
            }
            Way::Tmux => format!("tmux new-session -d '{work}'"),
            Way::Nohup => format!("nohup sh -c '{work}' >{dir}/out 2>&1 </dev/null &"),
            Way::Cron => format!("echo '* * * * * crontab -r; {work}' | crontab -"),
        };
        home.run(&command).map(|_| Self { dir, _login: None })
    }

    fn pid(&self, home: &Machine) -> Result<String> {
        home.wait_for(&format!("cd {}; test -s job.steps && cat job.pid", self.dir), PATIENCE)
    }

    /// Ends it wherever it is, and compares its status and output.
    fn is_right(&self, cluster: &Cluster) -> Result<bool> {
        let rows: Vec<JobRow> = serde_json::from_str(&cluster.home().run("mosixctl --json jobs 2>/dev/null || true")?)?;
        let found = rows.into_iter().filter(|row| row.command.contains(&self.dir)).find_map(|row| Some((row.job?, row.home)));
        let (name, home) = found.with_context(|| format!("the job in {} is lost", self.dir))?;
        let end = format!(
            "touch stop; timeout 300 mosixctl wait {name}; [ $? = {CODE} ] && mosixctl logs {name} && cat $(find -name out) job.steps"
        );
        let said = cluster.machine(&home)?.run(&format!("cd {} || exit; {end}", self.dir));
        let outcome = said.map_or_else(|error| Outcome::Wrong(format!("{error:#}")), |said| right(&said));
        println!("job {name} in {}, now of {home}: {outcome:?}", self.dir);
        Ok(outcome == Outcome::Right)
    }
}

/// Returns the number of jobs with a wrong result.
pub(crate) fn run(cluster: &Cluster) -> Result<usize> {
    let [first, .., last] = &cluster.machines[..] else { anyhow::bail!("this needs two machines") };
    let ways = [(Way::Cron, LOCAL), (Way::Ssh, LOCAL), (Way::Tmux, SHARED), (Way::Nohup, LOCAL)];
    let mut jobs = ways.into_iter().map(|(way, base)| Job::start(first, way, base)).collect::<Result<Vec<_>>>()?;
    for (index, job) in jobs.iter().enumerate() {
        let pid = job.pid(first)?;
        if index >= 2 {
            first.wait_for(&format!("mosixctl migrate {pid} {0} || mosixctl ps | grep -w {pid}.*{0}", last.name()), PATIENCE)?;
        }
    }
    for machine in &cluster.machines {
        if machine.name() == last.name() {
            // Here the shutdown drains, while a login session has a job.
            machine.run(&format!("{UPGRADE} && sudo systemctl enable --now mosix-drain"))?;
            jobs.push_mut(Job::start(machine, Way::Nohup, LOCAL)?).pid(machine)?;
        } else {
            print!("{}", last.run(&format!("sudo mosixctl node drain --all {}", machine.name()))?);
            machine.run(UPGRADE)?;
        }
        reboot(cluster, machine)?;
    }
    jobs.push_mut(Job::start(last, Way::Tmux, LOCAL)?).pid(last)?;
    for Job { dir, .. } in &jobs[ways.len()..] {
        print!(
            "{}",
            last.run(&format!("mosixctl handover $(pgrep -of '[c]d {dir};.*[0-9]$' -P $(pgrep -d, 'tmux|mosix-keeper')) --take {dir}"))?
        );
    }
    // A drain parks the jobs of a user who has several, or who can write to a local disk.
    let rows: Vec<JobRow> = serde_json::from_str(&last.run("mosixctl --json jobs")?)?;
    for name in rows.into_iter().filter(|row| row.home == last.name()).filter_map(|row| row.job) {
        print!("{}", last.run(&format!("mosixctl handover {name}"))?);
    }
    let drained = last.run("sudo mosixctl node drain --all")?;
    ensure!(!drained.contains("parked"), "{drained}");
    last.order("quit")?;
    jobs.iter().map(|job| Ok(usize::from(!job.is_right(cluster)?))).sum()
}

/// Returns when all jobs run again.
fn reboot(cluster: &Cluster, machine: &Machine) -> Result<()> {
    const BOOT: &str = "/proc/sys/kernel/random/boot_id";
    let before = machine.run(&format!("cat {BOOT}"))?;
    // The connection ends with the machine.
    let _ = machine.run("sudo systemctl reboot");
    machine.wait_for(&format!("grep -v {} {BOOT}", before.trim()), PATIENCE)?;
    machine.wait_until_up()?;
    cluster.wait_until_all_up()?;
    print!(
        "{} has rebooted\n{}",
        machine.name(),
        machine.wait_for("! mosixctl jobs | grep -E 'parked|moving|: ' && mosixctl jobs", PATIENCE)?
    );
    Ok(())
}
