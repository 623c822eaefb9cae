//! The directories that each node has for itself, as machines without a file server do.
//!
//! The first node keeps the machine's directories, so that a test or a user can exchange files with it. The others get empty ones in memory.
//! Every node has a data disk. The lab's own files and programs stay visible on all nodes, wherever they are. All mounts are in the nodes'
//! mount namespaces, so nothing remains on the machine.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use serde::{Deserialize, Serialize};

use crate::error::{LabError, Result, failed};
use crate::spec::workspace_around;
use crate::state::Node;

/// Mount point of each node's data disk. Everybody may write there.
pub const DATA_DISK: &str = "/mnt/lab-data";
/// Parent of [`DATA_DISK`]. Each node has its own, so that the mount point is not created on the machine.
const MOUNTS: &str = "/mnt";
/// Directories of each node but the first, with their permissions.
const OWN: [(&str, u32); 6] =
    [("/tmp", 0o1777), ("/var/tmp", 0o1777), ("/dev/shm", 0o1777), ("/home", 0o755), ("/srv", 0o755), ("/opt", 0o755)];
/// Where [`Node::install`] mounts programs. Every Debian has this system directory, and nothing in a lab needs its contents.
const INSTALLED: &str = "/usr/games";
/// With the value 1, [`crate::Lab::up`] starts a lab with shared directories.
const SHARED_VARIABLE: &str = "MOSIX_LAB_SHARED";

/// Whether the nodes of a lab share the machine's directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Folders {
    /// Each node but the first has its own `/tmp`, `/var/tmp`, `/dev/shm`, `/home`, `/srv` and `/opt`. Each node has a [`DATA_DISK`].
    Own,
    /// All nodes have the machine's directories, as if from one file server, and no data disk.
    Shared,
}

impl Folders {
    /// [`Self::Shared`] if the option `--shared` was given or `MOSIX_LAB_SHARED` is 1.
    pub fn chosen(shared: bool) -> Self {
        if shared || std::env::var_os(SHARED_VARIABLE).is_some_and(|value| value == "1") { Self::Shared } else { Self::Own }
    }
}

/// The mounts of one node. Stored in the node's directory; a node without this file has the machine's directories.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct View {
    /// Directories that are replaced by an empty tmpfs, with its permissions.
    own: Vec<(PathBuf, u32)>,
    /// Paths below them that remain the machine's. None is below another.
    kept: Vec<PathBuf>,
}

impl View {
    const FILE: &str = "folders.json";

    /// The view of the node with this index, in which the paths `needed` remain the machine's.
    pub(crate) fn plan(index: usize, needed: &[PathBuf]) -> Self {
        let is_first = index == 0;
        let own = OWN.into_iter().filter(|_| !is_first).chain([(MOUNTS, 0o755)]);
        // A directory may be missing, or be a symbolic link to another one.
        let mut own: Vec<(PathBuf, u32)> = own.filter_map(|(path, mode)| Some((fs::canonicalize(path).ok()?, mode))).collect();
        own.sort();
        own.dedup_by(|inner, outer| inner.0.starts_with(&outer.0));
        let mounted = fs::read_dir(MOUNTS).into_iter().flatten().flatten().map(|entry| entry.path());
        let wanted = needed.iter().cloned().chain(mounted.filter(|path| is_first && path != Path::new(DATA_DISK)));
        Self::new(own, wanted.flat_map(spellings).collect())
    }

    fn new(own: Vec<(PathBuf, u32)>, mut kept: Vec<PathBuf>) -> Self {
        kept.retain(|path| own.iter().any(|(own, _)| path != own && path.starts_with(own)));
        kept.sort();
        kept.dedup_by(|inner, outer| inner.starts_with(outer));
        Self { own, kept }
    }

    pub(crate) fn save(&self, node_dir: &Path) -> Result<()> {
        let text = serde_json::to_vec(self).map_err(|error| LabError::Protocol(error.to_string()))?;
        fs::write(node_dir.join(Self::FILE), text).map_err(failed(format!("writing {} in {}", Self::FILE, node_dir.display())))
    }

