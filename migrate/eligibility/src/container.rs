//! The containers that move: those of Apptainer and bubblewrap, with mount and user namespaces and no privileges.
//!
//! Home serves the container's root directory instead of its own, through the container's mounts. So the guest has the same files, and its
//! read-only mounts stay read-only. The holder creates a user namespace with the same ID maps.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use mosix_protocol::agent::container::Container;
use mosix_protocol::agent::paths::prefixes;
use mosix_sys::container::differs;
use mosix_sys::procfs::{self, MountEntry};
use mosix_sys::programs::CONTAINER_SESSIONS;

use crate::facts::{Facts, Group, Own};

const NAMESPACES: [&str; 2] = ["mnt", "user"];
/// CRIU and the agent use these in the guest's root directory.
const NEEDED: [&str; 4] = ["/proc/self", "/dev/null", "/dev/zero", "/dev/pts"];
/// Maximum number of [`Container::aliases`].
const MAX_ALIASES: usize = 128;

/// Changes the facts of a group in a container to those of one outside. Otherwise returns what keeps the container here, unless the facts tell.
pub(crate) fn admit(group: &mut Group, own: &Own) -> Option<String> {
    let namespaces = NAMESPACES.map(|kind| group.root.namespaces.0.get(kind).cloned());
    let has_same = |member: &Facts| NAMESPACES.map(|kind| member.namespaces.0.get(kind).cloned()) == namespaces;
    if namespaces[0].is_none() || namespaces[0].as_ref() == own.namespaces.0.get("mnt") || !group.members().all(has_same) {
        return None;
    }
    if let Some(why) = group.members().find_map(obstacle).or_else(|| describe(group.root.pid).err()) {
        return Some(format!("its container cannot move, because {why}"));
    }
    for member in group.members_mut() {
        member.namespaces.0.extend(NAMESPACES.into_iter().filter_map(|kind| Some((kind.to_owned(), own.namespaces.0.get(kind)?.clone()))));
        // It has inherited /dev/null or its terminal. Other devices stay in any case.
        member.fds.iter_mut().filter(|fd| fd.mode & libc::S_IFMT == libc::S_IFCHR).for_each(|fd| fd.foreign_mount = false);
    }
    None
}

fn obstacle(member: &Facts) -> Option<String> {
    let status = procfs::text(member.pid, "status").ok()?;
    let has_one = |name| procfs::list::<u32>(procfs::field(&status, name).unwrap_or_default()).collect::<BTreeSet<_>>().len() == 1;
    let is_unprivileged = procfs::hex(&status, "CapPrm") == Some(0) && procfs::field(&status, "NoNewPrivs") == Some("1");
    let has_named_datagrams =
        |unix: &crate::facts::UnixSocket| unix.socket_type == libc::SOCK_DGRAM && (unix.name.is_some() || unix.peer_has_name);
    let what = if !(is_unprivileged && has_one("Uid") && has_one("Gid")) {
        "has privileges, or could gain them"
    } else if member.root != "/" {
        "has changed its root directory"
    } else if member.fds.iter().any(|fd| fd.link.ends_with("/ptmx")) {
        "has created a pseudo-terminal"
    } else if member.fds.iter().filter_map(|fd| fd.unix.as_ref()).any(has_named_datagrams) {
        "has a Unix datagram socket that uses names"
    } else {
        return None;
    };
    Some(format!("process {} {what}", member.pid))
}

/// Describes the container of a process or its stub. May wait for a disk.
///
/// # Errors
/// Why no holder could give a guest the same surroundings.
pub fn describe(pid: i32) -> Result<Container, String> {
    let root = PathBuf::from(format!("/proc/{pid}/root"));
    let find = |path: &Path| fs::symlink_metadata(root.join(path.strip_prefix("/").unwrap_or(path)).join(""));
    let exists = |path: &str| fs::symlink_metadata(root.join(path.trim_start_matches('/'))).is_ok();
    let read = |pid: &str| procfs::mountinfo(pid).map_err(|error| format!("its mounts cannot be read: {error}"));
    let (own, theirs) = (read("self")?, read(&pid.to_string())?);
    let (own, mut mounts): (Vec<_>, Vec<_>) = (procfs::mounts(&own).collect(), procfs::mounts(&theirs).collect());
    let home_only = take_sessions(&mut mounts);
    let is_closed = |mount: &&MountEntry<'_>| {
        mount.kind.starts_with("fuse")
            && own.iter().all(|own| own.device != mount.device)
            && find(&mount.mount_point()).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    if let Some(mount) = mounts.iter().find(is_closed) {
        let path = mount.mount_point();
        return Err(format!(
            "only the container can read its FUSE mount at {}; use a sandbox directory instead of an image",
            path.display()
        ));
    }
    if let Some(path) = NEEDED.into_iter().find(|path| !exists(path)) {
        return Err(format!("it has no {path}"));
    }
    if let Some(path) = masked(&mounts, &own) {
        return Err(format!("it hides {}, which another node would show", path.display()));
    }
    let mut container = Container::default();
    let inode = |path: &Path| fs::symlink_metadata(root.join(path.strip_prefix("/").ok()?)).ok().map(|found| (found.dev(), found.ino()));
    container.aliases = aliases(&mounts, |one, other| inode(one).is_some_and(|one| Some(one) == inode(other)), |path| find(path).is_ok())?;
    container.home_only = home_only.into_iter().filter(|path| exists(path)).collect();
    container.prefixes = prefixes().map(|(prefix, _)| prefix).filter(|prefix| exists(prefix)).map(str::to_owned).collect();
    for name in ["setgroups", "uid_map", "gid_map"].into_iter().filter(|_| differs(pid, "user")) {
        container.maps.push((name.to_owned(), procfs::text(pid, name).map_err(|error| format!("its {name} cannot be read: {error}"))?));
    }
    Ok(container)
}

