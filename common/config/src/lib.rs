//! Configuration of a node (`mosixd.toml`), read by `mosixd` and its shims.

mod check;
pub mod cpu;
mod guests;
mod log;
mod memory;
mod places;
mod sections;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_model::AutoRules;
use mosix_protocol::peer::Lease;
use serde::{Deserialize, Serialize};

pub use guests::Guests;
pub use memory::{Borrowing, Memory};
pub use places::{CgroupRoots, persistent_dir, private_criu};
pub use sections::{
    Checkpoints, Events, Files, Jobs, Measuring, Metrics, Moving, NodeConfig, PolicyConfig, Programs, Timing, Track, Trusted, Watch,
};

/// The configuration file. Unknown keys are errors, so that `--check-config` finds misspelt ones.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Path of the file.
    #[serde(skip)]
    pub file: PathBuf,
    /// This node's member name.
    pub name: String,
    /// Cluster folder, made by `mosixctl cluster bundle`.
    pub cluster_dir: PathBuf,
    /// Directory for the sockets of shims, images in transit, logs of failed moves and hashes of mapped files. A tmpfs keeps moves
    /// fast; Debian 13 gives `/run` 10 % of the RAM.
    #[serde(default = "default_state_dir")]
    pub state_dir: PathBuf,
    /// Control socket for `mosixctl`.
    #[serde(default = "default_control_socket")]
    pub control_socket: PathBuf,
    /// Log filter of the `tracing` crate, e.g. `info` or `mosixd=debug`.
    #[serde(default = "default_log")]
    pub log: String,
    /// Properties of this node.
    #[serde(default)]
    pub node: NodeConfig,
    /// Terms on which this node takes processes of other homes.
    #[serde(default)]
    pub guests: Guests,
    /// Periods and time limits.
    #[serde(default)]
    pub timing: Timing,
    /// Measurement of communication between processes.
    #[serde(default)]
    pub measuring: Measuring,
    /// Memory transfer and network of moved processes.
    #[serde(default)]
    pub moving: Moving,
    /// Lending and borrowing memory.
    #[serde(default)]
    pub memory: Memory,
    /// Folders that moved processes share with home.
    #[serde(default)]
    pub files: Files,
    /// Policy settings.
    #[serde(default)]
    pub policy: PolicyConfig,
    /// Record of events.
    #[serde(default)]
    pub events: Events,
    /// Processes that are saved again and again.
    #[serde(default)]
    pub checkpoints: Checkpoints,
    /// Jobs that are parked or handed over.
    #[serde(default)]
    pub jobs: Jobs,
    /// Counters for Prometheus and its like.
    #[serde(default)]
    pub metrics: Metrics,
    /// Rules for processes that are never moved automatically.
    #[serde(default)]
    pub automatic: AutoRules,
    /// Helper programs.
    #[serde(default)]
    pub programs: Programs,
}

fn default_state_dir() -> PathBuf {
    "/run/mosix".into()
}

fn default_control_socket() -> PathBuf {
    "/run/mosix/control.sock".into()
}

fn default_log() -> String {
    "info".into()
}

impl Config {
    /// Reads and checks a configuration file.
    ///
    /// # Errors
    /// The file cannot be read, or a value is out of bounds.
    pub fn load(path: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| format!("cannot read the configuration {}", path.display()))?;
        Self::parse(&text, path)
    }

    /// Checks the text of a configuration file that was read from there.
    ///
    /// # Errors
    /// A value is out of bounds.
    pub fn parse(text: &str, path: &Path) -> Result<Self> {
        let parsed = toml::from_str(text).map_err(|error| anyhow::Error::msg(mosix_api::format::toml_error(text, &error)));
        let mut config: Self = parsed.with_context(|| format!("in the configuration {}", path.display()))?;
        config.check().with_context(|| format!("in the configuration {}", path.display()))?;
        config.file = path.to_owned();
        Ok(config)
    }

    /// Period of gossip and decisions.
    pub fn period(&self) -> Duration {
        Duration::from_millis(self.timing.period_ms)
    }

    /// Time limit for connecting to a node and receiving its first answer.
    pub fn connect_timeout(&self) -> Duration {
        Duration::from_millis(self.timing.connect_ms)
    }

    /// Time limit for each phase of a move.
    pub fn move_timeout(&self) -> Duration {
        Duration::from_millis(self.timing.move_ms)
    }

    /// Lease of guests whose home is this node.
    pub fn lease(&self) -> Lease {
        Lease::new(self.timing.lease_ms)
    }

    /// Time limit for copying memory while the process runs.
    pub fn copy_timeout(&self) -> Duration {
        Duration::from_millis(self.timing.copy_ms)
    }
}

