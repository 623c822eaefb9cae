//! Extended attributes of files in home's trees, and those by which the agent talks to the server.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use fuser::{Errno, ReplyEmpty, ReplyXattr};

use super::answers::{answer, sized, some};
use super::guest::Guest;
use super::job::Caller;
use super::mappings::{CLAIM_TO_READ, CLAIM_TO_WRITE, GRANTED};
use crate::lock;
use crate::trees::nameless::REFERENCE;
use crate::trees::protocol::{Call, Value};

/// Exists on files on which the guest has a lock.
pub(super) const LOCKED: &str = "trusted.mosix.locked";
/// The file's present path at home.
pub(super) const PATH_AT_HOME: &str = "trusted.mosix.path";
const ACCESS_LIST: &[u8] = b"system.posix_acl_access";

pub(crate) fn is_served(name: &[u8]) -> bool {
    name.starts_with(b"user.") || name.starts_with(b"trusted.") || name.starts_with(b"system.")
}

/// Filters the result of listxattr(2).
pub(crate) fn served_names(names: &[u8]) -> Vec<u8> {
    names.split_inclusive(|byte| *byte == 0).filter(|name| is_served(name)).collect::<Vec<_>>().concat()
}

pub(super) fn get(guest: &Arc<Guest>, user: Caller, node: u64, name: &OsStr, size: u32, reply: ReplyXattr) {
    if let Some(value) = guest.identity_attribute(name.as_bytes()) {
        return sized(reply, size, Ok(Value::Bytes(value)));
    }
    if name == LOCKED {
        return sized(reply, size, if guest.has_lock(user.job, node) { Ok(Value::Bytes(b"1".into())) } else { Err(Errno::ENODATA) });
    }
    if name == CLAIM_TO_READ || name == CLAIM_TO_WRITE {
        return guest.claim_then(user.job, node, name == CLAIM_TO_WRITE, move |result| {
            sized(reply, size, Ok(Value::Bytes(result.err().unwrap_or_else(|| GRANTED.into()).into_bytes())));
        });
    }
    if name == PATH_AT_HOME {
        let file = some!(guest.place(node, None), reply);
        return guest.call(user, Call::Path(file), move |_, _, result| sized(reply, size, result));
    }
    if name == REFERENCE {
        let file = some!(guest.place(node, None), reply);
        return guest.call(user, Call::Refer(file), move |_, _, result| sized(reply, size, result));
    }
    // The kernel asks for capabilities with each program.
    if !is_served(name.as_bytes()) {
        return reply.error(if name.as_bytes().starts_with(b"security.") { Errno::ENODATA } else { Errno::EOPNOTSUPP });
    }
    let file = some!(guest.place(node, None), reply);
    guest.call(user, Call::GetAttribute { file, name: name.as_bytes().to_vec() }, move |_, _, result| sized(reply, size, result));
}

/// Sets an attribute to a value with the flags of setxattr(2), or removes it. That changes the file's `st_ctime`, and an access list also its mode.
pub(super) fn set(guest: &Arc<Guest>, user: Caller, node: u64, name: &OsStr, value: Option<(&[u8], i32)>, reply: ReplyEmpty) {
    let (file, name) = (some!(guest.place(node, None), reply), name.as_bytes().to_vec());
    let is_about_rights = name.starts_with(b"system.");
    let denies_search = name == ACCESS_LIST && value.is_some_and(|(list, _)| denies_owner_search(list));
    let call =
        Call::SetAttribute { file, name, value: value.map(|(value, _)| value.to_vec().into()), flags: value.map_or(0, |(_, flags)| flags) };
    guest.change(user, vec![node], call, move |guest, _, result| {
        guest.drop_attributes(node);
        if denies_search && lock(&guest.names).has_names(node) {
            return guest.close_folder(node, |_| answer(reply, result));
        }
        answer(reply, result);
        if is_about_rights {
            guest.reopen_folder(node);
        }
    });
}

/// An access list begins with 4 bytes of version, and the owner's entry with 2 bytes of tag.
fn denies_owner_search(list: &[u8]) -> bool {
    list.get(6).is_some_and(|permissions| permissions & 1 == 0)
}

pub(super) fn list(guest: &Arc<Guest>, user: Caller, node: u64, size: u32, reply: ReplyXattr) {
    let file = some!(guest.place(node, None), reply);
    guest.call(user, Call::ListAttributes(file), move |_, _, result| {
        sized(reply, size, result.map(|value| if let Value::Bytes(names) = value { Value::Bytes(served_names(&names)) } else { value }));
    });
}
