//! Tells home which files a guest has closed: [`mosix_protocol::peer::Opening::OpenFiles`].

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use mosix_criu::freezer::Freezer;
use mosix_protocol::pace;
use mosix_runtime::shared_connections::Connection;
use mosix_sys::procfs::{innermost_pid, inode_of, numbers};
use mosix_wire::frame;
use tokio::io::AsyncReadExt;

use crate::Host;

/// Polling interval; the release of a deleted file can be delayed by this long.
const INTERVAL: Duration = Duration::from_secs(5);

/// Reports which of `files`, given as (pid at home, descriptor), have been closed. Returns when all are closed or the guest ends here.
///
/// # Errors
/// Writing to the stream fails.
pub async fn serve(host: &Host, mut stream: impl Connection, home: &str, group: u64, files: Vec<(i32, i32)>) -> Result<()> {
    let (freezer, events) = {
        let guests = host.guests.borrow();
        let Some(found) = guests.get(&group).filter(|guest| guest.info.borrow().home == home) else { return Ok(()) };
        (found.freezer.clone(), found.events.clone())
    };
    frame::write_frame(&mut stream, &true).await?;
    if files.is_empty() {
        return tokio::select! { ended = super::used_files::serve(stream, freezer) => ended, () = events.closed() => Ok(()) };
    }
    let mut open = files.into_iter().map(|file| (file, None)).collect();
    while !BTreeMap::is_empty(&open) {
        let closed = take_closed(&freezer, &mut open);
        if !closed.is_empty() {
            frame::write_frame(&mut stream, &closed).await?;
        }
        tokio::select! {
            () = pace::sleep(INTERVAL) => {}
            () = events.closed() => return Ok(()),
            // Home sends no data, so the read returns only when the stream is closed.
            _ = stream.read_u8() => return Ok(()),
        }
    }
    Ok(())
}

/// Removes the closed descriptors from `open` and returns them. Each entry records the first inode seen; another inode means that the descriptor
/// number was reused.
fn take_closed(freezer: &Freezer, open: &mut BTreeMap<(i32, i32), Option<u64>>) -> Vec<(i32, i32)> {
    let Ok(members) = freezer.read_members() else { return Vec::new() };
    let members: BTreeMap<i32, i32> = members.into_iter().filter_map(|pid| Some((innermost_pid(pid)?, pid))).collect();
    // A process that is gone from here may still run elsewhere, so its files are not reported.
    open.retain(|(number, _), _| members.contains_key(number));
    let is_closed = |(number, fd): &(i32, i32), seen: &mut Option<u64>| {
        let now = members.get(number).and_then(|pid| inode_of(*pid, *fd));
        now.is_none() || *seen.get_or_insert(now.unwrap_or_default()) != now.unwrap_or_default()
    };
    let closed: Vec<(i32, i32)> = open.extract_if(.., |file, seen| is_closed(file, seen)).map(|(file, _)| file).collect();
    // An exiting process closes all its descriptors while it is still in the cgroup; these are not reported.
    let has_files = |pid: &i32| numbers(&format!("/proc/{pid}/fd")).is_ok_and(|fds| !fds.is_empty());
    closed.into_iter().filter(|(number, _)| members.get(number).is_some_and(has_files)).collect()
}
