//! Determines which of home's directory trees another node shares, and which home must serve to a process that runs there.
//!
//! The nodes compare trees before each offer. A tree is used directly only if it is certainly the same on both: they run on one kernel, or the
//! other node sees a probe file that home has just created in it, on a [coherent](is_coherent) file system. All other trees are served, which is always correct. By default that includes the
//! root directory, except for what [`mosix_protocol::agent::paths`] takes from the destination.

mod marks;
mod select;
mod software;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use mosix_config::Files;
use mosix_protocol::agent::Tree;
use mosix_protocol::peer::{AfterTrees, MAX_MESSAGE_BYTES, Offer, Opening, TreeMark};
use mosix_wire::frame;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use crate::Node;
use crate::shared_connections::Connection;
use marks::Scan;
use select::Finding;
use software::Software;

/// Trees in which users work. They are compared first, and also if they are no mount points.
const USUAL_TREES: [&str; 4] = ["/home", "/tmp", "/var/tmp", "/srv"];
/// Maximum number of compared trees, including the mounts within them.
const MAX_COMPARED: usize = 128;
/// Maximum number of trees of one guest, and of the mount points that a destination reports. With more, no tree of home is used directly.
const MAX_TREES: usize = 512;
/// Maximum number of cached comparison results.
const MAX_KNOWN: usize = 1000;

/// Cache of comparisons: each pair of mounts is probed once.
#[derive(Debug, Default)]
pub struct Comparisons {
    /// The key includes the path, because an automount that expires leaves its device number to the next one.
    known: RefCell<BTreeMap<(String, TreeMark, TreeMark), bool>>,
    /// Allows one scan of the local mounts at a time.
    scan_lock: Arc<Mutex<()>>,
}

impl Comparisons {
    /// Whether both marks denote the same tree; `None`: not known yet.
    fn is_same(&self, path: &str, own: &TreeMark, theirs: &TreeMark) -> Option<bool> {
        match (own, theirs) {
            (TreeMark::Folder { boot, device, inode, is_remote }, TreeMark::Folder { boot: b, device: d, inode: i, is_remote: r }) => {
                if (boot, device, inode) == (b, d, i) {
                    Some(true)
                } else if is_remote | r {
                    self.known.borrow().get(&(path.to_owned(), own.clone(), theirs.clone())).copied()
                } else {
                    Some(false)
                }
            }
            _ => Some(false),
        }
    }

    fn learn(&self, path: &str, own: &TreeMark, theirs: &TreeMark, is_same: bool) {
        let mut known = self.known.borrow_mut();
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        known.insert((path.to_owned(), own.clone(), theirs.clone()), is_same);
    }
}

/// Trees of this home that `target` may share; none if `target` is this node.
///
/// # Errors
/// A file server does not answer.
pub async fn own(node: &Node, known: &Comparisons, target: &str) -> Result<Vec<OwnTree>> {
    if target == node.identity.name() || node.config.files.home_trees.is_empty() {
        return Ok(Vec::new());
    }
    let silent = "a file server does not respond to a query about its mounts";
    // A scan that is blocked on a file server keeps this lock, so no further threads pile up.
    let guard = tokio::time::timeout(node.config.connect_timeout(), known.scan_lock.clone().lock_owned()).await.context(silent)?;
    let files = node.config.files.clone();
    let scan = spawn_blocking(move || {
        let own = own_trees(&files);
        drop(guard);
        own
    });
    Ok(tokio::time::timeout(node.config.connect_timeout(), scan).await.context(silent)??)
}

/// Asks `target`, on the stream for an offer, which of the trees `own` it shares. Returns the trees that a process will see there; `None` if
/// nothing was asked.
///
/// # Errors
/// The target does not answer in time, or fails the comparison.
pub async fn compare(
    node: &Node,
    known: &Comparisons,
    target: &str,
    stream: &mut impl Connection,
    own: Vec<OwnTree>,
) -> Result<Option<Vec<Tree>>> {
    if own.is_empty() {
        return Ok(None);
    }
    let limit = node.config.connect_timeout() + 2 * Software::of(node).patience;
    let result = tokio::time::timeout(limit, ask(node, known, stream, own)).await;
    let Ok(result) = result else { bail!("{target} did not report its directories in time") };
    result.map(Some).context("the nodes cannot compare their directories")
}

