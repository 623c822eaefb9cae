//! Files with their descriptions: which of them can be opened anew elsewhere, and which must stay at home.

use std::collections::{BTreeMap, BTreeSet};

use crate::facts::{Fd, Group, is_silly_rename};

use super::files::{Held, sharer};
use super::{Channel, ChannelKind, Refusal};

/// Most descriptions of a group that are cached; `mosix_files::protocol::MAX_CACHED` is the same for the messages.
const MAX_CACHED: usize = 1000;

/// What one descriptor of a file needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// It can be opened by its path.
    Nothing,
    /// What is written must go through this description.
    Output,
    /// All that is done must be done with this description.
    Service,
}

/// Mount and inode: so CRIU knows files that others provide. All descriptors of one are treated alike.
pub(super) type FileKey = (i32, u64);

/// The channels of all descriptors of one file. `before`: as what it was to be served when the group was last judged.
pub(super) fn channels(group: &Group, fds: &[(Held<'_>, Need)], before: Option<ChannelKind>) -> Result<Vec<Channel>, Refusal> {
    let served_before = before.is_some();
    let Some((first, _)) = fds.first() else { return Ok(Vec::new()) };
    let needs = |wanted: Need| fds.iter().any(|(_, need)| *need == wanted);
    let descriptions: BTreeSet<_> = fds.iter().map(|(held, _)| held.description).collect();
    let is_output = needs(Need::Output) && !needs(Need::Service) && descriptions.len() == 1;
    if !(needs(Need::Service) || needs(Need::Output) || served_before) {
        return Ok(Vec::new());
    }
    let is_used = |path: &str| {
        let of_member = |member: &crate::facts::Facts| {
            [&member.exe.path, &member.cwd.path].into_iter().any(|used| used == path)
                || member.maps.iter().any(|map| map.name == path && !map.stays_at_home())
        };
        group.members().any(of_member)
    };
    let (fd, path) = (first.fd.fd, first.fd.link.clone());
    if is_used(&path) {
        return Err(Refusal::MixedFile { fd, path });
    }
    let name = external_name(first.fd);
    let mut served: BTreeMap<(i32, i32), Vec<&Held<'_>>> = BTreeMap::new();
    fds.iter().for_each(|(held, _)| served.entry(held.description).or_default().push(held));
    let (may_be_cached, write_behind) = match before {
        // Locks come and go.
        Some(ChannelKind::Served { cached, write_behind, .. }) => (cached, write_behind),
        // Of others nobody has looked who writes to them.
        _ => (fds.iter().any(|(held, _)| must_stay(held.fd)), is_output && fds.iter().all(|(held, _)| can_write_behind(held.fd))),
    };
    let cached = may_be_cached && fds.iter().all(|(held, _)| can_be_cached(held.fd));
    let channel = |held: Vec<&Held<'_>>| Channel {
        id: 0,
        kind: ChannelKind::Served {
            stream: false,
            access: held.first().map_or(0, |held| held.fd.flags & libc::O_ACCMODE),
            locks: held.iter().any(|held| !held.fd.locks.is_empty()),
            cached,
            write_behind,
        },
        key: name.clone(),
        external: Some(name.clone()),
        fds: held.into_iter().map(Held::descriptor).collect(),
    };
    Ok(served.into_values().map(channel).collect())
}

/// It is locked; or it was deleted on NFS, and ends when home's last descriptor is closed. Of such files `Fd::writers` is known.
fn must_stay(fd: &Fd) -> bool {
    !fd.locks.is_empty() || is_silly_rename(&fd.link)
}

/// Whether a write need not wait for home: its program does not ask for that.
fn can_write_behind(fd: &Fd) -> bool {
    fd.flags & (libc::O_DIRECT | libc::O_DSYNC) == 0
}

/// Whether the guest's kernel can keep position and contents: nobody else moves the position, the end of the file is not home's to find (O_APPEND), and all
/// changes are reported.
fn can_be_cached(fd: &Fd) -> bool {
    let is_plain = fd.flags & (libc::O_APPEND | libc::O_DIRECT) == 0;
    let of_kernel = ["/proc/", "/sys/"].iter().any(|folder| fd.link.starts_with(folder));
    is_plain && !of_kernel && sharer(fd).is_none() && fd.writers.is_empty()
}

/// Beyond [`MAX_CACHED`] none is: home could not tell the changes of all at a time.
pub(super) fn limit_cached(channels: &mut [Channel]) {
    let is_cached = |channel: &&mut Channel| matches!(channel.kind, ChannelKind::Served { cached: true, .. });
    if channels.iter_mut().filter(is_cached).count() <= MAX_CACHED {
        return;
    }
    for channel in channels {
        if let ChannelKind::Served { cached, .. } = &mut channel.kind {
            *cached = false;
        }
    }
}

/// `dump_one_reg_file()` of CRIU's files-reg.c names it so.
pub(super) fn external_name(fd: &Fd) -> String {
    format!("file[{:x}:{:x}]", fd.mnt_id, fd.inode)
}

/// What a file with a name that leads to it needs.
pub(super) fn need_of(fd: &Fd) -> Need {
    let is_shared = sharer(fd).is_some();
    let writes_only = fd.flags & libc::O_ACCMODE == libc::O_WRONLY;
    match (is_shared, writes_only) {
        _ if must_stay(fd) => Need::Service,
        (false, _) => Need::Nothing,
        // Even with O_APPEND: on NFS two nodes would write over each other's lines.
        (true, true) => Need::Output,
        (true, false) => Need::Service,
    }
}
