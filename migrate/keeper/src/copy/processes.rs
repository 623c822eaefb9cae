//! Finds the processes that use a directory, among those that the caller may inspect.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Whether a process has its working directory, its program or an open file below this canonical path.
pub fn is_in_use(dir: &Path) -> bool {
    links_into(dir).next().is_some()
}

/// The files below this canonical path that are open for writing, each with a PID.
pub(crate) fn writers(dir: &Path) -> impl Iterator<Item = (u32, Metadata)> {
    // The mode of a descriptor's link is its access mode.
    let is_writable = |link: &Path| !link.ends_with("exe") && link.symlink_metadata().is_ok_and(|it| it.mode() & libc::S_IWUSR != 0);
    links_into(dir)
        .filter(move |(_, link)| is_writable(link))
        .filter_map(|(pid, link)| Some((pid, link.metadata().ok().filter(Metadata::is_file)?)))
}

fn links_into(dir: &Path) -> impl Iterator<Item = (u32, PathBuf)> {
    let list = |dir: String| fs::read_dir(dir).into_iter().flatten().flatten();
    let pids = list("/proc".into()).filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let links = pids.flat_map(move |pid| {
        let descriptors = list(format!("/proc/{}/fd", mosix_sys::fd_table::owner(pid.cast_signed()))).map(|entry| entry.path());
        descriptors.chain(["cwd", "exe"].map(|name| format!("/proc/{pid}/{name}").into())).map(move |link| (pid, link))
    });
    links.filter(move |(_, link)| link.read_link().is_ok_and(|path| path.starts_with(dir)))
}