    pub(crate) fn load(node_dir: &Path) -> Result<Self> {
        let path = node_dir.join(Self::FILE);
        match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| LabError::Protocol(format!("{}: {error}", path.display()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(failed(format!("reading {}", path.display()))(error)),
        }
    }

    /// The node's own directory that contains `path`.
    fn own_around(&self, path: &Path) -> Option<&Path> {
        self.own.iter().map(|(own, _)| own.as_path()).find(|own| path.starts_with(own))
    }

    /// Where a program starts whose caller works in `dir`: there, or at the top of the node's own directory that hides it.
    pub(crate) fn start_dir<'a>(&'a self, dir: &'a Path) -> &'a Path {
        self.own_around(dir).filter(|_| !self.kept.iter().any(|kept| dir.starts_with(kept))).unwrap_or(dir)
    }

    /// Makes the mounts. The caller has the node's mount namespace, in which all mounts are private.
    pub(crate) fn mount(&self) -> Result<()> {
        // Before their paths are hidden.
        let kept = self.kept.iter().map(|path| Ok((path, Tree::of(path)?))).collect::<Result<Vec<_>>>()?;
        self.own.iter().try_for_each(|(path, mode)| mount_empty(path, *mode))?;
        if fs::canonicalize(MOUNTS).is_ok_and(|mounts| self.own_around(&mounts).is_some()) {
            fs::create_dir(DATA_DISK).map_err(failed(format!("making {DATA_DISK}")))?;
            mount_empty(Path::new(DATA_DISK), 0o1777)?;
        }
        kept.into_iter().try_for_each(|(path, tree)| tree.attach(path))
    }
}

/// Paths that every node needs: the lab's files, this project's programs and tools, and the workspace.
pub(crate) fn needed(run_dir: &Path, lab_dir: &Path, lab_program: &Path) -> Vec<PathBuf> {
    let programs = [Some(lab_program.to_owned()), std::env::current_exe().ok()].into_iter().flatten();
    let programs: Vec<PathBuf> = programs.flat_map(|program| [program.parent().map(Path::to_owned), Some(program)]).flatten().collect();
    let here = std::env::current_dir().ok();
    let workspaces: Vec<PathBuf> = programs.iter().chain(&here).filter_map(|path| workspace_around(path).map(Path::to_owned)).collect();
    let tools = std::env::var_os("MOSIX_TOOLS").and_then(|tools| std::path::absolute(tools).ok());
    [run_dir, lab_dir].map(Path::to_owned).into_iter().chain(programs).chain(workspaces).chain(tools).collect()
}

/// A path as it is written, and with ever more of its symbolic links resolved. Nothing if it does not exist.
fn spellings(path: PathBuf) -> Vec<PathBuf> {
    if !path.exists() {
        return Vec::new();
    }
    let resolved = |start: &Path| Some(fs::canonicalize(start).ok()?.join(path.strip_prefix(start).ok()?).components().collect());
    let is_plain = |path: &PathBuf| !path.components().any(|part| part == std::path::Component::ParentDir);
    path.ancestors().filter_map(resolved).filter(is_plain).collect()
}

fn mount_empty(path: &Path, mode: u32) -> Result<()> {
    let options = format!("mode={mode:o}");
    mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(options.as_str()))
        .map_err(failed(format!("mounting the node's {}", path.display())))
}

/// A detached copy of the mounts at and below a path.
struct Tree {
    mounts: OwnedFd,
    is_dir: bool,
}