async fn ask(node: &Node, known: &Comparisons, stream: &mut impl Connection, own: Vec<OwnTree>) -> Result<Vec<Tree>> {
    let (compared, decided): (Vec<OwnTree>, Vec<OwnTree>) = own.into_iter().partition(|tree| tree.decided.is_none());
    frame::write_frame(stream, &Opening::Trees(compared.iter().map(|tree| tree.path.clone()).collect())).await?;
    let marks: Vec<TreeMark> = frame::read_frame(stream, MAX_MESSAGE_BYTES).await?;
    let mut pairs: Vec<(OwnTree, TreeMark)> = compared.into_iter().zip(marks).collect();
    let root = pairs.first().is_some_and(|(own, _)| own.path == "/").then(|| pairs.remove(0).1);
    probe(known, stream, &pairs).await?;
    let finding = |(own, theirs): &(OwnTree, TreeMark)| match known.is_same(&own.path, &own.mark, theirs) {
        Some(true) => (PathBuf::from(&own.path), Finding::Same),
        _ => (PathBuf::from(&own.path), Finding::Different),
    };
    let decided = decided.into_iter().filter_map(|tree| Some((PathBuf::from(tree.path), tree.decided?)));
    let Some(TreeMark::Root { mounts }) = root else {
        // Without a new root there is no mount point for a listed tree that the destination lacks.
        let mountable = pairs.iter().filter(|(_, theirs)| *theirs != TreeMark::Unusable);
        let shared = decided.filter(|(_, finding)| *finding == Finding::SameBelow);
        return Ok(select::without_root(&mountable.map(finding).chain(shared).collect()));
    };
    let mut findings: BTreeMap<PathBuf, Finding> = pairs.iter().map(finding).chain(decided).collect();
    if findings.get(Path::new("/usr")) == Some(&Finding::Different) && Software::of(node).differs(stream).await? {
        select::serve_system(&mut findings);
    }
    let trees = select::with_root(findings.clone(), &mounts);
    if mounts.len() <= MAX_TREES && trees.len() <= MAX_TREES {
        return Ok(trees);
    }
    let essential = findings
        .into_iter()
        .filter(|(path, finding)| matches!(finding, Finding::SameBelow | Finding::OtherSoftware) || path == Path::new("/usr/local"));
    Ok(select::with_root(essential.collect(), &[]))
}

/// Settles by probe files what the marks leave open.
async fn probe(known: &Comparisons, stream: &mut impl Connection, pairs: &[(OwnTree, TreeMark)]) -> Result<()> {
    let open: Vec<_> = pairs.iter().filter(|(own, theirs)| known.is_same(&own.path, &own.mark, theirs).is_none()).collect();
    if !open.is_empty() {
        let probes: Vec<Probe> = open.iter().map(|(own, _)| Probe::new(&own.path)).collect();
        let files: Vec<String> = probes.iter().map(|probe| probe.0.display().to_string()).collect();
        let probes = spawn_blocking(move || probes.into_iter().map(Probe::make).collect::<Vec<_>>()).await?;
        frame::write_frame(stream, &AfterTrees::Files(files)).await?;
        let seen: Vec<bool> = frame::read_frame(stream, MAX_MESSAGE_BYTES).await?;
        for ((own, theirs), (probe, is_seen)) in open.into_iter().zip(probes.iter().zip(seen)) {
            // A folder in which root cannot create a file cannot be compared. It is served instead, with the user's permissions.
            known.learn(&own.path, &own.mark, theirs, probe.is_some() && is_seen);
        }
        spawn_blocking(move || drop(probes));
    }
    Ok(())
}

/// A directory tree of home.
pub struct OwnTree {
    path: String,
    mark: TreeMark,
    /// The result, if the destination is not asked.
    decided: Option<Finding>,
}

fn own_trees(files: &Files) -> Vec<OwnTree> {
    let mut scan = Scan::new();
    let paths = if files.serves_all() {
        let usual = USUAL_TREES.into_iter().filter(|tree| Path::new(tree).is_dir());
        ["/"].into_iter().chain(usual).map(str::to_owned).chain(select::all_paths(top_level(), &scan.mounts)).collect()
    } else {
        select::listed_paths(&files.home_trees, &scan.mounts)
    };
    let mut seen = BTreeSet::new();
    let mut all: Vec<OwnTree> = Vec::new();
    for path in paths {
        if !seen.insert(path.clone()) || files.shared.iter().any(|shared| Path::new(&path).starts_with(shared)) {
            continue;
        }
        let is_served = all.len() >= MAX_COMPARED || scan.is_users(&path);
        let mark = if is_served { TreeMark::Unusable } else { scan.mark(&path) };
        // Home cannot serve what it does not have itself.
        if is_served || mark != TreeMark::Unusable {
            all.push(OwnTree { path, mark, decided: is_served.then_some(Finding::Different) });
        }
    }
    // With an explicit list, `files.shared` only takes trees off the list.
    let shared = files.shared.iter().filter(|_| files.serves_all()).filter_map(|path| path.to_str());
    all.extend(shared.map(|path| OwnTree { path: path.to_owned(), mark: TreeMark::Unusable, decided: Some(Finding::SameBelow) }));
    all
}