#[cfg(test)]
mod tests {
    use mosix_model::Balancing;

    use super::*;

    fn parse(text: &str) -> Result<Config> {
        let config: Config = toml::from_str(text)?;
        config.check()?;
        Ok(config)
    }

    const LEAST: &str = "name = \"a\"\ncluster_dir = \"/etc/mosix\"\n";

    #[test]
    fn two_lines_are_enough() {
        let config = parse(LEAST).unwrap();
        assert_eq!(config.timing.period_ms, 1000);
        assert!(config.policy.balance == Balancing::On && config.automatic.min_uid == 1000);
    }

    #[test]
    fn no_group_may_take_a_process_out_of_its_freezer() {
        let Ok(root) = parse(LEAST).unwrap().freezer_root() else { return println!("skipped: no cgroup v2") };
        let text = format!("{LEAST}[node]\ndump_cgroups = [{:?}]", root.parent().unwrap());
        assert!(format!("{:#}", parse(&text).unwrap_err()).contains("same hierarchy as the freezer"));
    }

    #[test]
    fn freezers_are_control_groups() {
        for elsewhere in ["/tmp/mosix", "mosix"] {
            let config = parse(&format!("{LEAST}[node]\nfreezer_root = {elsewhere:?}")).unwrap();
            assert!(config.freezer_root().unwrap_err().to_string().contains("not in a cgroup-v2 file system"), "{elsewhere}");
        }
    }

    #[test]
    fn home_has_a_cgroup_beside_that_of_the_guests() {
        let Ok(usual) = parse(LEAST).unwrap().cgroup_roots() else { return println!("skipped: no cgroup v2") };
        let top = usual.guests.parent().unwrap();
        let home_of = |dir| parse(&format!("{LEAST}[node]\nfreezer_root = {:?}", top.join(dir))).unwrap().cgroup_roots().unwrap().home;
        assert_eq!([usual.home.clone(), home_of("a/b/"), home_of("")], ["mosix-home", "a/b-home", "home"].map(|dir| top.join(dir)));
    }

    #[test]
    fn a_level_that_does_not_exist_is_no_silence() {
        for (log, is_good) in [("warn", true), ("mosixd=debug,info", true), ("warning", false), ("info,verbose", false)] {
            let text = format!("log = {log:?}\n{LEAST}");
            assert_eq!(parse(&text).is_ok(), is_good, "{log}");
        }
    }

    #[test]
    fn misspelt_keys_and_impossible_values_are_refused() {
        for bad in [
            "peroid = 1",
            "[node]\nspeed = 0.0",
            "[node]\ncpu_share = 2.0",
            "[node]\ncpu_without = [\"avx3\"]",
            "[policy]\nnews_age_ms = 0",
            "[timing]\nperiod_ms = 1",
            "[policy]\nmax_in = 0",
            "[events]\nsize_mib = 2000000",
            "[guests]\nwelcome = \"at night\"",
            "[guests]\nidle_min = 20000",
            "[guests]\nconsole = [\"tty1\"]",
            "[metrics]\nlisten = \"0.0.0.0:9660\"",
            "[metrics]\nlisten = \"localhost\"",
            "[metrics]\npage = true",
            "[events]\nreplay_mib = 2000000",
            "[moving]\nrounds = 0",
            "[memory]\nlend_mib = 4294967296",
            "[memory]\nborrow = \"yes\"",
            "[memory]\ndir = \"swap\"",
            "[timing]\nlease_ms = 5",
            "[measuring]\nwindow_ms = 0",
            "[measuring]\nwindow_ms = 500\nevery_ms = 400",
            "[measuring]\nhome_call_us = -1.0",
            "[measuring]\nipc = \"sometimes\"",
            "[moving]\nfactor = 0.5",
            "[moving]\ntrack = \"guess\"",
            "[files]\nhome_trees = [\"home\"]",
            "[files]\nhome_trees = [\"/\"]",
            "[files]\nhome_trees = [\"/proc/sys\"]",
            "[files]\nshared = [\"/home/../etc\"]",
            "[moving]\nshare = 0.0",
            "[moving]\nshare = 1.5",
            "[node]\nguest_cgroups = [\"/nonexistent\"]",
        ] {
            assert!(parse(&format!("{LEAST}{bad}\n")).is_err(), "{bad}");
        }
    }
}
