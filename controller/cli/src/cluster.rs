//! `mosixctl cluster`: the folder of keys, members and tokens, see [`mosix_wire::cluster`]. Needs no daemon; one that has this folder takes over
//! each change within a second.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use mosix_api::output::{Bundled, Created, Initialized, Invitation, Joined, MemberRow, TokenRow};
use mosix_api::stored::cluster::Member;
use mosix_wire::cluster;

use crate::client::Client;
use crate::format::count;
use crate::output::Output;
use crate::setup::{CLUSTER_DIR, Configured, NodeOptions, Setup};
use crate::{access, address};
use crate::{machine, show};

/// What to do with the folder.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a cluster with this machine as its first node, and print how others join it
    Create {
        /// Address by which the others reach this node [default: that of the default route]
        #[arg(long)]
        address: Option<IpAddr>,
        #[command(flatten)]
        node: NodeOptions,
        #[command(flatten)]
        token: TokenOptions,
    },
    /// Create a token for more nodes to join; only on the node where the cluster was created
    Token {
        #[command(flatten)]
        token: TokenOptions,
        /// Cluster directory [default: as configured, else /etc/mosix/cluster]
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// List the tokens with which nodes can join, without their secrets
    Tokens {
        /// Revoke the token with this ID
        #[arg(long, value_name = "ID")]
        revoke: Option<String>,
        /// Cluster directory [default: as configured, else /etc/mosix/cluster]
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Limit the users for which a node is trusted; only on the node where the cluster was created
    Role {
        #[command(flatten)]
        change: access::RoleChange,
        /// Cluster directory [default: as configured, else /etc/mosix/cluster]
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// List the roles of the nodes, and the weights of users
    Roles {
        /// Cluster directory [default: as configured, else /etc/mosix/cluster]
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Set a user's weight in fair share; only on the node where the cluster was created
    Weight {
        /// Name or ID
        #[arg(value_parser = access::user_id)]
        user: u32,
        /// Users who compete get lent CPUs in proportion to their weights; the default is 1
        #[arg(value_parser = clap::value_parser!(u16).range(1..=10_000))]
        weight: u16,
        /// Cluster directory [default: as configured, else /etc/mosix/cluster]
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Replace a key; jobs keep running
    Rekey {
        /// Which one
        #[arg(ignore_case = true)]
        key: access::Key,
        /// Cluster directory [default: as configured, else /etc/mosix/cluster]
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Create an empty cluster: its certificate authority and gossip key
    Init {
        /// Directory for the cluster; keep it secret. It is needed only to add nodes
        dir: PathBuf,
    },
    /// Add a node and create its certificate; the others learn of it from a new bundle on any one of them
    Add {
        /// Cluster directory
        dir: PathBuf,
        /// Name of the node: lowercase letters, digits, `-`
        name: String,
        /// Where its daemon listens: IP address or host name (resolved once), with `:PORT` if that is not 7660, e.g. `[2001:db8::1]:7661`
        address: String,
        /// Other addresses of the node (IPv6, other networks): guests talk directly to these, too
        also: Vec<IpAddr>,
    },
    /// Remove a node that is gone for good; a running node should `leave` instead
    // The aliases are abbreviations that newer commands would make ambiguous.
    #[command(override_usage = "mosixctl cluster remove [DIR] NAME", aliases = ["r", "re"])]
    Remove {
        /// Cluster directory [default: as configured, else /etc/mosix/cluster], and the name of the node
        #[arg(required = true, num_args = 1..=2, value_names = ["DIR", "NAME"])]
        node: Vec<String>,
    },
    /// Copy the files that one node needs to a directory, for transfer to that node
    Bundle {
        /// Cluster directory
        dir: PathBuf,
        /// Name of the node
        name: String,
        /// Output directory
        out: PathBuf,
    },
}

/// How much a token allows.
#[derive(Debug, Clone, Args)]
pub(crate) struct TokenOptions {
    /// Maximum number of nodes that can join with the token
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// Lifetime of the token, e.g. 30m, 1h, 7d
    #[arg(long, default_value = "1h", value_parser = duration)]
    valid_for: Duration,
}

impl TokenOptions {
    fn heading(&self) -> String {
        let minutes = self.valid_for.as_secs().div_ceil(60);
        let (time, nodes) = (count(minutes, "minute", "minutes"), count(self.uses, "node", "nodes"));
        format!("Within {time}, up to {nodes} can join. Keep this secret, and run it as root on each:\n\n    ")
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    crate::values::interval_s(text).map(Duration::from_secs)
}

fn folder(dir: Option<PathBuf>) -> Result<PathBuf> {
    Ok(match dir {
        Some(dir) => dir,
        None => Configured::usual()?.map_or_else(|| CLUSTER_DIR.into(), |own| own.cluster_dir),
    })
}

/// Where this node's daemon listens, if that is known.
fn own_address(dir: &Path) -> Result<Option<SocketAddr>> {
    let Some(own) = Configured::usual()?.filter(|own| own.cluster_dir == dir) else { return Ok(None) };
    Ok(cluster::members(dir)?.get(&own.name).map(|member| member.address))
}

fn join_command(dir: &Path, own: Option<SocketAddr>, options: &TokenOptions) -> Result<String> {
    let token = cluster::make_token(dir, options.uses, options.valid_for)?;
    let host =
        own.map_or("HOST".to_owned(), |own| if own.port() == address::DEFAULT_PORT { own.ip().to_string() } else { own.to_string() });
    Ok(format!("mosixctl join {host} --token {token}"))
}

fn create(address: Option<IpAddr>, node: &NodeOptions, token: &TokenOptions, client: &Client, output: Output) -> Result<()> {
    let setup = Setup::new(node, client)?;
    let ip = address.map_or_else(machine::address, Ok)?;
    // Before anything is written: what is wrong with them can be put right, and the command repeated.
    cluster::check_name(&setup.name).context("see --name")?;
    cluster::check_address(SocketAddr::new(ip, node.port)).context("see --address")?;
    cluster::init(&setup.dir)?;
    let member = cluster::add(&setup.dir, &setup.name, &SocketAddr::new(ip, node.port).to_string(), &[])?;
    setup.write_config()?;
    let command = join_command(&setup.dir, Some(member.address), token)?;
    let started = setup.start(client);
    output.warn(&started.problems);
    let (how, problems) = (started.how, started.problems);
    let node = Joined { name: setup.name.clone(), address: member.address, dir: setup.dir.clone(), daemon: how.clone(), problems };
    output.print(&Created { node, join: command.clone() }, || {
        format!("{} is the first node of a new cluster, at {}. {how}\n\n{}{command}\n", setup.name, member.address, token.heading())
    })
}

fn member_row(Member { name, id, address, also }: &Member) -> MemberRow {
    MemberRow { name: name.clone(), id: *id, address: *address, also: also.clone() }
}

/// Does it and says so.
pub(crate) fn execute(command: &Command, client: &Client, output: Output) -> Result<()> {
    match command {
        Command::Create { address, node, token } => create(*address, node, token, client, output),
        Command::Token { token, dir } => {
            let dir = folder(dir.clone())?;
            let command = join_command(&dir, own_address(&dir)?, token)?;
            output.print(&Invitation { join: command.clone() }, || format!("{}{command}\n", token.heading()))
        }
        Command::Tokens { revoke, dir } => {
            let dir = folder(dir.clone())?;
            if let Some(id) = revoke
                && !cluster::revoke_token(&dir, id)?
            {
                bail!("there is no token {id}: `mosixctl cluster tokens` lists them");
            }
            let tokens = cluster::tokens(&dir)?;
            let rows: Vec<_> = tokens.iter().map(|row| TokenRow { id: row.id.clone(), uses: row.uses, ends_s: row.ends_s }).collect();
            output.print(&rows, || show::tokens(&tokens))
        }
        Command::Role { change, dir } => access::set_role(&folder(dir.clone())?, change, output),
        Command::Roles { dir } => access::list(&folder(dir.clone())?, output),
        Command::Weight { user, weight, dir } => {
            let dir = folder(dir.clone())?;
            cluster::set_weight(&dir, *user, *weight)?;
            access::list(&dir, output)
        }
        Command::Rekey { key, dir } => access::rekey(*key, || folder(dir.clone()), client, output),
        Command::Init { dir } => {
            cluster::init(dir)?;
            output.print(&Initialized { dir: dir.clone() }, || {
                format!("created a cluster in {0}; add its nodes with: mosixctl cluster add {0} NAME ADDRESS\n", dir.display())
            })
        }
        Command::Add { dir, name, address, also } => {
            let member = cluster::add(dir, name, &address::resolve(address)?.to_string(), also)?;
            if member.address.ip().is_loopback() {
                // What /etc/hosts of Debian says of a machine's own name.
                eprintln!(
                    "mosixctl: {} is local to this machine, so other nodes cannot reach it: `ip addr` on {name} shows its addresses",
                    member.address.ip()
                );
            }
            output.print(&member_row(&member), || format!("{} at {} is node {} of the cluster\n", member.name, member.address, member.id))
        }
        Command::Remove { node } => {
            let (dir, name) = match &node[..] {
                [dir, name] => (PathBuf::from(dir), name),
                [name] => (folder(None)?, name),
                _ => bail!("give the name of one node"),
            };
            let name = &name.to_ascii_lowercase();
            if node.len() == 1 && Configured::usual()?.is_some_and(|own| own.name == *name) {
                bail!("{name} is this node, without which no other can join or leave");
            }
            let member = cluster::remove(&dir, name)?;
            output.print(&member_row(&member), || {
                format!(
                    "{name} was removed. If no daemon uses {0}, run `mosixctl cluster rekey gossip --dir {0}`, and copy a new bundle to one other node, which passes the change on\n",
                    dir.display()
                )
            })
        }
        Command::Bundle { dir, name, out } => {
            cluster::bundle(dir, name, out)?;
            output.print(&Bundled { name: name.clone(), out: out.clone() }, || {
                format!("{} holds all that {name} needs: copy it there, and keep it secret\n", out.display())
            })
        }
    }
}
