//! Determines which of home's folder trees another node shares, and which home must serve to a process that runs there.
//!
//! The nodes compare trees before each offer. A tree is used directly only if it is certainly the same on both: they run on one kernel, or the
//! other node sees a probe file that home has just created in it. All other trees are served, which is always correct.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use mosix_engine::facts::{Mount, is_network_file_system};
use mosix_files::is_local;
use mosix_guest::Tree;
use mosix_link::peer::{AfterTrees, MAX_MESSAGE_BYTES, Offer, Opening, TreeMark};
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use crate::Node;

/// Maximum number of compared trees, including the mounts within them.
const MAX_COMPARED: usize = 64;
/// Maximum number of cached comparison results.
const MAX_KNOWN: usize = 1000;

/// Cache of comparisons: each pair of mounts is probed once.
#[derive(Debug, Default)]
pub struct Comparisons {
    known: RefCell<BTreeMap<(TreeMark, TreeMark), bool>>,
    /// Nodes that have answered a comparison before.
    answering: RefCell<BTreeSet<String>>,
    /// Allows one scan of the local mounts at a time.
    scan_lock: Arc<Mutex<()>>,
}

impl Comparisons {
    /// Whether both marks denote the same tree; `None`: not known yet.
    fn is_same(&self, own: &TreeMark, theirs: &TreeMark) -> Option<bool> {
        match (own, theirs) {
            (TreeMark::Unusable, _) | (_, TreeMark::Unusable) | (TreeMark::Automounted, TreeMark::Automounted) => Some(true),
            (TreeMark::Folder { boot, device, inode, is_remote }, TreeMark::Folder { boot: b, device: d, inode: i, is_remote: r }) => {
                if (boot, device, inode) == (b, d, i) {
                    Some(true)
                } else if is_remote | r {
                    self.known.borrow().get(&(own.clone(), theirs.clone())).copied()
                } else {
                    Some(false)
                }
            }
            _ => Some(false),
        }
    }

