//! The node's shim starts those of guests, sessions and network connections, and cleans up after one that was killed.

use std::ffi::CStr;
use std::io::Read;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;

use anyhow::{Context, Result};
use mosix_host::MAX_GUESTS;
use mosix_link::local::{Edition, FromShim, guests_dir, sessions_dir};
use mosix_node::{Node, routes, sys};
use mosix_transfer::Precopy;
use mosix_transfer::follow::OWN_PROGRAM;
use mosix_wire::cluster::Member;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::{spawn_blocking, spawn_local};

use crate::recover;

/// Of the process.
const NAME: &CStr = c"mosix-shim";
const FOR_ITSELF: &str = "--guest, --session and --network are for mosix-shim alone";
/// A new shim says it when `mosixd` can connect.
pub(crate) const LISTENS: &[u8] = b".";

/// What a new shim is told at its start: the node's shim has found it out, and both must agree.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Start {
    /// Of the configuration.
    pub(crate) file: PathBuf,
    /// With the configuration's text.
    pub(crate) edition: Edition,
    /// How memory is copied before the freeze; else why all of it has to be in the images.
    pub(crate) precopy: Result<Precopy, String>,
}

/// What a shim has from the node's, which has started it.
pub(crate) struct Inherited {
    pub(crate) start: Start,
    /// To the node's shim.
    pub(crate) parent: StdUnixStream,
    /// Its standard output: for a guest's the connection by which that is offered.
    pub(crate) output: OwnedFd,
}

impl Inherited {
    /// Takes it from standard input and output. Call this once, before others use these.
    ///
    /// # Errors
    /// Somebody else has started this process.
    pub(crate) fn take() -> Result<Self> {
        // The path by which it was started has another one.
        let _ = rustix::thread::set_name(NAME);
        let mut parent = StdUnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
        let output = std::io::stdout().as_fd().try_clone_to_owned()?;
        let nothing = std::fs::File::options().read(true).write(true).open("/dev/null")?;
        nix::unistd::dup2_stdin(&nothing)?;
        nix::unistd::dup2_stdout(&nothing)?;
        let mut text = Vec::new();
        parent.read_to_end(&mut text).context(FOR_ITSELF)?;
        let start = serde_json::from_slice(&text).context(FOR_ITSELF)?;
        parent.set_nonblocking(true)?;
        Ok(Self { start, parent, output })
    }
}

/// Whether the process that is offered from this address is to have a shim of its own. Strangers must not have processes started.
pub(crate) fn is_wanted(node: &Node, from: IpAddr) -> bool {
    let is_member =
        || node.identity.members().iter().flat_map(Member::addresses).any(|address| address.to_canonical() == from.to_canonical());
    node.scheduler.meets_others() && !node.closing.get() && node.guest_shims() < MAX_GUESTS && is_member()
}

/// Starts a shim for the process that is offered by this connection. Resolves when the other side has proved that it is a member, or has not.
///
/// # Errors
/// It cannot be started: the connection is closed, and the process stays where it is.
pub(crate) async fn start(node: &Rc<Node>, offer: TcpStream) -> Result<()> {
    if let Some((pid, mut parent)) = spawn(node, &["--guest"], OwnedFd::from(offer.into_std()?).into()).await? {
        node.scheduler.tell(FromShim::Started { pid });
        let _ = parent.read(&mut [0]).await;
    }
    Ok(())
}

/// Starts a shim for the processes of a login session. Returns its process number, or `None` if there can be none.
pub(crate) async fn start_session(node: &Rc<Node>, session: i32) -> Option<i32> {
    if node.closing.get() || node.guest_shims() >= MAX_GUESTS {
        return None;
    }
    match spawn(node, &["--session", &session.to_string()], Stdio::null()).await {
        Ok(started) => started.map(|(pid, _)| pid),
        Err(error) => {
            tracing::warn!("processes of session {session} are carried by the node's shim: {error:#}");
            None
        }
    }
}

/// Starts the shim for network connections, which serves deputies that connect to this socket. Resolves when it has ended.
///
/// # Errors
/// It cannot be started.
pub(crate) async fn serve_networks(node: &Rc<Node>, listener: OwnedFd) -> Result<()> {
    let (pid, _parent) = spawn(node, &["--network"], listener.into()).await?.context("the mosix-shim for them has ended at once")?;
    node.scheduler.tell(FromShim::Started { pid });
    let _ = sys::process_descriptor(pid)?.readable().await;
    Ok(())
}

/// Starts a shim with these arguments and standard output. Returns its process number and the connection to it ([`Inherited::parent`]) when it
/// listens; `None` if it has ended before, and said why.
async fn spawn(node: &Rc<Node>, arguments: &[&str], output: Stdio) -> Result<Option<(i32, UnixStream)>> {
    let (ours, theirs) = StdUnixStream::pair().context("cannot make a socket pair")?;
    ours.set_nonblocking(true)?;
    let mut command = Command::new(OWN_PROGRAM);
    command.arg0("mosix-shim").args(arguments).stdin(OwnedFd::from(theirs)).stdout(output).stderr(Stdio::inherit());
    let child = command.spawn().context("cannot start another mosix-shim")?;
    // Closes our ends of what is the child's.
    drop(command);
    let pid = child.id() as i32;
    spawn_local(watch(node.clone(), pid, Some(child)));
    let start = Start { file: node.config.file.clone(), edition: node.edition.clone(), precopy: node.precopy() };
    let mut parent = UnixStream::from_std(ours)?;
    // Whether it has ended shows below.
    let _ = parent.write_all(&serde_json::to_vec(&start)?).await;
    let _ = parent.shutdown().await;
    let listens = parent.read_exact(&mut [0; LISTENS.len()]).await.is_ok();
    Ok(listens.then_some((pid, parent)))
}

/// Takes over the shims of guests and sessions that live, and cleans up after the others: they may have died since this shim looked what was left of the one before.
pub(crate) fn find(node: &Rc<Node>) {
    let state_dir = &node.config.state_dir;
    for dir in [guests_dir(state_dir), sessions_dir(state_dir)] {
        for pid in routes::shims(&dir) {
            if routes::lives(&dir, pid) {
                spawn_local(watch(node.clone(), pid, None));
            } else {
                clean_up(node, pid);
            }
        }
    }
}

/// Waits until such a shim ends.
async fn watch(node: Rc<Node>, pid: i32, child: Option<Child>) {
    let _counted = node.guest_shims.clone();
    if let Ok(process) = sys::process_descriptor(pid) {
        let _ = process.readable().await;
    }
    if let Some(mut child) = child {
        let _ = child.try_wait();
    }
    clean_up(&node, pid);
}

/// Forgets a shim that has ended. What it has left is removed, or runs on.
fn clean_up(node: &Node, pid: i32) {
    let groups = routes::remove(&node.config.state_dir, pid);
    if !groups.is_empty() {
        tracing::error!(pid, "the mosix-shim of a guest or a session was killed, and with it what it carried");
        let (freezer_root, state_dir) = (node.freezer_root.clone(), node.config.state_dir.clone());
        spawn_blocking(move || recover::clean_up(&freezer_root, &state_dir, &groups));
    }
}
