//! A newer shim takes the port: this one tells it how it is reached ([`predecessors`]), and gets from it what concerns its processes.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_engine::commit::MigrationId;
use mosix_host::Host;
use mosix_node::Node;
use mosix_node::predecessors::{Predecessor, find, folder};
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use serde::{Deserialize, Serialize};
use tokio::io::copy_bidirectional;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::spawn_local;

/// Between two looks whether a predecessor still lives.
const LOOK: Duration = Duration::from_secs(1);
/// Longest frame of a [`Wanted`].
const MAX_WANTED_BYTES: usize = 4096;

/// Who wants the files of which group.
#[derive(Debug, Serialize, Deserialize)]
struct Wanted {
    stamp: MigrationId,
    peer: String,
}

/// Forgets those that end, until none is left.
pub(crate) async fn watch(node: Rc<Node>) {
    while !node.predecessors.borrow().is_empty() {
        tokio::time::sleep(LOOK).await;
        *node.predecessors.borrow_mut() = find(&node.config.state_dir);
    }
}

/// Another node wants the files of a group that is not this shim's: its own gets the connection.
///
/// # Errors
/// Nobody has the group, or the connection broke.
pub(crate) async fn serve_files(node: &Node, stamp: MigrationId, peer: String, mut stream: Stream) -> Result<()> {
    let path = {
        let predecessors = node.predecessors.borrow();
        let found = predecessors.iter().find(|predecessor| predecessor.groups.contains(&stamp.group));
        found.context("the files of a process that is not known here")?.files.clone()
    };
    // It ends with this shim.
    let _needed = node.needed.clone();
    let mut other = UnixStream::connect(&path).await.context("the shim that has this process does not answer")?;
    frame::write_frame(&mut other, &Wanted { stamp, peer }).await?;
    copy_bidirectional(&mut stream, &mut other).await.context("the connection for the files of a process broke")?;
    Ok(())
}

/// This shim is replaced, and answers `mosixd` at `control`. Its successor finds it from now on.
///
/// # Errors
/// The state folder cannot be written.
pub(crate) fn announce(host: &Rc<Host>, control: &Path) -> Result<()> {
    let (pid, dir) = (std::process::id() as i32, folder(&host.node.config.state_dir));
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700))?;
    let files = dir.join(format!("{pid}.sock"));
    let listener = UnixListener::bind(&files).with_context(|| format!("cannot make the socket {}", files.display()))?;
    let own = host.home.deputies.borrow().values().map(|deputy| deputy.info.borrow().group).collect::<Vec<_>>();
    let groups = own.into_iter().chain(host.guests.borrow().keys().copied()).collect();
    let never_ran = host.never_ran.borrow().iter().copied().collect();
    let record = Predecessor { pid, control: control.to_owned(), files, groups, never_ran, is_shim: true };
    let file = dir.join(format!("{pid}.json"));
    std::fs::write(&file, serde_json::to_vec(&record)?).with_context(|| format!("cannot write {}", file.display()))?;
    spawn_local(receive(host.clone(), listener));
    Ok(())
}

/// Takes the connections that the successor passes on.
async fn receive(host: Rc<Host>, files: UnixListener) {
    while let Ok((mut stream, _)) = files.accept().await {
        let host = host.clone();
        spawn_local(async move {
            let result = match frame::read_frame::<Wanted>(&mut stream, MAX_WANTED_BYTES).await {
                Ok(Wanted { stamp, peer }) => mosix_home::serve_files(&host.home, stamp, peer, Box::new(stream)).await,
                Err(error) => Err(error.into()),
            };
            if let Err(error) = result {
                tracing::warn!("{error:#}");
            }
        });
    }
}