/// The directories in the root directory. Those with other names than UTF-8 are served without a comparison.
fn top_level() -> Vec<String> {
    let entries = fs::read_dir("/").into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories.filter_map(|entry| entry.path().into_os_string().into_string().ok()).collect()
}

/// Answers a member that compares its folders with ours, until it offers a process.
///
/// # Errors
/// The stream fails, or the member's next message does not arrive in time.
pub async fn answer(node: &Node, stream: &mut impl Connection, mut paths: Vec<String>) -> Result<(Offer, Vec<Tree>)> {
    paths.truncate(MAX_COMPARED);
    let marks = spawn_blocking(move || {
        let mut scan = Scan::new();
        let mounts = scan.mounts.iter().map(|mount| mount.path.clone()).filter(|path| select::is_open(path));
        let root = TreeMark::Root { mounts: mounts.take(MAX_TREES + 1).collect() };
        paths.iter().map(|path| if path == "/" { root.clone() } else { scan.mark(path) }).collect::<Vec<_>>()
    });
    frame::write_frame(stream, &marks.await?).await?;
    let limit = node.config.connect_timeout() + Software::of(node).patience;
    loop {
        let next = tokio::time::timeout(limit, frame::read_frame(stream, MAX_MESSAGE_BYTES)).await;
        match next.context("no offer after a comparison of directories")?? {
            AfterTrees::Offer(offer, trees) => return Ok((*offer, trees)),
            AfterTrees::Software(digest, theirs) => {
                let own = Software::of(node);
                frame::write_frame(stream, &spawn_blocking(move || own.is_other_than(digest, theirs.as_deref())).await?).await?;
            }
            AfterTrees::Files(files) => {
                let is_there = |file: &String| is_probe(file) && is_coherent(Path::new(file));
                let scan = spawn_blocking(move || files.iter().take(MAX_COMPARED).map(is_there).collect::<Vec<_>>());
                frame::write_frame(stream, &scan.await?).await?;
            }
        }
    }
}

/// A temporary file: a node that sees it shares the folder.
struct Probe(PathBuf);

const PROBE: &str = ".mosix-tree-";

impl Probe {
    fn new(folder: &str) -> Self {
        let key: u64 = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), folder);
        Self(Path::new(folder).join(format!("{PROBE}{key:016x}")))
    }

    fn make(self) -> Option<Self> {
        self.0.parent().filter(|folder| is_coherent(folder))?;
        fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&self.0).ok().map(|_| self)
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Whether this is the name of a probe file. Members must not be able to test for the existence of other files.
fn is_probe(file: &str) -> bool {
    Path::new(file).file_name().and_then(std::ffi::OsStr::to_str).is_some_and(|name| name.starts_with(PROBE))
}

/// Whether a file exists, and on a file system that several nodes can use as one kernel would.
///
/// The clients of NFS and its like cache names and attributes, and each computes the end of a file itself, so their appends overwrite each other.
/// An overlay shows the probe files of its lower layer, as on a diskless node, but keeps its own changes.
fn is_coherent(path: &Path) -> bool {
    /// CIFS, SMB 2, 9P and the kernel's AFS, as in statfs(2).
    const OTHERS: [libc::c_long; 4] = [0xff53_4d42, 0xfe53_4d42, 0x0102_1997, 0x6b41_4653];
    let named = [libc::NFS_SUPER_MAGIC, libc::AFS_SUPER_MAGIC, libc::FUSE_SUPER_MAGIC, libc::OVERLAYFS_SUPER_MAGIC];
    rustix::fs::statfs(path).is_ok_and(|found| !named.contains(&found.f_type) && !OTHERS.contains(&found.f_type))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(boot: &str, inode: u64, is_remote: bool) -> TreeMark {
        TreeMark::Folder { boot: boot.into(), device: 1, inode, is_remote }
    }

    #[test]
    fn only_what_is_certainly_the_same_is_used_directly() {
        let known = Comparisons::default();
        let is_same = |own: &TreeMark, theirs: &TreeMark| known.is_same("/net/a", own, theirs);
        assert_eq!(is_same(&folder("a", 2, false), &folder("a", 2, false)), Some(true), "two nodes on one kernel");
        assert_eq!(is_same(&folder("a", 2, false), &folder("b", 2, false)), Some(false), "machines from one disk image");
        let (server, client) = (folder("a", 2, false), folder("b", 2, true));
        assert_eq!(is_same(&server, &client), None);
        known.learn("/net/a", &server, &client, true);
        assert_eq!(is_same(&server, &client), Some(true));
        assert_eq!(is_same(&server, &folder("c", 2, true)), None);
        assert_eq!(known.is_same("/net/b", &server, &client), None, "other mounts with the same device numbers");
        assert_eq!(is_same(&server, &TreeMark::Unusable), Some(false), "a directory that the other node lacks");
    }
}
