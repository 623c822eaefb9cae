//! The source's part of a move: finds the objects that stay at home, and lists them beside the images.
//!
//! An object stays if a process outside the group has it. Home's shim counts as one, because it holds the object for guests. All but arrays also
//! stay if they have a name.
//! Any other object moves like each mapped file, so that a pool that moves as a whole pays no round trips.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::path::Path;

use mosix_files::trees::is_shim_or_stub;
use mosix_files::trees::nameless::Nameless;
use mosix_protocol::local::MoveError;
use mosix_protocol::shared_memory::{Kind, MAX_OBJECTS, StandIn};
use mosix_sys::fd_table;
use mosix_sys::job_namespace::outsiders;
use mosix_sys::procfs::{self, MapEntry};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Statx, StatxFlags, XattrFlags, statx};
use serde::{Deserialize, Serialize};

/// In the image directory: the list of objects.
const LIST: &str = "home-memory";
/// Extended attribute of a stand-in: the original.
const ORIGINAL: &str = "trusted.mosix.original";
const MAX_ORIGINAL_BYTES: usize = 1024;

/// Device and inode number.
type FileId = (u64, u64);

/// A file that stays at home.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Object {
    /// CRIU's name of the mapped file, which is external to the images.
    pub key: String,
    /// The file at home.
    pub original: Nameless,
    /// Its size.
    pub bytes: u64,
}

impl Object {
    /// What the file contains.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        Kind::of(&String::from_utf8_lossy(&self.original.path), self.bytes)
    }

    /// The path of its stand-in, if home has attached it under this number.
    #[must_use]
    pub fn stand_in(&self, number: u16) -> String {
        let path = String::from_utf8_lossy(&self.original.path);
        // glibc's names have up to 255 bytes, too.
        let name: String = path.rsplit('/').next().unwrap_or_default().escape_default().take(100).collect();
        StandIn { number, name: &name, kind: self.kind().unwrap_or(Kind::Values) }.path()
    }

    /// Creates an empty stand-in at `path`, from which the next move learns the original.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn create_stand_in(&self, path: &Path) -> io::Result<()> {
        let file = fs::File::create_new(path)?;
        file.set_len(self.bytes)?;
        Ok(rustix::fs::fsetxattr(&file, ORIGINAL, &postcard::to_stdvec(&self.original).map_err(io::Error::other)?, XattrFlags::empty())?)
    }
}

/// The file at home that a stand-in replaces.
///
/// # Errors
/// The path leads to no stand-in.
pub fn original_of(stand_in: &str) -> io::Result<Nameless> {
    let mut value = [0; MAX_ORIGINAL_BYTES];
    let length = rustix::fs::getxattr(stand_in, ORIGINAL, &mut value[..])?;
    postcard::from_bytes(&value[..length]).map_err(io::Error::other)
}

/// A mapping of an object or of a stand-in.
struct Mapped {
    /// In `/proc`.
    link: String,
    status: Statx,
    is_stand_in: bool,
    is_array: bool,
}

impl Mapped {
    fn id(&self) -> FileId {
        id_of(&self.status)
    }

    fn object(&self, key: &str) -> io::Result<Object> {
        // The process runs, and may have mapped another object at the same address.
        let file = rustix::fs::open(&self.link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let link = fd_table::link(file.as_raw_fd());
        status(&link).filter(|now| id_of(now) == self.id()).ok_or(ErrorKind::NotFound)?;
        let original = if self.is_stand_in { original_of(&link)? } else { Nameless::at(&link, None)? };
        Ok(Object { key: key.to_owned(), original, bytes: self.status.stx_size })
    }
}

/// The files that a group had mapped when its objects were listed, by CRIU's names.
#[derive(Debug)]
pub struct Listed(BTreeSet<String>);

impl Listed {
    /// Checks that the stopped processes have mapped no further object.
    ///
    /// # Errors
    /// They have; it wraps a transient [`MoveError`].
    pub fn check(&self, pids: &[i32]) -> io::Result<()> {
        if mapped(pids).keys().all(|key| self.0.contains(key)) {
            return Ok(());
        }
        Err(io::Error::other(MoveError::transient("the process has just mapped a semaphore or shared memory; try again")))
    }
}

/// All mappings of these processes, and the objects among them that stay at home.
fn staying(pids: &[i32]) -> io::Result<(BTreeMap<String, Mapped>, Vec<Object>)> {
    let all = mapped(pids);
    let is_reachable = |mapped: &Mapped| mapped.is_stand_in || mapped.status.stx_nlink > 0 && !mapped.is_array;
    let exclusive = without_other_users(all.values().filter(|mapped| !is_reachable(mapped)).map(Mapped::id).collect(), pids);
    let staying = all.iter().filter(|(_, mapped)| !exclusive.contains(&mapped.id()));
    let objects = staying.map(|(key, mapped)| mapped.object(key)).collect::<io::Result<_>>()?;
    Ok((all, objects))
}

/// Lists the objects of these processes in the image directory `dir`. Writes nothing if there are none.
///
/// # Errors
/// There are too many, or the list cannot be written.
pub fn list(pids: &[i32], dir: &Path) -> io::Result<Listed> {
    // The processes run, and may unmap an object meanwhile.
    let (all, objects) = staying(pids).or_else(|_| staying(pids)).or_else(|_| staying(pids)).map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            io::Error::other(MoveError::transient("the process has just unmapped a semaphore or shared memory; try again"))
        }
        _ => error,
    })?;
    if objects.len() > MAX_OBJECTS {
        return Err(io::Error::other(format!("the process shares more than {MAX_OBJECTS} semaphores with other processes, so it stays")));
    }
    if !objects.is_empty() {
        fs::write(dir.join(LIST), postcard::to_stdvec(&objects).map_err(io::Error::other)?)?;
    }
    Ok(Listed(all.into_keys().collect()))
}

