//! The files that a process must find under the same names wherever it runs: its program and libraries, what it has open, its folders.

use std::collections::{BTreeMap, BTreeSet};

pub use mosix_protocol::named_file::NamedFile;
use mosix_protocol::shared_memory::{Kind, StandIn};
use mosix_sys::procfs;
use nix::sys::stat::{FileStat, stat};

use super::{FactsError, Proc, fds};

/// Longest list, in bytes of names; what does not fit is left out.
const MAX_NAMES_BYTES: usize = 1 << 20;

/// Whether several machines can have a file system of this kind mounted.
#[must_use]
pub fn is_network_file_system(kind: &str) -> bool {
    ["nfs", "cifs", "smb3", "ceph", "9p", "afs", "lustre", "glusterfs", "fuse."].iter().any(|served| kind.starts_with(served))
}

/// The files of these processes, each once. Those of the descriptors `(pid, number)` in `stay` are not opened again elsewhere, and left out; so is what has no path
/// that leads to it.
///
/// # Errors
/// As [`super::collect`]; processes that have ended have no files.
pub fn named_files(pids: &[i32], stay: &BTreeSet<(i32, i32)>) -> Result<Vec<NamedFile>, FactsError> {
    let mut found = BTreeMap::new();
    for pid in pids {
        match add_all(&Proc { pid: *pid }, stay, &mut found) {
            Ok(()) | Err(FactsError::Gone { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    let mut left = MAX_NAMES_BYTES;
    let fits = |file: &NamedFile| {
        left = left.saturating_sub(file.path.len());
        left > 0
    };
    Ok(found.into_values().take_while(fits).collect())
}

fn add_all(proc: &Proc, stay: &BTreeSet<(i32, i32)>, found: &mut BTreeMap<String, NamedFile>) -> Result<(), FactsError> {
    add(proc, "exe", true, found)?;
    add(proc, "cwd", false, found)?;
    add(proc, "root", false, found)?;
    for fd in proc.numbers("fd")?.into_iter().filter(|fd| !stay.contains(&(proc.pid, *fd))) {
        add(proc, &format!("fd/{fd}"), false, found)?;
    }
    let mut mapped = BTreeMap::new();
    let maps = proc.text("maps")?;
    let is_at_home = |map: &procfs::MapEntry<'_>| StandIn::at(map.name).is_some() || Kind::of_mapping(map.name, map.addresses()).is_some();
    for map in procfs::maps(&maps).filter(|map| map.name.starts_with('/') && !is_at_home(map) && !mosix_attributes::name_cache::is_one(map))
    {
        mapped.entry(map.name).or_insert((map.range, !map.writes_to_file()));
    }
    mapped.into_values().try_for_each(|(range, is_library)| add(proc, &procfs::map_file(range), is_library, found))
}

/// Adds what a link of `/proc/PID` leads to, if that is a file or folder with a name.
fn add(proc: &Proc, link: &str, is_program: bool, found: &mut BTreeMap<String, NamedFile>) -> Result<(), FactsError> {
    let (path, held) = match (proc.link(link), stat(proc.path(link).as_str())) {
        (Ok(path), Ok(held)) => (path, held),
        // Closed or unmapped meanwhile.
        (Err(FactsError::Gone { .. }), _) | (_, Err(nix::errno::Errno::ENOENT)) => return Ok(()),
        (Err(error), _) => return Err(error),
        (_, Err(errno)) => return Err(proc.io(link, errno.into())),
    };
    let is_file = held.st_mode & libc::S_IFMT == libc::S_IFREG;
    let is_of_kernel = ["/proc/", "/sys/"].iter().any(|start| path.starts_with(start));
    if !is_file && !is_dir(&held) || is_of_kernel || !fds::leads_to(proc, &path, held.st_dev, held.st_ino) {
        return Ok(());
    }
    let bytes = (is_program && is_file).then(|| length(&held));
    let file = found.entry(path.clone()).or_insert(NamedFile { path, is_dir: !is_file, bytes });
    file.bytes = file.bytes.or(bytes);
    Ok(())
}

fn is_dir(found: &FileStat) -> bool {
    found.st_mode & libc::S_IFMT == libc::S_IFDIR
}

fn length(found: &FileStat) -> u64 {
    u64::try_from(found.st_size).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn own_files_are_found_by_name() {
        use std::os::fd::AsRawFd;
        if !nix::unistd::geteuid().is_root() {
            return println!("skipped: needs root to see what is mapped");
        }
        let folder = tempfile::tempdir().unwrap();
        let (open, served) = (folder.path().join("open"), folder.path().join("served"));
        let files = [&open, &served].map(|path| std::fs::File::create(path).unwrap());
        let gone = tempfile::tempfile().unwrap();
        let pid = std::process::id().cast_signed();
        let found = named_files(&[pid, i32::MAX], &BTreeSet::from([(pid, files[1].as_raw_fd())])).unwrap();
        drop(gone);
        let named = |path: &Path| found.iter().find(|file| Path::new(&file.path) == path);
        assert!(named(&open).is_some_and(|file| file.bytes.is_none()) && named(&served).is_none(), "{found:?}");
        assert!(named(&std::env::current_exe().unwrap()).is_some_and(|file| file.bytes.is_some()));
        assert!(named(&std::env::current_dir().unwrap()).is_some_and(|file| file.is_dir));
        assert!(found.iter().all(|file| file.objection().is_none()), "{found:?}");
    }
}