impl Tree {
    fn of(path: &Path) -> Result<Self> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
        let mounts = open_tree(CWD, path, flags).map_err(io::Error::from).map_err(failed(format!("opening {}", path.display())))?;
        Ok(Self { mounts, is_dir: path.is_dir() })
    }

    /// Mounts it at `path`, which is created if it is missing.
    fn attach(self, path: &Path) -> Result<()> {
        let attach = || -> io::Result<()> {
            fs::create_dir_all(if self.is_dir { path } else { path.parent().unwrap_or(path) })?;
            if !path.exists() {
                File::create(path)?;
            }
            move_mount(self.mounts.as_fd(), "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
            // A copy of a shared mount would pass the node's later mounts on to the machine.
            Ok(mount(None::<&str>, path, None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?)
        };
        attach().map_err(failed(format!("mounting {} in the node", path.display())))
    }
}

impl Node {
    /// Whether `path` is in one of the directories that this node does not share with the machine.
    ///
    /// # Errors
    /// If the node's files cannot be read.
    pub fn has_own(&self, path: &Path) -> Result<bool> {
        Ok(View::load(&self.dir)?.own_around(path).is_some())
    }

    /// Mounts the machine's file or directory `source` at `path` in this node, and creates the mount point. Works only from outside the lab.
    ///
    /// # Errors
    /// If the node is not up, or `source` cannot be mounted there.
    pub fn show(&self, source: &Path, path: &Path) -> Result<()> {
        let tree = Tree::of(source)?;
        self.with_mounts(|| tree.attach(path))
    }

    /// Mounts the machine's file or directory `source` as `name` in a system directory of this node, which guests see too. Returns its path.
    ///
    /// # Errors
    /// As [`Self::show`].
    pub fn install(&self, source: &Path, name: &str) -> Result<PathBuf> {
        let (tree, path) = (Tree::of(source)?, Path::new(INSTALLED).join(name));
        self.with_mounts(|| {
            if !statfs(INSTALLED).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC) {
                mount_empty(Path::new(INSTALLED), 0o755)?;
            }
            tree.attach(&path)
        })?;
        Ok(path)
    }

    /// Runs `act` in this node's mount namespace.
    fn with_mounts(&self, act: impl FnOnce() -> Result<()> + Send) -> Result<()> {
        let holder = self.holder.filter(|holder| holder.is_alive()).ok_or_else(|| LabError::NodeGone(self.name.clone()))?;
        let entering = || format!("entering the mount namespace of {}", self.name);
        let namespace = File::open(format!("/proc/{}/ns/mnt", holder.pid)).map_err(failed(entering()))?;
        // Only a thread with a root directory of its own may change its mount namespace.
        let inside = || {
            unshare(CloneFlags::CLONE_FS).and_then(|()| setns(namespace, CloneFlags::CLONE_NEWNS)).map_err(failed(entering()))?;
            act()
        };
        std::thread::scope(|scope| scope.spawn(inside).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(kept: &[&str]) -> View {
        View::new(vec![("/home".into(), 0o755), ("/tmp".into(), 0o1777)], kept.iter().map(PathBuf::from).collect())
    }

    #[test]
    fn only_the_outermost_hidden_paths_are_kept_and_never_a_whole_directory() {
        let view = view(&["/home/anna/mosix/target", "/tmp", "/tmp/lab", "/usr/bin", "/home/anna/mosix", "/home/anna/mosix-2", "/homes/x"]);
        assert_eq!(view.kept, ["/home/anna/mosix", "/home/anna/mosix-2", "/tmp/lab"].map(PathBuf::from));
    }

    #[test]
    fn a_program_starts_in_its_callers_directory_unless_that_is_hidden() {
        let view = view(&["/home/anna/mosix"]);
        for (caller, start) in [("/usr/share", "/usr/share"), ("/home/anna/mosix/docs", "/home/anna/mosix/docs"), ("/home/anna", "/home")] {
            assert_eq!(view.start_dir(Path::new(caller)), Path::new(start));
        }
    }

    #[test]
    fn a_path_is_kept_by_the_name_of_a_link_and_by_its_real_name() {
        let dir = tempfile::tempdir().unwrap();
        let top = fs::canonicalize(dir.path()).unwrap();
        fs::create_dir_all(top.join("real/lab")).unwrap();
        std::os::unix::fs::symlink("real", top.join("link")).unwrap();
        let view = View::new(vec![(top.clone(), 0o755)], spellings(top.join("link/lab")));
        assert_eq!(view.kept, [top.join("link/lab"), top.join("real/lab")]);
        assert!(spellings(top.join("missing")).is_empty());
    }
}
