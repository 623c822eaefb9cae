//! Tells home which files a guest has closed: [`mosix_link::peer::Opening::OpenFiles`].

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use mosix_criu::freezer::Freezer;
use mosix_ptrace::procfs::{innermost_pid, inode_of, numbers};
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use tokio::io::AsyncReadExt;

use super::Host;

/// Time between two looks: a deleted file can wait so long for its end.
const INTERVAL: Duration = Duration::from_secs(5);

/// Reports what is closed of `files`, each with the number of its process at home. Ends with the guest here, and when all are closed.
pub async fn serve(host: &Host, mut stream: Stream, home: &str, group: u64, files: Vec<(i32, i32)>) -> Result<()> {
    let (freezer, events) = {
        let guests = host.guests.borrow();
        let Some(found) = guests.get(&group).filter(|guest| guest.info.borrow().home == home) else { return Ok(()) };
        (found.freezer.clone(), found.events.clone())
    };
    frame::write_frame(&mut stream, &true).await?;
    let mut open = files.into_iter().map(|file| (file, None)).collect();
    while !BTreeMap::is_empty(&open) {
        let closed = look(&freezer, &mut open);
        if !closed.is_empty() {
            frame::write_frame(&mut stream, &closed).await?;
        }
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = events.closed() => return Ok(()),
            // Home says nothing: it has closed the stream.
            _ = stream.read_u8() => return Ok(()),
        }
    }
    Ok(())
}

/// Removes those from `open` that are closed, and returns them. Each has its inode, once that was seen: another one means that the number was used again.
fn look(freezer: &Freezer, open: &mut BTreeMap<(i32, i32), Option<u64>>) -> Vec<(i32, i32)> {
    let members: BTreeMap<i32, i32> = freezer.members().into_iter().filter_map(|pid| Some((innermost_pid(pid)?, pid))).collect();
    // One that has ended here may live on elsewhere.
    open.retain(|(number, _), _| members.contains_key(number));
    let is_closed = |(number, fd): &(i32, i32), seen: &mut Option<u64>| {
        let now = members.get(number).and_then(|pid| inode_of(*pid, *fd));
        now.is_none() || *seen.get_or_insert(now.unwrap_or_default()) != now.unwrap_or_default()
    };
    let closed: Vec<(i32, i32)> = open.extract_if(.., |file, seen| is_closed(file, seen)).map(|(file, _)| file).collect();
    // Who is just ending loses all at once, and is still a member.
    let has_files = |pid: &i32| numbers(&format!("/proc/{pid}/fd")).is_ok_and(|fds| !fds.is_empty());
    closed.into_iter().filter(|(number, _)| members.get(number).is_some_and(has_files)).collect()
}
