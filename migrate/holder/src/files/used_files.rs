//! Tells home on request which files the processes of a guest use, so that their stubs can show them.

use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use anyhow::Result;
use mosix_criu::freezer::Freezer;
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, MAX_WATCHED_FILES, UsedFiles};
use mosix_runtime::shared_connections::Connection;
use mosix_sys::procfs;
use mosix_wire::frame;

/// Maximum size of the paths in one answer. Further processes are left out.
const MAX_BYTES: usize = MAX_MESSAGE_BYTES / 2;

pub(super) async fn serve(mut stream: impl Connection, freezer: Freezer) -> Result<()> {
    while frame::read_frame::<bool>(&mut stream, 1).await.is_ok() {
        let freezer = freezer.clone();
        // The kernel blocks the reader of a process that is within execve(2).
        let all = tokio::task::spawn_blocking(move || list(&freezer)).await?;
        // Home closes the stream when the guest moves or exits.
        if frame::write_frame(&mut stream, &all).await.is_err() {
            break;
        }
    }
    Ok(())
}

fn list(freezer: &Freezer) -> Vec<UsedFiles> {
    let mut bytes = 0;
    let fits = |used: &UsedFiles| {
        bytes += used.open.iter().chain([&used.program, &used.directory]).map(|path| path.len()).sum::<usize>();
        bytes <= MAX_BYTES
    };
    freezer.members().into_iter().filter_map(of_process).take_while(fits).collect()
}

fn of_process(pid: i32) -> Option<UsedFiles> {
    let target = |link: &str| std::fs::read_link(format!("/proc/{pid}/{link}")).ok();
    let bytes = |path: PathBuf| path.into_os_string().into_vec().into();
    let open = procfs::fds(pid).ok()?.into_iter().take(MAX_WATCHED_FILES).filter_map(|fd| target(&format!("fd/{fd}")));
    let mut used = UsedFiles { open: open.filter(|path| path.is_absolute()).map(bytes).collect(), ..UsedFiles::default() };
    (used.pid, used.program, used.directory) = (procfs::innermost_pid(pid)?, bytes(target("exe")?), bytes(target("cwd")?));
    Some(used)
}
