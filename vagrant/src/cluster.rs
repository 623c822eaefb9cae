//! All machines, provisioned by the script that Vagrant uses, too.

use std::fs::File;
use std::hash::{DefaultHasher, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mosix_lab::{Child, Lab, LabSpec, default_run_dir};

use crate::machine::Machine;
use crate::run::quietly;
use crate::spec::Spec;
use crate::system::System;

/// Id of the lab with the machines.
const ID: &str = "machines";
/// The key that logs in, in the lab's directory.
const KEY: &str = "key";
/// For all members to hear of each other.
const MEETING: Duration = Duration::from_secs(180);

/// See the module. Goes down when dropped, unless it is kept.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// In the order of the file; on the first one users log in.
    pub(crate) machines: Vec<Machine>,
    /// Ends with the lab.
    _running: Vec<Child>,
    lab: Lab,
}

fn machines_in(lab: &Lab, spec: &Spec) -> Vec<Machine> {
    spec.machines.iter().zip(lab.nodes()).map(|(machine, node)| Machine::new(machine.clone(), node, &lab.dir().join(KEY))).collect()
}

impl Cluster {
    /// Makes the machines, without waiting for them.
    ///
    /// # Errors
    /// If the lab or a qemu does not start.
    pub(crate) fn start(spec: &Spec, system: &System, keep: bool) -> Result<Self> {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        // The machines have quotas of their own, if any.
        let speed = (0.8 * cpus as f64 / spec.machines.len() as f64).min(1.0);
        let lab_spec =
            LabSpec { id: ID.into(), nodes: spec.machines.len(), speed, name_prefix: "machine".into(), keep, ..LabSpec::default() };
        // The nodes only run qemu, which needs the machine's files.
        let lab = Lab::up_with(&lab_spec, mosix_lab::Folders::Shared)?;
        let mut generate = Command::new("ssh-keygen");
        quietly(generate.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(lab.dir().join(KEY)), &lab.dir().join("key.log"))?;
        let machines = machines_in(&lab, spec);
        let running = machines.iter().map(|machine| machine.start(system)).collect::<Result<_>>()?;
        Ok(Self { machines, _running: running, lab })
    }

    /// Those that were kept.
    ///
    /// # Errors
    /// If there are none.
    pub(crate) fn attach(spec: &Spec) -> Result<Self> {
        let lab = Lab::attach(&default_run_dir().join(ID)).context("no machines run: `cargo xtask vm cluster --keep` makes some")?;
        Ok(Self { machines: machines_in(&lab, spec), _running: Vec::new(), lab })
    }

    /// Where users log in.
    pub(crate) fn home(&self) -> &Machine {
        &self.machines[0]
    }

    /// The machine of this name; `home` is the first one, as with Vagrant.
    ///
    /// # Errors
    /// If there is none.
    pub(crate) fn machine(&self, name: &str) -> Result<&Machine> {
        let names = || self.machines.iter().map(Machine::name).collect::<Vec<_>>().join(", ");
        self.machines
            .iter()
            .enumerate()
            .find(|(at, machine)| machine.name() == name || (*at == 0 && name == "home"))
            .map(|(_, machine)| machine)
            .with_context(|| format!("no machine {name:?}; there are {}", names()))
    }

    /// Cuts a machine from the others, or connects it again.
    ///
    /// # Errors
    /// If the lab cannot.
    pub(crate) fn set_link(&self, machine: &Machine, up: bool) -> Result<()> {
        Ok(self.lab.set_link(machine.node(), up)?)
    }

    /// Installs `packages` and makes each machine a node, unless that was done. Says how long each step took.
    ///
    /// # Errors
    /// The first step that fails.
    pub(crate) fn provision(&self, packages: &[PathBuf], log: &Path) -> Result<()> {
        let bundle = log.with_extension("tar");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("provision.sh");
        let mut tar = Command::new("tar");
        tar.args(["--create", "--transform", "s,.*/,,", "--absolute-names", "--file"]).arg(&bundle).arg(script).args(packages);
        quietly(&mut tar, log)?;
        let mut hash = DefaultHasher::new();
        hash.write(&std::fs::read(&bundle).with_context(|| format!("cannot read {}", bundle.display()))?);
        let sum = format!("{:016x}", hash.finish());
        let all: Vec<String> = self.machines.iter().map(|machine| format!("{}={}", machine.name(), machine.address)).collect();
        for machine in &self.machines {
            machine.wait_until_up()?;
            if machine.run(&format!("grep -qsx {sum} /var/tmp/mosix/sum")).is_ok() {
                continue;
            }
            let started = Instant::now();
            machine.run_with("mkdir -p /var/tmp/mosix && tar -x -C /var/tmp/mosix", Some(File::open(&bundle)?))?;
            machine.run("sudo sh /var/tmp/mosix/provision.sh packages")?;
            let installed = started.elapsed();
            let said = machine.run(&format!("sudo sh /var/tmp/mosix/provision.sh node vagrant {}", all.join(" ")))?;
            machine.run(&format!("echo {sum} >/var/tmp/mosix/sum"))?;
            println!(
                "{}: package in {} s, member in {} s. {}",
                machine.name(),
                installed.as_secs(),
                (started.elapsed() - installed).as_secs(),
                said.lines().next().unwrap_or_default()
            );
        }
        self.wait_until_all_up()
    }

    /// Waits until the first machine hears of all others.
    ///
    /// # Errors
    /// What its status says, if it does not.
    pub(crate) fn wait_until_all_up(&self) -> Result<()> {
        let count = self.machines.len();
        self.home()
            .wait_for(&format!("mosixctl status | grep '^{count} of {count} nodes up' || {{ mosixctl status; false; }}"), MEETING)
            .map(drop)
    }

    /// The packages that `cargo xtask dist` has made.
    ///
    /// # Errors
    /// If there are none.
    pub(crate) fn packages(dir: &Path) -> Result<Vec<PathBuf>> {
        let entries = std::fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
        let is_package = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "deb");
        let packages: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_package).collect();
        ensure!(!packages.is_empty(), "no package in {}: run `cargo xtask dist`", dir.display());
        Ok(packages)
    }
}
