//! `cluster.yaml`: which machines there are. The Vagrantfile reads the same file.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

/// More do not fit into one computer's memory, whatever else it does.
const MAX_MACHINES: usize = 32;

/// The whole file.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spec {
    /// Release of Debian that all machines have.
    #[serde(default)]
    pub(crate) debian: Debian,
    /// The first one is where users log in.
    pub(crate) machines: Vec<MachineSpec>,
}

/// A release of Debian.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "u32")]
pub(crate) struct Debian(u32);

/// One machine.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MachineSpec {
    /// Host name, and name of the member.
    pub(crate) name: String,
    /// Virtual CPUs.
    #[serde(default = "one")]
    pub(crate) cpus: u32,
    /// MiB.
    #[serde(default = "default_memory")]
    pub(crate) memory: u32,
    /// A CPU model of qemu; without it the best that there is.
    pub(crate) cpu: Option<String>,
    /// Percent of a real CPU; without it all that it gets.
    pub(crate) speed: Option<u32>,
    /// It has no effect: all machines have the kernel of the backports.
    #[serde(default, rename = "kernel")]
    _kernel: Option<String>,
}

fn one() -> u32 {
    1
}

fn default_memory() -> u32 {
    768
}

impl TryFrom<u32> for Debian {
    type Error = String;

    fn try_from(release: u32) -> Result<Self, String> {
        if matches!(release, 12 | 13) { Ok(Self(release)) } else { Err(format!("Debian {release}; 12 and 13 are supported")) }
    }
}

impl Debian {
    /// Its number.
    pub(crate) fn number(self) -> u32 {
        if self.0 == 13 { 13 } else { 12 }
    }

    /// The name of its suite.
    pub(crate) fn suite(self) -> &'static str {
        if self.0 == 13 { "trixie" } else { "bookworm" }
    }
}

impl Spec {
    /// Reads and checks the file.
    ///
    /// # Errors
    /// What is wrong, and where.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        Self::parse(&text).with_context(|| format!("in {}", path.display()))
    }

    fn parse(text: &str) -> Result<Self> {
        let spec: Self = serde_saphyr::from_str(text)?;
        ensure!((1..=MAX_MACHINES).contains(&spec.machines.len()), "{} machines; 1 to {MAX_MACHINES} are possible", spec.machines.len());
        let mut names = BTreeSet::new();
        for machine in &spec.machines {
            machine.check().with_context(|| format!("machine {:?}", machine.name))?;
            ensure!(names.insert(&machine.name), "two machines are called {:?}", machine.name);
        }
        Ok(spec)
    }
}

impl MachineSpec {
    fn check(&self) -> Result<()> {
        let is_name = |text: &str| text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
        ensure!(self.name != "home", "the first machine is called `home` anyway: give it another name of its own");
        ensure!(is_name(&self.name) && self.name.starts_with(|first: char| first.is_ascii_lowercase()), "a name has a-z, 0-9 and -");
        ensure!((1..=64).contains(&self.cpus), "cpus: {}; 1 to 64 are possible", self.cpus);
        ensure!(self.memory >= 384, "memory: {} MiB; Debian needs 384", self.memory);
        ensure!(self.speed.is_none_or(|speed| (5..=100).contains(&speed)), "speed: 5 to 100 % of a CPU are possible");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_the_repository_is_good() {
        let spec = Spec::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster.yaml")).unwrap();
        assert_eq!(spec.machines.len(), 4);
        assert!(spec.machines[0].speed.is_none() && spec.machines[1].speed.is_some(), "--small is a fast and a slow machine");
        assert!(spec.machines.iter().any(|machine| machine.cpu.is_some()));
    }

    #[test]
    fn mistakes_are_named() {
        let error = |text: &str| format!("{:#}", Spec::parse(text).unwrap_err());
        assert!(error("machines: []").contains("0 machines"));
        assert!(error("debian: 11\nmachines: [{name: a}]").contains("Debian 11"));
        assert!(error("machines: [{name: a}, {name: a}]").contains("two machines"));
        assert!(error("machines: [{name: Ä}]").contains("a-z"));
        assert!(error("machines: [{name: home}]").contains("anyway"));
        assert!(error("machines: [{name: a, ram: 5}]").contains("ram"));
        assert!(error("machines: [{name: a, speed: 200}]").contains("5 to 100"));
        assert!(error("machines: [{name: a, memory: 64}]").contains("384"));
    }

    #[test]
    fn files_saved_by_other_editors_are_read() {
        let spec = Spec::parse("\u{feff}debian: 13\r\nmachines:\r\n  - name: a\r\n").unwrap();
        assert_eq!((spec.debian.suite(), spec.machines[0].memory), ("trixie", 768));
    }
}