/// The objects that are listed in the image directory `dir`.
///
/// # Errors
/// The list cannot be read.
pub fn listed(dir: &Path) -> io::Result<Vec<Object>> {
    match fs::read(dir.join(LIST)) {
        Ok(bytes) => postcard::from_bytes(&bytes).map_err(io::Error::other),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// The mapped objects and stand-ins by CRIU's names.
fn mapped(pids: &[i32]) -> BTreeMap<String, Mapped> {
    let mut all = BTreeMap::new();
    for pid in pids {
        let maps = procfs::text(pid, "maps").unwrap_or_default();
        for entry in procfs::maps(&maps).filter(MapEntry::writes_to_file) {
            let is_stand_in = StandIn::at(entry.name).is_some();
            let kind = Kind::of_mapping(entry.name, entry.addresses());
            if !is_stand_in && kind.is_none() {
                continue;
            }
            let link = entry.link(*pid);
            let Some(status) = status(&link) else { continue };
            // In home's served trees it is a copy, or CRIU can find it by name.
            if is_stand_in || nix::sys::statfs::statfs(link.as_str()).is_ok_and(|it| it.filesystem_type() == nix::sys::statfs::TMPFS_MAGIC)
            {
                let is_array = kind == Some(Kind::Array);
                all.insert(format!("file[{:x}:{:x}]", status.stx_mnt_id, status.stx_ino), Mapped { link, status, is_stand_in, is_array });
            }
        }
    }
    all
}

/// Those of `files` that no process but `pids` has mapped or open.
fn without_other_users(mut files: BTreeSet<FileId>, pids: &[i32]) -> BTreeSet<FileId> {
    for used in outsiders::uses(files.iter().copied()) {
        files.remove(&used.file);
    }
    // The parent is the most likely one.
    let parent = pids.first().and_then(|pid| procfs::Stat::read(pid).ok()?.ppid());
    let all = std::iter::once(()).flat_map(|()| procfs::pids().unwrap_or_default());
    let mut others = parent.into_iter().chain(all).filter(|pid| !pids.contains(pid));
    while !files.is_empty()
        && let Some(pid) = others.next()
    {
        let tid = fd_table::owner(pid);
        let open = procfs::fds(tid).unwrap_or_default().into_iter().filter_map(|fd| status(&format!("/proc/{tid}/fd/{fd}")));
        // They may still have a file from the group's last move. If another guest uses a file by its name, home's guards notice that.
        let counts = |found: &Statx| files.contains(&id_of(found)) && !(found.stx_nlink > 0 && is_shim_or_stub(pid));
        let open: Vec<FileId> = open.filter(counts).map(|found| id_of(&found)).collect();
        // Descriptors first: a file is mapped before it is closed.
        let maps = procfs::text(pid, "maps").unwrap_or_default();
        for id in open.into_iter().chain(procfs::maps(&maps).filter_map(|entry| entry.device().zip(entry.inode()))) {
            files.remove(&id);
        }
    }
    files
}

/// No file server is asked.
fn status(link: &str) -> Option<Statx> {
    statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS | StatxFlags::MNT_ID).ok()
}

fn id_of(status: &Statx) -> FileId {
    (libc::makedev(status.stx_dev_major, status.stx_dev_minor), status.stx_ino)
}
