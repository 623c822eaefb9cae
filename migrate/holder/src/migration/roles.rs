//! Checks an arriving group against the roles in the member list: its offer, then its images, then the files of its restored processes.
//!
//! The last two apply only if a node that could have forged the images has a restricted role.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use mosix_api::stored::cluster::Ids;
use mosix_criu::images::credentials::Credentials;
use mosix_criu::images::{descriptors_of, processes_in};
use mosix_keeper::rights::Rights;
use mosix_protocol::agent::container::Container;
use mosix_protocol::local::{Cause, MoveError};
use mosix_sys::procfs;
use mosix_transfer::admitted::{Admitted, refusal};
use mosix_transfer::exec::Exec;
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
use tokio::task::spawn_blocking;

use crate::processes::group::GuestGroup;

pub(super) fn check_offer(group: &GuestGroup) -> Result<(), MoveError> {
    let identity = &group.node().identity;
    identity.members().permit(&group.home, identity.name(), group.process.uid).map_err(|why| MoveError::new(Cause::Unfit, why))?;
    // The IDs in its images are those of its namespace, whose map the sender chooses.
    let has_map = || Container::among(&group.process.names).map_or(true, |it| it.is_some_and(|container| !container.maps.is_empty()));
    if !group.is_at_home() && !restrictions(group).is_empty() && has_map() {
        return Err(refusal("the process has a user namespace"));
    }
    Ok(())
}

/// The restricted roles through which the group comes here.
fn restrictions(group: &GuestGroup) -> Vec<Ids> {
    let (members, own) = (group.node().identity.members(), group.node().identity.name());
    let source = group.source().filter(|source| *source != group.home && source != own).map(|source| &members.role(&source).holds);
    let ends = (!group.is_at_home()).then(|| [&members.role(&group.home).sends, &members.role(own).holds]);
    let is_checked = group.process.uid != 0;
    source.into_iter().chain(ends.into_iter().flatten()).filter(|ids| is_checked && !ids.is_all()).cloned().collect()
}

/// Must precede the restore.
pub(super) async fn check_images(group: &GuestGroup, dir: &Path) -> Result<()> {
    let (roles, dir, is_at_home, (pid, uid)) =
        (restrictions(group), dir.to_owned(), group.is_at_home(), (group.process.pid, group.process.uid));
    if roles.is_empty() {
        return Ok(());
    }
    let check = move || {
        let admitted = if is_at_home { Admitted::stubs([pid]) } else { Admitted::user(uid, roles) };
        if !Exec::is_in(&dir) {
            return admitted.check_images(&dir);
        }
        let (uid, gids, capabilities) = Exec::load(&dir)?.privileges();
        admitted.check(&Credentials::new(vec![uid], gids, capabilities))
    };
    spawn_blocking(check).await?
}

/// CRIU has opened the files as root. An executed job has opened its own.
pub(super) async fn check_files(group: &GuestGroup, dir: &Path) -> Result<()> {
    if restrictions(group).is_empty() || Exec::is_in(dir) {
        return Ok(());
    }
    let (dir, uid, members) = (dir.to_owned(), group.process.uid, group.freezer.members());
    let check = move || {
        let rights = Rights::of(uid);
        for inner in processes_in(&dir)? {
            let pid = members.iter().copied().find(|pid| procfs::innermost_pid(*pid) == Some(inner));
            ensure!(pid.is_some(), refusal(&format!("process {inner} cannot be examined")));
            let (pid, descriptors) = (pid.unwrap_or_default(), descriptors_of(&dir, inner)?);
            let is_exempt = exemptions(pid, inner)?;
            let found = rights.of_saved(&dir, inner)?.expect_except(pid, &descriptors, is_exempt);
            found.map_err(|error| refusal(&error.to_string()))?;
        }
        Ok(())
    };
    spawn_blocking(check).await?
}

/// Tells the links in `/proc/PID` that lead to no file of this node: home decides about those that it serves, and a guest has its own
/// terminals and `/proc`.
fn exemptions(pid: i32, inner: i32) -> Result<impl Fn(&Path) -> bool> {
    let table = procfs::mountinfo(pid)?;
    let is_own = |kind: &str| ["fuse.mosix", "devpts"].contains(&kind);
    let devices: Vec<u64> = procfs::mounts(&table).filter(|mount| is_own(mount.kind)).map(|mount| mount.device).collect();
    Ok(move |link: &Path| {
        let found = statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
        let path = fs::read_link(link).unwrap_or_default();
        found.is_ok_and(|file| devices.contains(&makedev(file.stx_dev_major, file.stx_dev_minor)))
            || path.parent() == Some(&PathBuf::from(format!("/proc/{inner}")))
            || path.to_string_lossy().starts_with("/mosix-home-file-")
    })
}