/// Removes the mounts in [`CONTAINER_SESSIONS`]. Returns the parent of each, because a holder may list a directory before its guest looks it up.
fn take_sessions(mounts: &mut Vec<MountEntry<'_>>) -> BTreeSet<String> {
    let sessions =
        mounts.iter().map(MountEntry::mount_point).filter(|point| CONTAINER_SESSIONS.iter().any(|session| point.ends_with(session)));
    let parents: BTreeSet<String> = sessions.filter_map(|point| Some(point.parent()?.to_str()?.to_owned())).collect();
    mounts.retain(|mount| !parents.iter().any(|parent| mount.mount_point().starts_with(parent)));
    parents
}

fn is_of_kernel(path: &Path) -> bool {
    path.starts_with("/proc") || path.starts_with("/sys")
}

/// A mount within `/proc` or `/sys` that this node does not have itself.
fn masked(mounts: &[MountEntry<'_>], own: &[MountEntry<'_>]) -> Option<PathBuf> {
    let is_own = |mount: &MountEntry<'_>| own.iter().any(|own| own.kind == mount.kind && own.mount_point() == mount.mount_point());
    let masks = mounts.iter().filter(|mount| is_of_kernel(&mount.mount_point()) && !mount.is_for_overlays() && !is_own(mount));
    masks.map(MountEntry::mount_point).next()
}

/// The mount points of directories that another mount shows, too. A guest's kernel takes both for one, so they must be alike.
fn aliases(
    mounts: &[MountEntry<'_>],
    is_same: impl Fn(&Path, &Path) -> bool,
    is_directory: impl Fn(&Path) -> bool,
) -> Result<Vec<String>, String> {
    let points: Vec<PathBuf> = mounts.iter().map(MountEntry::mount_point).collect();
    let below = |top: &Path| {
        points.iter().filter_map(|point| point.strip_prefix(top).ok()).filter(|rest| *rest != Path::new("")).collect::<BTreeSet<_>>()
    };
    // Of several mounts at one place the last is visible.
    let holding = |path: &Path| {
        mounts.iter().zip(&points).filter(|(_, point)| path.starts_with(point)).max_by_key(|(_, point)| point.as_os_str().len())
    };
    let is_read_only = |path: &Path| holding(path).is_some_and(|(mount, _)| mount.options.starts_with("ro"));
    let mut found = BTreeSet::new();
    // The holder provides the devices.
    let is_served = |(mount, point): &(&MountEntry<'_>, &PathBuf)| !is_of_kernel(point) && !["devtmpfs", "devpts"].contains(&mount.kind);
    for (mount, point) in mounts.iter().zip(&points).filter(is_served) {
        for (other, other_point) in mounts.iter().zip(&points).filter(is_served).filter(|(other, _)| other.device == mount.device) {
            let Ok(rest) = mount.root().strip_prefix(other.root()).map(Path::to_owned) else { continue };
            let path: PathBuf = other_point.components().chain(rest.components()).collect();
            if path == *point || !is_same(point, &path) {
                continue;
            }
            if is_read_only(point) != is_read_only(&path) || below(point) != below(&path) {
                return Err(format!("it sees {} also as {}, but with other mounts or options", point.display(), path.display()));
            }
            if point != Path::new("/") && is_directory(point) {
                found.insert(point.to_str().ok_or_else(|| format!("the name {} is not UTF-8", point.display()))?.to_owned());
            }
        }
    }
    if found.len() > MAX_ALIASES {
        Err(format!("it sees more than {MAX_ALIASES} directories twice"))
    } else {
        Ok(found.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each mount is `DEVICE ROOT POINT OPTIONS KIND`.
    fn table(mounts: &[&str]) -> String {
        let line = |mount: &&str| mount.rsplit_once(' ').map(|(head, kind)| format!("1 1 0:{head} - {kind} none rw\n")).unwrap();
        mounts.iter().map(line).collect()
    }

    #[test]
    fn a_directory_with_two_paths_must_be_alike_at_both() {
        let found = |more: &[&str]| {
            let text = table(&[&["1 / / ro overlay", "2 /home /home rw ext4"], more].concat());
            aliases(&procfs::mounts(&text).collect::<Vec<_>>(), |_, _| true, |_| true)
        };
        assert_eq!(found(&["2 /data /job rw ext4", "2 /home/a /home/a ro ext4"]), Ok(Vec::new()));
        assert_eq!(found(&["2 /home/a /job rw ext4"]), Ok(vec!["/job".to_owned()]));
        assert!(found(&["2 /home/a /job ro ext4"]).unwrap_err().contains("/job also as /home/a"));
        assert!(found(&["2 /home/a /job rw ext4", "3 / /job/tmp rw tmpfs"]).is_err());
    }

    #[test]
    fn only_new_mounts_in_the_kernels_directories_are_masks() {
        let own = table(&["1 / /proc rw proc", "2 / /sys/fs/cgroup rw cgroup2"]);
        let found = |mount| masked(&procfs::mounts(&table(&[mount])).collect::<Vec<_>>(), &procfs::mounts(&own).collect::<Vec<_>>());
        assert_eq!(["3 / /proc rw proc", "3 / /tmp rw tmpfs"].map(found), [None, None]);
        assert_eq!(found("3 / /sys/fs/cgroup rw tmpfs"), Some("/sys/fs/cgroup".into()));
    }
}
