//! The shim's part of `mosixctl doctor`: checks what this node can move, and how fast.

use mosix_api::control::{Check, Health};
use mosix_eligibility::site::PacketFilter;
use mosix_runtime::Node;
use mosix_runtime::sys::memory_bytes;
use mosix_transfer::room;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use crate::network_shim;

/// Runs all checks. Below the floor there are none: no process moves, and `mosixd` says why.
pub(crate) async fn examine(node: &Node) -> Vec<Check> {
    if node.criu.check_floor().is_err() {
        return Vec::new();
    }
    let kernel = check("floor", Health::Good, "the kernel has the features of Linux 6.8");
    vec![kernel, criu(node), precopy(node), postcopy(node), state_dir(node), sockets(node).await, links(node).await]
}

fn check(what: &str, state: Health, detail: impl Into<String>) -> Check {
    Check { what: what.to_owned(), state, detail: detail.into() }
}

fn criu(node: &Node) -> Check {
    let path = node.config.criu().unwrap_or_default();
    let path = path.display();
    match node.criu.version() {
        Ok(version) => check("criu", Health::Good, format!("{path}, {version} with the MOSIX patches")),
        Err(error) => check("criu", Health::Missing, error.to_string()),
    }
}

fn precopy(node: &Node) -> Check {
    match node.precopy() {
        Ok(_) => check("pre-copy", Health::Good, "memory is copied while the process runs; it is frozen only for the remaining pages"),
        Err(why) => check(
            "pre-copy",
            Health::Slow,
            format!("{why}. Processes are frozen while their memory is dumped, sent and restored: about 60 ms plus 5 s per GiB"),
        ),
    }
}

fn postcopy(node: &Node) -> Check {
    match (node.config.moving.max_freeze_ms, node.check_post_copy()) {
        (0, _) => check("post-copy", Health::Good, "off, because moving.max_freeze_ms is 0"),
        (ms, Ok(())) => check("post-copy", Health::Good, format!("used if a move would freeze a process for more than {ms} ms")),
        (_, Err(why)) => check(
            "post-copy",
            Health::Slow,
            format!("{why:#}. A process that writes faster than the link carries is frozen while its memory is sent"),
        ),
    }
}

fn state_dir(node: &Node) -> Check {
    let dir = &node.config.state_dir;
    let is_memory = statfs(dir).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC);
    // All memory of a moving process passes through this directory.
    let mode = node.memory_mode();
    let (free_bytes, total_bytes) = (room::usable_bytes(dir), memory_bytes("MemTotal"));
    if is_memory && room::of_memory(mode, total_bytes / 2) > free_bytes {
        let most = free_bytes >> 20;
        check("state folder", Health::Slow, format!("{} has room for processes of {most} MiB at most: {}", dir.display(), room::HINT))
    } else if is_memory {
        check("state folder", Health::Good, format!("{} is in memory", dir.display()))
    } else {
        check(
            "state folder",
            Health::Slow,
            format!("{} is on a disk, so every image is written to disk: put state_dir on a tmpfs", dir.display()),
        )
    }
}

/// Checks socket migration by loading the BPF programs; they are unloaded again unless they are in use.
async fn sockets(node: &Node) -> Check {
    match mosix_home::steering(node).await {
        Ok(_) => {
            let (state, detail) = match tokio::task::spawn_blocking(PacketFilter::read).await.unwrap_or_default() {
                PacketFilter { drops_outgoing: true, .. } => {
                    (Health::Slow, "outgoing packets are filtered, so processes with TCP or UDP sockets stay home")
                }
                PacketFilter { drops_incoming: true, .. } => {
                    (Health::Slow, "incoming packets are filtered, so servers stay home unless they use a loopback address")
                }
                _ => (Health::Good, "TCP and UDP sockets move with their processes"),
            };
            check("sockets", state, detail)
        }
        Err(error) => check("sockets", Health::Missing, format!("{error:#}: processes with TCP or UDP sockets stay home")),
    }
}

/// Checks on which links the kernel forwards guests' packets directly.
async fn links(node: &Node) -> Check {
    let (mut works, mut fails) = (Vec::new(), Vec::new());
    for (member, lanes) in network_shim::lanes(node).await {
        match lanes {
            Some(Ok(())) => works.push(member),
            Some(Err(why)) => fails.push(format!("{member}: {why}")),
            None => {}
        }
    }
    let works = if works.is_empty() { "none yet".to_owned() } else { works.join(", ") };
    match (node.links.all().len(), fails.is_empty()) {
        (0, _) => check("links", Health::Good, "guest traffic uses TLS; it would be faster on trusted links (moving.trusted)"),
        (_, true) => check("links", Health::Good, format!("on trusted links guest traffic uses VXLAN. In use with: {works}")),
        (_, false) => {
            check("links", Health::Slow, format!("guest traffic uses TLS, though the link is trusted, with {}", fails.join("; ")))
        }
    }
}
