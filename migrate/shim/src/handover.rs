//! Handover of the port to a newer shim: the old shim publishes how to reach it ([`mosix_runtime::predecessors`]), and the new one forwards the connections that
//! concern the old one's processes.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_commit::MigrationId;
use mosix_holder::Host;
use mosix_runtime::Node;
use mosix_runtime::predecessors::{Predecessor, find, folder};
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use serde::{Deserialize, Serialize};
use tokio::io::copy_bidirectional;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::spawn_local;

/// Interval at which predecessors are checked for liveness.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum frame size of a [`FilesRequest`].
const MAX_REQUEST_BYTES: usize = 4096;

/// Identifies the peer and the group of a forwarded file connection.
#[derive(Debug, Serialize, Deserialize)]
struct FilesRequest {
    stamp: MigrationId,
    peer: String,
}

/// Forgets predecessors as they exit, until none is left.
pub(crate) async fn watch(node: Rc<Node>) {
    while !node.predecessors.borrow().is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        *node.predecessors.borrow_mut() = find(&node.config.state_dir);
    }
}

/// Forwards a peer's connection for the files of a group to the predecessor that has the group.
///
/// # Errors
/// No predecessor has the group, or the connection breaks.
pub(crate) async fn serve_files(node: &Node, stamp: MigrationId, peer: String, mut stream: Stream) -> Result<()> {
    let path = {
        let predecessors = node.predecessors.borrow();
        let found = predecessors.iter().find(|predecessor| predecessor.groups.contains(&stamp.group));
        found.context("files were requested for an unknown process")?.files.clone()
    };
    // The forwarded connection would end with this shim, so keep the shim alive.
    let _needed = node.needed.clone();
    let mut other = UnixStream::connect(&path).await.context("the shim that has this process does not answer")?;
    frame::write_frame(&mut other, &FilesRequest { stamp, peer }).await?;
    copy_bidirectional(&mut stream, &mut other).await.context("the connection for the files of a process broke")?;
    Ok(())
}

/// Publishes this shim as a predecessor, so that its successor finds it. `control` is its socket for `mosixd`.
///
/// # Errors
/// The state directory cannot be written.
pub(crate) fn announce(host: &Rc<Host>, control: &Path) -> Result<()> {
    let (pid, dir) = (std::process::id() as i32, folder(&host.node.config.state_dir));
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700))?;
    let files = dir.join(format!("{pid}.sock"));
    // An earlier attempt may have failed after creating it.
    let _ = std::fs::remove_file(&files);
    let listener = UnixListener::bind(&files).with_context(|| format!("cannot create the socket {}", files.display()))?;
    let own = host.home.deputies.borrow().values().map(|deputy| deputy.info.borrow().group).collect::<Vec<_>>();
    let groups = own.into_iter().chain(host.guests.borrow().keys().copied()).collect();
    let never_ran = host.never_ran.borrow().iter().copied().collect();
    let record = Predecessor { pid, control: control.to_owned(), files, groups, never_ran };
    let file = dir.join(format!("{pid}.json"));
    std::fs::write(&file, serde_json::to_vec(&record)?).with_context(|| format!("cannot write {}", file.display()))?;
    spawn_local(receive(host.clone(), listener));
    Ok(())
}

/// Accepts the connections that the successor forwards.
async fn receive(host: Rc<Host>, files: UnixListener) {
    loop {
        let mut stream = mosix_protocol::streams::accept(&files).await;
        let host = host.clone();
        spawn_local(async move {
            let result = match frame::read_frame::<FilesRequest>(&mut stream, MAX_REQUEST_BYTES).await {
                Ok(FilesRequest { stamp, peer }) => mosix_home::serve_files(&host.home, stamp, peer, Box::new(stream)).await,
                Err(error) => Err(error.into()),
            };
            if let Err(error) = result {
                tracing::warn!("{error:#}");
            }
        });
    }
}
