//! The lab's Ethernet: one bridge in a namespace of its own, one cable per node.
//!
//! `ip -batch` does it in one process per namespace. The cables are made by a process that is in the switch's network
//! namespace but in the caller's pid namespace, because the far ends are handed over by pid.

use std::fmt::Write as _;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::Link;
use crate::client::Exec;
use crate::error::{LabError, Result, failed};
use crate::state::{Node, SWITCH, State};

/// Bits of the network in the nodes' addresses.
const PREFIX: u8 = 16;
/// The same for IPv6.
const PREFIX6: u8 = 64;

/// Connects all nodes of a lab whose holders run.
pub(crate) fn connect(state: &State, link: Option<Link>, program: &Path) -> Result<()> {
    let switch_pid = holder_pid(&state.switch)?;
    let mut batch = String::from("link set lo up\nlink add br0 type bridge\nlink set br0 up\n");
    for node in &state.nodes {
        let (port, pid) = (node.index + 1, holder_pid(node)?);
        let _ = writeln!(batch, "link add p{port} type veth peer name eth0 netns {pid}");
        let _ = writeln!(batch, "link set p{port} {} up", if link.is_none() { "master br0" } else { "" });
    }
    let file = state.dir.join("switch.batch");
    std::fs::write(&file, batch).map_err(failed(format!("writing {}", file.display())))?;
    let output = Command::new("nsenter")
        .arg(format!("--net=/proc/{switch_pid}/ns/net"))
        .args(["ip", "-batch"])
        .arg(&file)
        .stdin(Stdio::null())
        .output()
        .map_err(failed("running nsenter (package util-linux)"))?;
    if !output.status.success() {
        return Err(tool(&state.switch, String::from_utf8_lossy(&output.stderr).trim()));
    }
    link.map_or(Ok(()), |link| start_switch(state, link, program))?;
    plug_in_all(state, link)
}

/// Starts the process that replaces the bridge. It ends with the lab.
fn start_switch(state: &State, link: Link, program: &Path) -> Result<()> {
    let (from, to) = std::io::pipe().map_err(failed("making a pipe"))?;
    let exec = Exec::new([program.as_os_str().to_owned(), "switch".into(), link.to_string().into()]);
    state.switch.spawn(exec.throttled(false).detached().stderr(to))?;
    let said = BufReader::new(from).lines().next().and_then(std::io::Result::ok).unwrap_or_default();
    if said == "ready" { Ok(()) } else { Err(LabError::Tool { what: "starting the switch for --link".into(), output: said }) }
}

/// Plugs a node's cable in or out, at the bridge's end: the node keeps its address, and what it sends gets nowhere.
pub(crate) fn set_link(state: &State, node: &Node, up: bool) -> Result<()> {
    let (switch_pid, port) = (holder_pid(&state.switch)?, format!("p{}", node.index + 1));
    let output = Command::new("nsenter")
        .arg(format!("--net=/proc/{switch_pid}/ns/net"))
        .args(["ip", "link", "set", &port, if up { "up" } else { "down" }])
        .stdin(Stdio::null())
        .output()
        .map_err(failed("running nsenter (package util-linux)"))?;
    if output.status.success() { Ok(()) } else { Err(tool(&state.switch, String::from_utf8_lossy(&output.stderr).trim())) }
}

/// Gives every node its addresses, all at the same time.
fn plug_in_all(state: &State, link: Option<Link>) -> Result<()> {
    let mut running = Vec::new();
    for node in &state.nodes {
        let file = node.dir.join("ip.batch");
        let mut batch = format!("addr add {}/{PREFIX} dev eth0\nlink set lo up\nlink set eth0 up\n", node.ip);
        if let Some(link) = link {
            let _ = writeln!(batch, "link set eth0 gso_max_segs {}", link.batch_packets());
        }
        if let Some(ip) = node.ip6() {
            let _ = writeln!(batch, "addr add {ip}/{PREFIX6} dev eth0 nodad");
        }
        std::fs::write(&file, batch).map_err(failed(format!("writing {}", file.display())))?;
        let log = crate::client::append_to(&state.dir.join("holders.log"))?;
        let exec = Exec::new(["ip".into(), "-batch".into(), file.into_os_string()]).throttled(false).stderr(log);
        running.push((node, node.spawn(exec)?));
    }
    for (node, mut child) in running {
        let status = child.wait()?;
        if !status.success() {
            let log = std::fs::read_to_string(state.dir.join("holders.log")).unwrap_or_default();
            return Err(tool(node, &format!("{status} {}", log.trim())));
        }
    }
    Ok(())
}

fn tool(node: &Node, output: &str) -> LabError {
    let what = if node.name == SWITCH { "setting up the bridge with `ip`" } else { "setting an address with `ip`" };
    LabError::Tool { what: format!("{what} in {} (package iproute2)", node.name), output: output.into() }
}

fn holder_pid(node: &Node) -> Result<i32> {
    node.holder.map(|holder| holder.pid).ok_or_else(|| LabError::NodeGone(node.name.clone()))
}
