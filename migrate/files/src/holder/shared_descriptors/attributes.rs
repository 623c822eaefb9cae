//! Extended attributes of served descriptors.

use fuser::{Errno, INodeNo, ReplyXattr};

use super::device::DEVICE_ATTRIBUTE;
use super::pipes;
use crate::holder::directories::answers::sized;
use crate::holder::directories::attributes::{is_served, served_names};
use crate::holder::shared::Shared;
use crate::protocol::{Done, UserCall, What};
use crate::trees::protocol::{User, Value};

pub(super) fn get(shared: &Shared, user: User, node: INodeNo, name: &[u8], size: u32, reply: ReplyXattr) {
    let result = match pipes::size_call(name) {
        Some((user, call)) => ask(shared, user, node, call),
        None if name == DEVICE_ATTRIBUTE => ask_for_device(shared, user, node),
        // The agent's questions about home's directories.
        None if name.starts_with(b"trusted.mosix.") => Err(Errno::EOPNOTSUPP),
        None if is_served(name) => ask(shared, user, node, UserCall::GetAttribute(name.to_vec())),
        None => Err(if name.starts_with(b"security.") { Errno::ENODATA } else { Errno::EOPNOTSUPP }),
    };
    sized(reply, size, result.map(Value::Bytes));
}

pub(super) fn list(shared: &Shared, user: User, node: INodeNo, size: u32, reply: ReplyXattr) {
    sized(reply, size, ask(shared, user, node, UserCall::ListAttributes).map(|names| Value::Bytes(served_names(&names))));
}

/// Sets an attribute to a value with the flags of setxattr(2), or removes it.
pub(super) fn set(shared: &Shared, user: User, node: INodeNo, name: &[u8], value: Option<&[u8]>, flags: i32) -> Result<Done, Errno> {
    ask(shared, user, node, UserCall::SetAttribute { name: name.to_vec(), value: value.map(<[u8]>::to_vec), flags })?;
    shared.shown(node).into_iter().for_each(|shown| shared.writes(shown.file));
    Ok(Done::Nothing)
}

/// A program that is being started needs the answer even if the guest is about to be frozen.
fn ask_for_device(shared: &Shared, user: User, node: INodeNo) -> Result<Vec<u8>, Errno> {
    let shown = shared.shown(node).ok_or(Errno::EOPNOTSUPP)?;
    match shared.home.ask(shared.open_description(&shown), &What::As(user, UserCall::GetAttribute(DEVICE_ATTRIBUTE.into()))) {
        Ok(Done::Bytes(bytes)) => Ok(bytes),
        _ => Err(Errno::ENODATA),
    }
}

fn ask(shared: &Shared, user: User, node: INodeNo, call: UserCall) -> Result<Vec<u8>, Errno> {
    let shown = shared.shown(node).ok_or(Errno::EOPNOTSUPP)?;
    match shared.ask_as(user, shared.open_description(&shown), call).unwrap_or(Err(libc::EOPNOTSUPP)).map_err(Errno::from_i32)? {
        Done::Bytes(bytes) => Ok(bytes),
        Done::Count(count) => Ok(count.to_ne_bytes().into()),
        _ => Ok(Vec::new()),
    }
}
