//! The files of this node that the agent and CRIU need, where home's trees hide them.
//!
//! They are mounted in the workshop, where only root can reach them. At their own paths the guest finds what home has.

use std::fs;
use std::os::fd::IntoRawFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_files::Mount;
use mosix_protocol::agent::container::Container;
use mosix_protocol::agent::{SPILL_PARENT, Setup, SkeletonSpec, Supply};
use nix::mount::{MsFlags, mount};

use crate::workshop;

const NONE: Option<&str> = None;

/// Where the path `/a/b` of this node is found as `a/b`.
fn mirror() -> PathBuf {
    workshop::path("node")
}

/// The path by which all processes in init's namespaces execute CRIU.
pub(crate) fn criu() -> PathBuf {
    workshop::path("criu")
}

/// Keeps CRIU reachable by a descriptor of init, which is never closed. An upgrade may have deleted the file, and then it cannot be mounted.
pub(crate) fn keep_criu(program: fs::File) -> std::io::Result<()> {
    std::os::unix::fs::symlink(format!("/proc/1/fd/{}", program.into_raw_fd()), criu())
}

/// Cgroups are usually there, and only a container hides it.
const SYS: &str = "/sys";

/// Images are in `STATE_DIR/images/NAME`; the caches and the images of later moves are in the same state directory.
pub(super) fn state_dir(setup: &Setup) -> Result<&Path> {
    Path::new(&setup.images_dir).ancestors().nth(2).context("the image directory is not in a state directory")
}

/// Keeps the files that `setup` names reachable, and changes it to their new paths. To be called once, before home's trees are mounted.
pub(crate) fn keep(setup: &mut Setup) -> Result<()> {
    let state_dir = state_dir(setup)?;
    let is_in_container = Container::among(&setup.names)?.is_some();
    let cgroups = setup.cgroups.iter().chain(&setup.dump_cgroups).chain([&setup.freezer]).map(Path::new);
    let cgroups = cgroups.filter(|path| !path.starts_with(SYS)).chain(is_in_container.then_some(Path::new(SYS)));
    let spill = Some(Path::new(SPILL_PARENT)).filter(|dir| dir.is_dir());
    make_mirror().context("cannot create a directory for this node's files")?;
    for path in spill.into_iter().chain([state_dir, Path::new(Mount::DEVICE)]).chain(cgroups) {
        bind(path).with_context(|| format!("cannot keep {} for the agent", path.display()))?;
    }
    relocate_setup(setup);
    Ok(())
}

/// The guest's mount table must not list what its user cannot reach. An unbindable mount stays behind when `/proc` is cloned into home's root
/// directory, and a descriptor of init, which is never closed, still leads there.
fn make_mirror() -> Result<()> {
    let hidden = workshop::path("hidden");
    workshop::create(&hidden)?;
    mount(Some(&hidden), &hidden, NONE, MsFlags::MS_BIND, NONE)?;
    mount(NONE, &hidden, NONE, MsFlags::MS_UNBINDABLE, NONE)?;
    Ok(std::os::unix::fs::symlink(format!("/proc/1/fd/{}", fs::File::open(&hidden)?.into_raw_fd()), mirror())?)
}

fn bind(path: &Path) -> Result<()> {
    let kept = in_mirror(path);
    // It is within a directory that is kept already.
    if kept.exists() && !kept.is_dir() {
        return Ok(());
    }
    if path.is_dir() {
        fs::create_dir_all(&kept)?;
    } else {
        kept.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::File::create_new(&kept)?;
    }
    Ok(mount(Some(path), &kept, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?)
}

fn in_mirror(path: &Path) -> PathBuf {
    mirror().join(path.strip_prefix("/").unwrap_or(path))
}

/// The path by which this mount namespace reaches one of these files.
pub(crate) fn relocated(path: &str) -> String {
    if !mirror().exists() || Path::new(path).starts_with(SYS) && !in_mirror(Path::new(SYS)).exists() {
        return path.to_owned();
    }
    in_mirror(Path::new(path)).to_string_lossy().into_owned()
}

/// Changes all paths of this node's files.
pub(crate) fn relocate_setup(setup: &mut Setup) {
    let supply = match &mut setup.supply {
        Supply::Images => None,
        Supply::Waiting { kerndat } => Some(kerndat),
    };
    let cgroups = setup.cgroups.iter_mut().chain(&mut setup.dump_cgroups);
    for path in [&mut setup.images_dir, &mut setup.freezer].into_iter().chain(supply).chain(cgroups) {
        *path = relocated(path);
    }
}

/// The same for the paths of a dump.
pub(crate) fn relocated_skeleton(skeleton: SkeletonSpec) -> SkeletonSpec {
    let SkeletonSpec { trust, smaps, kerndat } = skeleton;
    SkeletonSpec { trust: relocated(&trust), smaps: relocated(&smaps), kerndat: relocated(&kerndat) }
}
