//! The node's shim starts the shims for guests, sessions and network connections, and cleans up after any that is killed.

use std::ffi::CStr;
use std::io::Read;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;

use anyhow::{Context, Result};
use mosix_api::stored::cluster::Member;
use mosix_holder::MAX_GUESTS;
use mosix_protocol::local::{Edition, FromShim, guests_dir, sessions_dir};
use mosix_runtime::{Node, programs, routes, sys};
use mosix_sys::job_namespace::JobNamespace;
use mosix_transfer::Precopy;
use mosix_transfer::follow::OWN_PROGRAM;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::{spawn_blocking, spawn_local};

use crate::recover;

/// Process name (`comm`) of a new shim.
const NAME: &CStr = c"mosix-shim";
const INTERNAL_ONLY: &str = "--guest, --session and --network are for internal use";
/// Sent by a new shim to its parent once `mosixd` can connect.
pub(crate) const READY: &[u8] = b".";

/// Start-up parameters of a new shim. The node's shim supplies them, because both must use the same values.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Start {
    /// Path of the configuration file.
    pub(crate) file: PathBuf,
    /// Program and configuration, including the configuration's text.
    pub(crate) edition: Edition,
    /// The inherited descriptors of the agent and of CRIU.
    pub(crate) programs: [RawFd; 2],
    /// The pre-copy method, or the reason why all memory must go into the images.
    pub(crate) precopy: Result<Precopy, String>,
}

/// What a shim inherits from the node's shim that started it.
pub(crate) struct Inherited {
    pub(crate) start: Start,
    /// Connection to the node's shim.
    pub(crate) parent: StdUnixStream,
    /// The original standard output: for a guest's shim the connection with the offer; the listening socket for the network shim.
    pub(crate) output: OwnedFd,
}

impl Inherited {
    /// Takes over standard input and output, and replaces them with `/dev/null`. Call this once, before anything else uses them.
    ///
    /// # Errors
    /// This process was not started by the node's shim.
    pub(crate) fn take() -> Result<Self> {
        // Otherwise the name would come from the path that was executed.
        let _ = rustix::thread::set_name(NAME);
        let _ = std::fs::write("/proc/self/comm", NAME.to_bytes());
        let mut parent = StdUnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
        let output = std::io::stdout().as_fd().try_clone_to_owned()?;
        let nothing = std::fs::File::options().read(true).write(true).open("/dev/null")?;
        nix::unistd::dup2_stdin(&nothing)?;
        nix::unistd::dup2_stdout(&nothing)?;
        let mut text = Vec::new();
        parent.read_to_end(&mut text).context(INTERNAL_ONLY)?;
        let start = serde_json::from_slice(&text).context(INTERNAL_ONLY)?;
        parent.set_nonblocking(true)?;
        Ok(Self { start, parent, output })
    }
}

/// Whether a process offered from this address gets its own shim. Non-members must not be able to make this node start processes.
pub(crate) fn needs_own_shim(node: &Node, from: IpAddr) -> bool {
    let is_member =
        || node.identity.members().iter().flat_map(Member::addresses).any(|address| address.to_canonical() == from.to_canonical());
    !node.closing.get() && node.guest_shims() < MAX_GUESTS && is_member()
}

/// Starts a shim for the process offered on this connection. Resolves when authentication of the peer has succeeded or failed.
///
/// # Errors
/// The shim cannot be started. The connection is then closed, and the process stays where it is.
pub(crate) async fn start(node: &Rc<Node>, offer: TcpStream) -> Result<()> {
    if let Some((pid, mut parent)) = spawn(node, &["--guest"], OwnedFd::from(offer.into_std()?).into()).await? {
        node.scheduler.tell(FromShim::Started { pid });
        let _ = parent.read(&mut [0]).await;
    }
    Ok(())
}

/// Starts a shim for the processes of a login session, or of the job namespace whose PID 1 is `session`. Returns its pid, or `None` if none can be started.
pub(crate) async fn start_session(node: &Rc<Node>, session: i32) -> Option<i32> {
    if node.closing.get() || node.guest_shims() >= MAX_GUESTS {
        return None;
    }
    let started = match JobNamespace::of(session) {
        Some(namespace) => spawn_in_job(node, &namespace).await,
        None => spawn(node, &["--session", &session.to_string()], Stdio::null()).await,
    };
    match started {
        Ok(started) => started.map(|(pid, _)| pid),
        Err(error) => {
            tracing::warn!("processes of session {session} are carried by the node's shim: {error:#}");
            None
        }
    }
}

/// Starts the network shim, which serves the deputies that connect to `listener`. Resolves when it exits.
///
/// # Errors
/// The shim cannot be started.
pub(crate) async fn serve_networks(node: &Rc<Node>, listener: OwnedFd) -> Result<()> {
    let (pid, _parent) =
        spawn(node, &["--network"], listener.into()).await?.context("the mosix-shim for network connections exited immediately")?;
    node.scheduler.tell(FromShim::Started { pid });
    let _ = sys::process_descriptor(pid)?.readable().await;
    Ok(())
}

