//! `mosixctl cluster role`, `roles`, `weight` and `rekey`: what members and users may do, and new keys.

use std::path::Path;

use anyhow::Result;
use clap::{Args, ValueEnum};
use mosix_api::output::{self as answer, KeyReplaced, NodeRole, Roles};
use mosix_api::procedure::ReplaceKey;
use mosix_api::stored::cluster::{Ids, Role};
use mosix_wire::cluster;

use crate::client::Client;
use crate::format::clean;
use crate::output::Output;
use crate::show;

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct RoleChange {
    /// Name of the node
    #[arg(required_unless_present = "default", value_parser = crate::values::node)]
    node: Option<String>,
    /// Change the role of all nodes that have none of their own, also of those that join later
    #[arg(long, conflicts_with = "node")]
    default: bool,
    /// Users whose processes, jobs and orders other nodes accept from it: `all`, `none`, or IDs such as `1000-1999,65534`
    #[arg(long, value_name = "IDS", required_unless_present_any = ["holds", "reset"])]
    sends: Option<Ids>,
    /// Users whose processes and jobs it may get
    #[arg(long, value_name = "IDS")]
    holds: Option<Ids>,
    /// Give it the default role again
    #[arg(long, conflicts_with_all = ["sends", "holds", "default"])]
    reset: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Key {
    /// The TLS key of this node
    Node,
    /// The key that all members share; only on the node where the cluster was created
    Gossip,
}

/// A user's name on this node, or a user ID.
pub(crate) fn user_id(text: &str) -> Result<u32, String> {
    let named = || nix::unistd::User::from_name(text.trim()).ok().flatten().map(|user| user.uid.as_raw());
    text.trim().parse().ok().or_else(named).ok_or_else(|| "this node has no such user: give the user ID".to_owned())
}

pub(crate) fn set_role(dir: &Path, change: &RoleChange, output: Output) -> Result<()> {
    match change.node.as_deref() {
        Some(name) if change.reset => cluster::reset_role(dir, name)?,
        name => cluster::set_role(dir, name, change.sends.clone(), change.holds.clone())?,
    }
    list(dir, output)
}

pub(crate) fn list(dir: &Path, output: Output) -> Result<()> {
    let members = cluster::members(dir)?;
    cluster::signature_warning(dir).iter().for_each(|warning| eprintln!("mosixctl: warning: {}", clean(warning)));
    let roles: Vec<_> = members.iter().map(|member| (member.name.as_str(), members.role(&member.name))).collect();
    let shown = |role: &Role| answer::Role { sends: role.sends.to_string(), holds: role.holds.to_string() };
    let nodes = roles.iter().map(|(name, role)| NodeRole { name: (*name).to_owned(), role: shown(role) }).collect();
    output.print(&Roles { default: shown(members.default_role()), nodes, weights: members.weights() }, || {
        let mut table = show::table(&["NODE", "SENDS", "HOLDS"]);
        for (name, role) in roles.iter().copied().chain([("(default)", members.default_role())]) {
            table.add_row([name.to_owned(), role.sends.to_string(), role.holds.to_string()]);
        }
        let weights = members.weights().into_iter().map(|(uid, weight)| format!("user {} has weight {weight}\n", clean(&show::user(uid))));
        show::text_of(&table) + &weights.collect::<String>()
    })
}

pub(crate) fn rekey(key: Key, dir: impl FnOnce() -> Result<std::path::PathBuf>, client: &Client, output: Output) -> Result<()> {
    let text = match key {
        Key::Node => client.invoke(None, &ReplaceKey::default()).map(|()| "this node has a new key, and its older ones are revoked\n")?,
        Key::Gossip => {
            cluster::keys::replace_gossip_key(&dir()?)?;
            "the gossip key was replaced. If no daemon uses this directory, copy a new bundle to one node, from which the others fetch it\n"
        }
    };
    output.print(&KeyReplaced { replaced: true }, || text.to_owned())
}
