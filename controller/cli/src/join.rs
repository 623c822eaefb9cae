//! `mosixctl join`: makes this machine a member by a token, see [`mosix_wire::join`].

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::Args;
use mosix_api::output::Joined;
use mosix_wire::cluster::Token;
use mosix_wire::join::{Wanted, join};

use crate::address::resolve_all;
use crate::client::Client;
use crate::output::Output;
use crate::setup::{NodeOptions, Setup};

/// For each step of it.
const LIMIT: Duration = Duration::from_secs(10);

/// Where to join, and as whom.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The node where the cluster was created: name or address, with `:PORT` if it is not 7660
    host: String,
    /// From `mosixctl cluster create` or `mosixctl cluster token`
    #[arg(long)]
    token: Token,
    /// Address by which the others reach this node [default: the source address used to reach HOST]
    #[arg(long)]
    address: Option<IpAddr>,
    /// Other addresses of this node (IPv6, other networks), by which guests reach it, too
    #[arg(long, value_name = "ADDRESS")]
    also: Vec<IpAddr>,
    #[command(flatten)]
    node: NodeOptions,
}

/// Does it and says so.
pub(crate) fn execute(options: &Options, client: &Client, output: Output) -> Result<()> {
    let setup = Setup::new(&options.node, client)?;
    let wanted = Wanted { name: setup.name.clone(), ip: options.address, port: options.node.port, also: options.also.clone() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot use the network")?;
    let mut result = Err(anyhow!("{} has no address: check the name", options.host));
    for address in resolve_all(&options.host)? {
        result = runtime.block_on(join(address, &options.token, &wanted, &setup.dir, LIMIT)).map_err(Into::into);
        // A name can have addresses at which no daemon listens. Everything else is an answer.
        let is_unreachable = |error: &anyhow::Error| matches!(error.downcast_ref(), Some(mosix_wire::join::JoinError::Unreachable { .. }));
        if !result.as_ref().is_err_and(is_unreachable) {
            break;
        }
    }
    let address = result?;
    setup.write_config()?;
    let started = setup.start(client);
    output.warn(&started.problems);
    let joined =
        Joined { name: setup.name.clone(), address, dir: setup.dir.clone(), daemon: started.how.clone(), problems: started.problems };
    output.print(&joined, || format!("{} is a member of the cluster, at {address}. {}\n", setup.name, started.how))
}
