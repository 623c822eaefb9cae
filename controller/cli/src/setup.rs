//! A node's configuration file and its service, as `cluster create` and `join` need them.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use mosix_api::control::{Check, Health, Reply, Request};
use serde::Deserialize;

use crate::address::DEFAULT_PORT;
use crate::client::Client;
use crate::machine;

const CONFIG: &str = "/etc/mosix/mosixd.toml";
/// The cluster folder unless the configuration says otherwise.
pub(crate) const CLUSTER_DIR: &str = "/etc/mosix/cluster";
/// For members to hear of each other.
const PATIENCE: Duration = Duration::from_secs(15);

/// Who this node is.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodeOptions {
    /// Member name of this node [default: the machine's name]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Port of this node's daemon, TCP and UDP
    #[arg(long, default_value_t = DEFAULT_PORT, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: u16,
    /// Directory for keys and members [default: as configured, else /etc/mosix/cluster]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The daemon's configuration file; written if there is none
    #[arg(long, default_value = CONFIG)]
    config: PathBuf,
}

/// A node that is to be a member.
#[derive(Debug)]
pub(crate) struct Setup {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    config: PathBuf,
}

/// What matters here of the daemon's configuration.
#[derive(Debug, Deserialize)]
pub(crate) struct Configured {
    pub(crate) name: String,
    pub(crate) cluster_dir: PathBuf,
    pub(crate) state_dir: Option<PathBuf>,
}

impl Configured {
    /// `None` if there is no file.
    pub(crate) fn read(path: &Path) -> Result<Option<Self>> {
        match std::fs::read_to_string(path) {
            Ok(text) => Ok(Some(
                toml::from_str(&text)
                    .map_err(|error| anyhow::anyhow!("in {}: {}", path.display(), mosix_api::format::toml_error(&text, &error)))?,
            )),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Of this node's usual configuration.
    pub(crate) fn usual() -> Result<Option<Self>> {
        Self::read(Path::new(CONFIG))
    }
}

impl Setup {
    /// Brings options, configuration and machine together. Nothing is written yet.
    pub(crate) fn new(options: &NodeOptions, client: &Client) -> Result<Self> {
        if !nix::unistd::geteuid().is_root() {
            bail!("only root may make this machine a node: use sudo");
        }
        if client.ask(&Request::Status).is_ok() {
            bail!(
                "a mosixd runs on this node already. To change the cluster: `mosixctl leave`; its daemon then exits with its last process"
            );
        }
        let NodeOptions { name, dir, config, .. } = options.clone();
        let configured = Configured::read(&config)?;
        let differs = |what: &str| format!("{} has another {what}: change it there, or leave the option out", config.display());
        if let Some(known) = &configured {
            if name.as_ref().is_some_and(|name| *name != known.name) {
                bail!(differs("name"));
            }
            if dir.as_ref().is_some_and(|dir| *dir != known.cluster_dir) {
                bail!(differs("cluster_dir"));
            }
        }
        let (known_name, known_dir) = configured.map_or((None, None), |known| (Some(known.name), Some(known.cluster_dir)));
        let name = name.or(known_name).map_or_else(machine::name, Ok)?;
        Ok(Self { name, dir: dir.or(known_dir).unwrap_or_else(|| CLUSTER_DIR.into()), config })
    }

    /// Writes the configuration if there is none.
    pub(crate) fn write_config(&self) -> Result<()> {
        if self.config.exists() {
            return Ok(());
        }
        if let Some(dir) = self.config.parent() {
            std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        }
        let text = format!(
            "name = {:?}\ncluster_dir = {:?}\n\n[policy]\n# Set this to true when `mosixctl doctor` finds nothing missing, then run `mosixctl renew`.\nbalance = false\n",
            self.name, self.dir
        );
        std::fs::write(&self.config, text).with_context(|| format!("cannot write {}", self.config.display()))
    }

    /// Starts the service if there is one.
    pub(crate) fn start(&self, client: &Client) -> Started {
        let by_hand = || {
            let config = self.config.display();
            Started::without_checks(format!("Start its daemon now: mosixd --config {config}. Then check the node with `mosixctl doctor`"))
        };
        if self.config != Path::new(CONFIG) || !Path::new("/run/systemd/system").is_dir() {
            return by_hand();
        }
        match Command::new("systemctl").args(["enable", "--now", "mosixd"]).output() {
            Ok(done) if done.status.success() => meet(client),
            Ok(done) => Started::without_checks(format!(
                "Its daemon could not be started: {}. See `journalctl -u mosixd`, then: systemctl enable --now mosixd",
                String::from_utf8_lossy(&done.stderr).trim()
            )),
            Err(_) => by_hand(),
        }
    }
}

/// What came of starting the daemon.
#[derive(Debug)]
pub(crate) struct Started {
    /// In a sentence.
    pub(crate) how: String,
    /// What does not fit, of this machine and between it and others.
    pub(crate) problems: Vec<Check>,
}

impl Started {
    fn without_checks(how: String) -> Self {
        Self { how, problems: Vec::new() }
    }
}

/// Waits until the others are heard of, and has the daemon check how this node fits to them.
fn meet(client: &Client) -> Started {
    let deadline = Instant::now() + PATIENCE;
    let up = loop {
        let nodes = match client.ask(&Request::Status) {
            Ok(Reply::Status(status)) => status.nodes,
            _ => Vec::new(),
        };
        let up = nodes.iter().filter(|node| matches!(node.state.as_str(), "up" | "closed")).count();
        if (up > 0 && up == nodes.len()) || Instant::now() > deadline {
            break format!("{up} of {} nodes are up", nodes.len());
        }
        std::thread::sleep(Duration::from_millis(200));
    };
    match client.ask(&Request::Pairs { node: None }) {
        Ok(Reply::Diagnosis { checks }) => Started {
            how: format!("Its daemon runs, {up}."),
            problems: checks.into_iter().filter(|check| check.state != Health::Good).collect(),
        },
        _ => Started::without_checks("Its daemon has been started but does not answer yet. See `journalctl -u mosixd`.".to_owned()),
    }
}
