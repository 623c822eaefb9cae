//! Checks of permissions, and changes of a file's mode, owner, size and times.

use std::sync::Arc;
use std::time::Duration;

use fuser::{Errno, ReplyAttr};

use super::answers::{attr, attributes_are, some};
use super::guest::{Delivery, Guest};
use super::job::Caller;
use super::names::{ROOT, Shown};
use crate::lock;
use crate::trees::protocol::{Call, Changes, Value};

/// Whether the user may do this (R_OK, W_OK, X_OK) with a file.
pub(super) fn check(
    guest: &Arc<Guest>,
    user: Caller,
    node: u64,
    mask: u32,
    delivery: Delivery,
    then: impl FnOnce(Result<Value, Errno>) + Send + 'static,
) {
    let shown = lock(&guest.names).shown(node);
    // An access list does not concern the owner. Of others home knows more.
    let is_owners = |shown: Shown| shown.attributes.uid == user.uid && shown.attributes.mode >> 6 & mask == mask;
    if node == ROOT || mask == 0 || shown.is_some_and(is_owners) {
        return then(Ok(Value::Nothing));
    }
    match guest.place(node, None) {
        Ok(file) => guest.call_with(delivery, user, Call::Access { file, mask }, |_, _, result| then(result)),
        Err(error) => then(Err(error)),
    }
}

/// Answers chmod(2), chown(2), truncate(2) and utimensat(2).
pub(super) fn change(guest: &Arc<Guest>, user: Caller, (node, handle): (u64, Option<u64>), changes: Changes, reply: ReplyAttr) {
    let (Changes { mode, uid, gid, size, modified, .. }, own) = (changes, guest.clone());
    let set = move |allowed: Result<Value, Errno>| {
        let guest = own;
        some!(allowed, reply);
        if let Some(attributes) = guest.set_behind(node, user, &changes) {
            return reply.attr(&Duration::ZERO, &attr(node, &attributes));
        }
        // Opening the file could wait for a sibling that has it mapped, and whose write-back waits for this truncation.
        let writable = || lock(&guest.files).iter().find(|(_, file)| file.node == node && file.is_written).map(|(handle, _)| *handle);
        let file = some!(guest.place(node, handle.or_else(|| size.and_then(|_| writable()))), reply);
        let is_about_rights = mode.is_some() || uid.is_some() || gid.is_some();
        guest.change(user, vec![node], Call::Set { file, changes }, move |guest, moment, result| {
                if matches!(&result, Ok(Value::Attributes(now)) if is_about_rights && now.mode & (libc::S_IFMT | libc::S_IXUSR) == libc::S_IFDIR) {
                    return guest.close_folder(node, move |guest| attributes_are(guest, node, moment, result, reply));
                }
                attributes_are(guest, node, moment, result, reply);
                if is_about_rights {
                    guest.reopen_folder(node);
                }
            });
    };
    // A later write-back would change the time again. During a truncation the kernel writes nothing back.
    if modified.is_some() && size.is_none() {
        return guest.write_back_then(node, || set(Ok(Value::Nothing)));
    }
    // truncate(2) needs write permission, also if home uses a descriptor that the guest has opened for writing before.
    let is_by_path = size.is_some() && handle.is_none();
    // The kernel writes nothing back meanwhile, so it may be unable to drop the file.
    check(guest, user, node, if is_by_path { libc::W_OK.cast_unsigned() } else { 0 }, Delivery::AtOnce, set);
}
