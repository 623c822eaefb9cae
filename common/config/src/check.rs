//! Values that cannot work are errors at start, not surprises later.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Result, bail};
use mosix_model::Features;
use mosix_protocol::peer::Lease;

use crate::{Config, Files};

/// Most folders that are served. Each costs each move a little.
const MAX_TREES: usize = 32;
/// Largest record of events, 1 TiB.
const MAX_EVENTS_MIB: u64 = 1 << 20;

impl Config {
    pub(crate) fn check(&self) -> Result<()> {
        self.check_log()?;
        self.guests.check()?;
        self.memory.check()?;
        let node = &self.node;
        if let Some(speed) = node.speed.filter(|speed| !(0.001..=1000.0).contains(speed)) {
            bail!("node.speed = {speed} is not between 0.001 and 1000");
        }
        if !(node.cpu_share > 0.0 && node.cpu_share <= 1.0) {
            bail!("node.cpu_share = {} must be above 0 and at most 1", node.cpu_share);
        }
        if !(1..=10_000).contains(&node.guest_cpu_weight) {
            bail!("node.guest_cpu_weight = {} is not between 1 and 10000", node.guest_cpu_weight);
        }
        if node.cpus == Some(0) {
            bail!("node.cpus = 0: a node has at least one");
        }
        if let Some(flag) = node.cpu_without.iter().find(|flag| Features::of_flags([flag.as_str()]) == Features::default()) {
            bail!("node.cpu_without: {flag:?} is not a /proc/cpuinfo flag that affects programs");
        }
        if !(10..=3_600_000).contains(&self.timing.period_ms) {
            bail!("timing.period_ms = {} is not between 10 and 3600000", self.timing.period_ms);
        }
        if !Lease::BOUNDS_MS.contains(&self.timing.lease_ms) {
            bail!("timing.lease_ms = {} is not between {} and {}", self.timing.lease_ms, Lease::BOUNDS_MS.start(), Lease::BOUNDS_MS.end());
        }
        if !(self.moving.share > 0.0 && self.moving.share <= 1.0) {
            bail!("moving.share must be above 0 and at most 1");
        }
        let measuring = &self.measuring;
        if !(1..=60_000).contains(&measuring.window_ms) || !(measuring.window_ms..=3_600_000).contains(&measuring.every_ms) {
            bail!("measuring.window_ms must be 1 to 60000, and measuring.every_ms between it and 3600000");
        }
        if !(0.0..=1e6).contains(&measuring.home_call_us) {
            bail!("measuring.home_call_us = {} is not between 0 and 1000000", measuring.home_call_us);
        }
        if self.moving.rounds == 0 || self.moving.factor.is_nan() || self.moving.factor < 1.0 || self.moving.limit_mib_per_s == Some(0) {
            bail!(
                "moving.rounds and moving.factor must be at least 1, moving.limit_mib_per_s above 0; to disable pre-copy set moving.precopy = false"
            );
        }
        let Files { home_trees, shared } = &self.files;
        if let Some(path) = home_trees.iter().chain(shared).find(|path| !is_tree(path)) {
            bail!("files: {} must be an absolute path other than /, and outside /dev, /proc and /sys", path.display());
        }
        if home_trees.len() > MAX_TREES {
            bail!("files.home_trees has more than {MAX_TREES} directories");
        }
        if let Some(age_ms) = self.policy.news_age_ms.filter(|age_ms| !(10..=3_600_000).contains(age_ms)) {
            bail!("policy.news_age_ms = {age_ms} is not between 10 and 3600000");
        }
        if self.policy.max_in == 0 || self.policy.max_out == 0 {
            bail!("policy.max_in and policy.max_out must be at least 1; to keep processes here set policy.balance = false");
        }
        if let Some(address) = self.metrics.listen.filter(|address| !address.ip().to_canonical().is_loopback()) {
            bail!(
                "metrics.listen = {address}: other machines could read it, without a password. Use 127.0.0.1:{} and let a collector on this machine fetch it",
                address.port()
            );
        }
        if self.metrics.page && self.metrics.listen.is_none() {
            bail!("metrics.page = true needs an address to listen on, e.g. metrics.listen = \"127.0.0.1:9660\"");
        }
        for (key, size_mib) in [("size_mib", self.events.size_mib), ("replay_mib", self.events.replay_mib)] {
            if size_mib > MAX_EVENTS_MIB {
                bail!("events.{key} = {size_mib} is above {MAX_EVENTS_MIB}");
            }
        }
        for dir in node.guest_cgroups.iter().chain(&node.dump_cgroups) {
            if !dir.join("cgroup.procs").exists() {
                bail!("{} is not a cgroup", dir.display());
            }
            // Joining this cgroup would remove a frozen process from its freezer, and it would run in parallel with its copy.
            if self.freezer_root().is_ok_and(|root| device(dir).is_some_and(|own| device(&root) == Some(own))) {
                bail!(
                    "{} is in the same hierarchy as the freezer, and a process can be in only one cgroup per hierarchy: put node.freezer_root below it instead",
                    dir.display()
                );
            }
        }
        Ok(())
    }

    /// Rejects unknown log levels: the filter would take such a word for a module name and silence all other modules.
    fn check_log(&self) -> Result<()> {
        const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
        let is_known = |part: &str| part.contains('=') || part.starts_with("mosix") || LEVELS.contains(&part.to_ascii_lowercase().as_str());
        match self.log.split(',').map(str::trim).find(|part| !is_known(part)) {
            Some(part) => bail!("log = {:?}: {part:?} is not one of {}", self.log, LEVELS.join(", ")),
            None => Ok(()),
        }
    }
}

/// Whether other nodes could have home's files there.
fn is_tree(path: &Path) -> bool {
    use std::path::Component;
    let mut parts = path.components();
    parts.next() == Some(Component::RootDir)
        && parts.clone().next().is_some()
        && parts.all(|part| matches!(part, Component::Normal(_)))
        && !["/dev", "/proc", "/sys"].iter().any(|kernels| path.starts_with(kernels))
}

/// Device of the file system that contains a folder, or will contain it once it exists.
fn device(dir: &Path) -> Option<u64> {
    dir.ancestors().find_map(|dir| std::fs::metadata(dir).ok()).map(|meta| meta.dev())
}