/// Starts a shim with these arguments and standard output. Returns its pid and the connection to it ([`Inherited::parent`]) once it listens, or `None` if it
/// exits before that; it then reports the reason itself.
async fn spawn(node: &Rc<Node>, arguments: &[&str], output: Stdio) -> Result<Option<(i32, UnixStream)>> {
    let (child, connection) = execute(node, arguments, output)?;
    let pid = child.id() as i32;
    spawn_local(watch(node.clone(), pid, Some(child)));
    configure(node, pid, connection).await
}

/// The same for a [shim in a job's namespaces](crate::job_shim).
async fn spawn_in_job(node: &Rc<Node>, namespace: &JobNamespace) -> Result<Option<(i32, UnixStream)>> {
    let (starter, connection) = execute(node, &["--enter-job", &namespace.init().to_string()], Stdio::piped())?;
    let output = spawn_blocking(|| starter.wait_with_output()).await??;
    let Ok(pid) = String::from_utf8_lossy(&output.stdout).trim().parse() else { return Ok(None) };
    spawn_local(watch(node.clone(), pid, None));
    configure(node, pid, connection).await
}

/// Runs this program. Returns the other end of its standard input, too.
fn execute(node: &Node, arguments: &[&str], output: Stdio) -> Result<(Child, StdUnixStream)> {
    let (ours, theirs) = StdUnixStream::pair().context("cannot create a socket pair")?;
    ours.set_nonblocking(true)?;
    let mut command = Command::new(OWN_PROGRAM);
    command.arg0("mosix-shim").args(arguments).stdin(OwnedFd::from(theirs)).stdout(output).stderr(Stdio::inherit());
    mosix_sys::sys::inherit(&mut command, node.programs.descriptors().into());
    programs::remove_stale(&node.config.state_dir);
    let child = command.spawn().context("cannot start another mosix-shim")?;
    Ok((child, ours))
}

/// Sends a new shim its parameters, and waits until it listens.
async fn configure(node: &Node, pid: i32, connection: StdUnixStream) -> Result<Option<(i32, UnixStream)>> {
    let start = Start {
        file: node.config.file.clone(),
        edition: node.edition.clone(),
        programs: node.programs.descriptors(),
        precopy: node.precopy(),
    };
    let mut parent = UnixStream::from_std(connection)?;
    // If the child has exited, the read below fails.
    let _ = parent.write_all(&serde_json::to_vec(&start)?).await;
    let _ = parent.shutdown().await;
    let listens = parent.read_exact(&mut [0; READY.len()]).await.is_ok();
    Ok(listens.then_some((pid, parent)))
}

/// Adopts the running shims of guests and sessions, and cleans up after dead ones, which may have died since this shim's start-up recovery.
pub(crate) fn adopt_existing(node: &Rc<Node>) {
    let state_dir = &node.config.state_dir;
    for dir in [guests_dir(state_dir), sessions_dir(state_dir)] {
        for pid in routes::shims(&dir) {
            if routes::lives(&dir, pid) {
                spawn_local(watch(node.clone(), pid, None));
            } else {
                clean_up(node, pid, false);
            }
        }
    }
}

/// Waits for a shim to exit, then cleans up after it.
async fn watch(node: Rc<Node>, pid: i32, child: Option<Child>) {
    let _counted = node.guest_shims.clone();
    let namespace = JobNamespace::of(pid);
    if let Ok(process) = sys::process_descriptor(pid) {
        let _ = process.readable().await;
    }
    if let Some(status) = child.and_then(|mut child| child.try_wait().ok()?).filter(|status| !status.success()) {
        tracing::warn!(pid, "a mosix-shim has ended with {status}");
    }
    clean_up(&node, pid, namespace.is_some_and(|namespace| namespace.has_ended()));
}

/// Removes the routes of a shim that has exited. Its leftovers are removed, or thawed.
fn clean_up(node: &Node, pid: i32, has_ended_with_job: bool) {
    let is_killed_session = routes::shims(&sessions_dir(&node.config.state_dir)).contains(&pid);
    let mut groups = routes::remove(&node.config.state_dir, pid);
    if has_ended_with_job || is_killed_session {
        groups.extend(recover::ended_groups(node, pid));
    }
    if !groups.is_empty() {
        if !has_ended_with_job {
            tracing::error!(pid, "the mosix-shim of a guest or a session was killed, along with its processes");
        }
        let (cgroups, config) = (node.cgroups.clone(), node.config.clone());
        spawn_blocking(move || recover::clean_up(&cgroups, &config, &groups));
    } else {
        recover::remove_unowned_freezers(&node.cgroups, &node.config.state_dir);
    }
}
