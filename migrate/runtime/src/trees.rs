//! Determines which of home's directory trees another node shares, and which home must serve to a process that runs there.
//!
//! The nodes compare trees before each offer. A tree is used directly only if both nodes have it from one kernel, or if `files.shared` lists it.
//! Not even a cluster file system lets two kernels share a FIFO or a mapping. All other trees are served, which is always correct. By default
//! that includes the root directory, except for what [`mosix_protocol::agent::paths`] takes from the destination.

mod marks;
mod select;
mod software;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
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

/// Allows one scan of the local mounts at a time.
#[derive(Debug, Default)]
pub struct ScanLock(Arc<Mutex<()>>);

/// Whether both marks denote the same directory of one kernel.
fn is_same(own: &TreeMark, theirs: &TreeMark) -> bool {
    matches!(own, TreeMark::Folder { .. }) && own == theirs
}

/// Trees of this home that `target` may share; none if `target` is this node.
///
/// # Errors
/// A file server does not answer.
pub async fn own(node: &Node, scans: &ScanLock, target: &str) -> Result<Vec<OwnTree>> {
    if target == node.identity.name() || node.config.files.home_trees.is_empty() {
        return Ok(Vec::new());
    }
    let silent = "a file server does not respond to a query about its mounts";
    // A scan that is blocked on a file server keeps this lock, so no further threads pile up.
    let guard = tokio::time::timeout(node.config.connect_timeout(), scans.0.clone().lock_owned()).await.context(silent)?;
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
pub async fn compare(node: &Node, target: &str, stream: &mut impl Connection, own: Vec<OwnTree>) -> Result<Option<Vec<Tree>>> {
    if own.is_empty() {
        return Ok(None);
    }
    let limit = node.config.connect_timeout() + 2 * Software::of(node).patience;
    let result = tokio::time::timeout(limit, ask(node, stream, own)).await;
    let Ok(result) = result else { bail!("{target} did not report its directories in time") };
    result.map(Some).context("the nodes cannot compare their directories")
}

async fn ask(node: &Node, stream: &mut impl Connection, own: Vec<OwnTree>) -> Result<Vec<Tree>> {
    let (compared, decided): (Vec<OwnTree>, Vec<OwnTree>) = own.into_iter().partition(|tree| tree.decided.is_none());
    frame::write_frame(stream, &Opening::Trees(compared.iter().map(|tree| tree.path.clone()).collect())).await?;
    let marks: Vec<TreeMark> = frame::read_frame(stream, MAX_MESSAGE_BYTES).await?;
    let mut pairs: Vec<(OwnTree, TreeMark)> = compared.into_iter().zip(marks).collect();
    let root = pairs.first().is_some_and(|(own, _)| own.path == "/").then(|| pairs.remove(0).1);
    let finding = |(own, theirs): &(OwnTree, TreeMark)| {
        (PathBuf::from(&own.path), if is_same(&own.mark, theirs) { Finding::Same } else { Finding::Different })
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
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_of_one_kernel_is_used_directly() {
        let folder = |boot: &str| TreeMark::Folder { boot: boot.into(), device: 1, inode: 2 };
        assert!(is_same(&folder("a"), &folder("a")));
        assert!(!is_same(&folder("a"), &folder("b")), "machines from one disk image, or with one file server");
        assert!(!is_same(&TreeMark::Unusable, &TreeMark::Unusable));
    }
}