    fn learn(&self, own: &TreeMark, theirs: &TreeMark, is_same: bool) {
        let mut known = self.known.borrow_mut();
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        known.insert((own.clone(), theirs.clone()), is_same);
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
    let silent = "a file server does not say what is mounted from it";
    // A scan that is blocked on a file server keeps this lock, so no further threads pile up.
    let guard = tokio::time::timeout(node.config.connect_timeout(), known.scan_lock.clone().lock_owned()).await.context(silent)?;
    let (trees, shared) = (node.config.files.home_trees.clone(), node.config.files.shared.clone());
    let scan = spawn_blocking(move || {
        let own = own_trees(&trees, &shared);
        drop(guard);
        own
    });
    Ok(tokio::time::timeout(node.config.connect_timeout(), scan).await.context(silent)??)
}

/// Asks `target`, over a newly opened stream, which of the trees `own` it shares. Returns the stream for the offer, and the trees that a process
/// will see there; `None` if nothing was asked, or if the target is too old for the comparison.
///
/// # Errors
/// The target cannot be reached, does not answer in time, or fails a comparison although it has answered one before.
pub async fn compare(
    node: &Node,
    known: &Comparisons,
    target: &str,
    mut stream: Stream,
    own: Vec<OwnTree>,
) -> Result<(Stream, Option<Vec<Tree>>)> {
    if own.is_empty() {
        return Ok((stream, None));
    }
    let limit = node.config.connect_timeout();
    match tokio::time::timeout(limit, ask(known, &mut stream, own)).await {
        Ok(Ok(trees)) => {
            known.answering.borrow_mut().insert(target.to_owned());
            Ok((stream, Some(needed(trees))))
        }
        // Without an answer the process would see the target's files in place of home's. Fail only once: the target may have been downgraded.
        Ok(Err(error)) if known.answering.borrow_mut().remove(target) => Err(error.context("the nodes cannot compare their folders")),
        Ok(Err(error)) => {
            tracing::debug!("{target} does not compare folders, so none of them are served: {error:#}");
            Ok((node.tls.connect(target, limit).await?, None))
        }
        Err(_) => bail!("{target} does not say in time which folders it has"),
    }
}

async fn ask(known: &Comparisons, stream: &mut Stream, own: Vec<OwnTree>) -> Result<Vec<Tree>> {
    frame::write_frame(stream, &Opening::Trees(own.iter().map(|tree| tree.path.clone()).collect())).await?;
    let marks: Vec<TreeMark> = frame::read_frame(stream, MAX_MESSAGE_BYTES).await?;
    let pairs: Vec<(OwnTree, TreeMark)> = own.into_iter().zip(marks).collect();
    let open: Vec<_> = pairs.iter().filter(|(own, theirs)| known.is_same(&own.mark, theirs).is_none()).collect();
    if !open.is_empty() {
        let probes: Vec<Probe> = open.iter().map(|(own, _)| Probe::new(&own.path)).collect();
        let files: Vec<String> = probes.iter().map(|probe| probe.0.display().to_string()).collect();
        let probes = spawn_blocking(move || probes.into_iter().map(Probe::make).collect::<Vec<_>>()).await?;
        frame::write_frame(stream, &AfterTrees::Files(files)).await?;
        let seen: Vec<bool> = frame::read_frame(stream, MAX_MESSAGE_BYTES).await?;
        for ((own, theirs), (probe, is_seen)) in open.into_iter().zip(probes.iter().zip(seen)) {
            // A folder in which root cannot create a file cannot be compared. It is served instead, with the user's permissions.
            known.learn(&own.mark, theirs, probe.is_some() && is_seen);
        }
        spawn_blocking(move || drop(probes));
    }
    let tree = |(own, theirs): (OwnTree, TreeMark)| {
        let is_served = !known.is_same(&own.mark, &theirs).unwrap_or(false);
        // A served mount needs no entry: it is served with the enclosing tree.
        (!is_served || !own.is_mounted).then_some(Tree { path: own.path, is_served })
    };
    Ok(pairs.into_iter().filter_map(tree).collect())
}

/// Keeps the served trees, and the shared trees within them.
fn needed(mut trees: Vec<Tree>) -> Vec<Tree> {
    trees.sort_by(|one, other| one.path.cmp(&other.path));
    let outer = |tree: &Tree| {
        trees.iter().rfind(|outer| Path::new(&tree.path) != Path::new(&outer.path) && Path::new(&tree.path).starts_with(&outer.path))
    };
    let is_needed = |tree: &&Tree| tree.is_served || outer(tree).is_some_and(|outer| outer.is_served);
    trees.iter().filter(is_needed).cloned().collect()
}

/// A folder tree of home.
pub struct OwnTree {
    path: String,
    mark: TreeMark,
    /// The tree is a network mount within a configured tree.
    is_mounted: bool,
}

fn own_trees(trees: &[PathBuf], shared: &[PathBuf]) -> Vec<OwnTree> {
    let mounts = Mount::all();
    let mut all: Vec<OwnTree> = Vec::new();
    let configured = trees.iter().filter_map(|tree| Some((tree.to_str()?.to_owned(), false)));
    let mounted = mounts.iter().filter(|mount| is_network_file_system(&mount.kind)).map(|mount| (mount.path.clone(), true));
    for (path, is_mounted) in configured.chain(mounted) {
        let is_within = |tree: &OwnTree| Path::new(&path).starts_with(&tree.path) && tree.mark != TreeMark::Automounted;
        let is_known = shared.iter().any(|shared| Path::new(&path).starts_with(shared)) || all.iter().any(|tree| tree.path == path);
        if all.len() >= MAX_COMPARED || is_known || is_mounted && !all.iter().any(is_within) {
            continue;
        }
        let mark = mark(&path, &mounts);
        all.extend((mark != TreeMark::Unusable).then_some(OwnTree { path, mark, is_mounted }));
    }
    all
}

fn mark(path: &str, mounts: &[Mount]) -> TreeMark {
    let find = || {
        // The guest's processes have paths without symbolic links.
        let folder = fs::canonicalize(path).ok().filter(|found| found == Path::new(path))?;
        let found = fs::metadata(&folder).ok().filter(fs::Metadata::is_dir)?;
        if mounts.iter().rfind(|mount| mount.path == path).is_some_and(|mount| mount.kind == "autofs") {
            return Some(TreeMark::Automounted);
        }
        let is_remote = !is_local(fs::File::open(&folder).ok()?);
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned();
        Some(TreeMark::Folder { boot, device: found.dev(), inode: found.ino(), is_remote })
    };
    find().unwrap_or(TreeMark::Unusable)
}

/// Answers a member that compares its folders with ours, until it offers a process.
///
/// # Errors
/// The stream fails, or the member's next message does not arrive in time.
pub async fn answer(node: &Node, stream: &mut Stream, mut paths: Vec<String>) -> Result<(Offer, Vec<Tree>)> {
    paths.truncate(MAX_COMPARED);
    // The agent and CRIU must find these in the guest's mount namespace.
    let needed = [node.config.state_dir.clone(), node.agent_program.clone(), node.criu.path().to_owned()];
    let marks = spawn_blocking(move || {
        let mounts = Mount::all();
        let is_needed = |path: &String| needed.iter().any(|needed| needed.starts_with(path));
        paths.iter().map(|path| if is_needed(path) { TreeMark::Unusable } else { mark(path, &mounts) }).collect::<Vec<_>>()
    });
    frame::write_frame(stream, &marks.await?).await?;
    let limit = node.config.connect_timeout();
    loop {
        let next = tokio::time::timeout(limit, frame::read_frame(stream, MAX_MESSAGE_BYTES)).await;
        match next.context("no offer after a comparison of folders")?? {
            AfterTrees::Offer(offer, trees) => return Ok((*offer, trees)),
            AfterTrees::Files(files) => {
                let is_there = |file: &String| is_probe(file) && fs::symlink_metadata(file).is_ok();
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

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(boot: &str, inode: u64, is_remote: bool) -> TreeMark {
        TreeMark::Folder { boot: boot.into(), device: 1, inode, is_remote }
    }

    #[test]
    fn only_what_is_certainly_the_same_is_used_directly() {
        let known = Comparisons::default();
        let is_same = |own: &TreeMark, theirs: &TreeMark| known.is_same(own, theirs);
        assert_eq!(is_same(&folder("a", 2, false), &folder("a", 2, false)), Some(true), "two nodes on one kernel");
        assert_eq!(is_same(&folder("a", 2, false), &folder("b", 2, false)), Some(false), "machines from one disk image");
        let (server, client) = (folder("a", 2, false), folder("b", 2, true));
        assert_eq!(is_same(&server, &client), None);
        known.learn(&server, &client, true);
        assert_eq!(is_same(&server, &client), Some(true));
        assert_eq!(is_same(&server, &folder("c", 2, true)), None);
        assert_eq!(is_same(&TreeMark::Automounted, &client), Some(false));
    }

    #[test]
    fn shared_trees_are_kept_only_within_served_ones() {
        let tree = |path: &str, is_served| Tree { path: path.into(), is_served };
        let all = vec![tree("/tmp", false), tree("/home/anna", false), tree("/home", true), tree("/homes", false), tree("/srv/a", true)];
        assert_eq!(needed(all), [tree("/home", true), tree("/home/anna", false), tree("/srv/a", true)]);
        assert_eq!(needed(vec![tree("/home", false)]), []);
    }
}
