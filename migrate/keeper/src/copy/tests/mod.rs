//! Tests on real directories, as a user other than root.

mod cases;
mod property;

use mosix_api::stored::manifest::History;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::copy::{self, Bundle, Rule, Tree, User, pack, unpack};

const USER: u32 = 4242;
const OTHER_GROUP: u32 = 4300;
const MERGE: Rule<'static> = Rule::Merge { taken_ms: 0, job: "job" };
const XATTRS: [&str; 3] = ["user.note", "system.posix_acl_access", "system.posix_acl_default"];

type Fault = Box<dyn FnMut() -> io::Result<()>>;

thread_local! {
    static FAULT: RefCell<Option<Fault>> = const { RefCell::new(None) };
}

pub(crate) fn inject_fault() -> io::Result<()> {
    FAULT.with_borrow_mut(|fault| fault.as_mut().map_or(Ok(()), |fault| fault()))
}

/// Calls `fault` with the number of each change that `work` is about to make.
fn with_fault<T>(mut fault: impl FnMut(usize) -> io::Result<()> + 'static, work: impl FnOnce() -> T) -> T {
    let mut steps = 0..;
    FAULT.set(Some(Box::new(move || fault(steps.next().unwrap()))));
    let result = work();
    FAULT.set(None);
    result
}

/// Runs a test in a directory of a tmpfs, where syncing takes no time.
fn as_user<T: Send>(test: impl FnOnce(&Path) -> T + Send) -> T {
    let top = tempfile::tempdir_in("/dev/shm").unwrap();
    chmod(top.path(), 0o777);
    let result = User::new((USER, USER), Some(&[OTHER_GROUP])).run(|| Ok(test(top.path())));
    unprotect(top.path());
    result.unwrap()
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
}

fn unprotect(dir: &Path) {
    chmod(dir, 0o700);
    fs::read_dir(dir).unwrap().flatten().filter(|entry| entry.file_type().unwrap().is_dir()).for_each(|entry| unprotect(&entry.path()));
}

fn bundle_of(dir: &Path, history: History) -> Bundle {
    let file = tempfile::tempfile_in("/dev/shm").unwrap();
    pack(&Tree::directory(dir), history, file.try_clone().unwrap(), u64::MAX).unwrap();
    Bundle::open(&file).unwrap().unwrap()
}

/// Does what `handover --take` does.
fn take(original: &Path, copy: &Path) -> History {
    let bundle = bundle_of(original, History::default());
    fs::create_dir(copy).unwrap();
    unpack(&bundle, &Tree::directory(copy), Rule::Add).unwrap();
    let mut history = History::new(bundle.manifest().clone());
    copy::record_arrival(&mut history, bundle.manifest(), &Tree::directory(copy)).unwrap();
    history
}

/// `user::rwx,user:UID:r--,group::r-x,mask::r-x,other::---`
fn acl(uid: u32) -> Vec<u8> {
    let entries = [(1, 7, u32::MAX), (2, 4, uid), (4, 5, u32::MAX), (0x10, 5, u32::MAX), (0x20, 0, u32::MAX)];
    let entries = entries.map(|(tag, permissions, id)| [[tag, 0, permissions, 0], id.to_le_bytes()].concat());
    [vec![2, 0, 0, 0], entries.concat()].concat()
}

/// A file as seen without the code under test.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Seen {
    /// The type, and a hash of the data or of a link's target.
    contents: (u32, u64),
    mode: u32,
    gid: u32,
    /// `None` for a directory.
    mtime: Option<(i64, i64)>,
    xattrs: [Option<Vec<u8>>; 3],
    /// All names of its inode.
    names: Vec<PathBuf>,
}

type Snapshot = BTreeMap<PathBuf, Seen>;

fn list(top: &Path) -> BTreeMap<PathBuf, fs::Metadata> {
    let mut all = BTreeMap::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(name) = pending.pop() {
        let metadata = top.join(&name).symlink_metadata().unwrap();
        if metadata.is_dir() {
            pending.extend(fs::read_dir(top.join(&name)).unwrap().map(|entry| name.join(entry.unwrap().file_name())));
        }
        all.insert(name, metadata);
    }
    all
}

fn snapshot(top: &Path) -> Snapshot {
    let all = list(top);
    let see = |name: &Path, file: &fs::Metadata| {
        let path = top.join(name);
        let data = if file.is_file() { fs::read(&path).unwrap() } else { path.read_link().unwrap_or_default().into_os_string().into_vec() };
        let mut value = [0; 256];
        Seen {
            contents: (file.mode() & libc::S_IFMT, xxhash_rust::xxh3::xxh3_64(&data)),
            mode: file.mode() & 0o7777,
            gid: file.gid(),
            mtime: (!file.is_dir()).then(|| (file.mtime(), file.mtime_nsec())),
            xattrs: XATTRS.map(|key| rustix::fs::lgetxattr(&path, key, &mut value[..]).ok().map(|length| value[..length].to_vec())),
            names: all.iter().filter(|(_, other)| other.ino() == file.ino()).map(|(name, _)| name.clone()).collect(),
        }
    };
    all.iter().map(|(name, file)| (name.clone(), see(name, file))).collect()
}

#[track_caller]
fn assert_same(found: &Snapshot, expected: &Snapshot, case: &str) {
    for name in found.keys().chain(expected.keys()) {
        assert_eq!(found.get(name), expected.get(name), "{case}: {name:?}");
    }
}
