//! Answers statx(2), whose birth time tells a file from an earlier one with the same inode number.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{Errno, ReplyStatx, StatxAttr};

use super::answers::{attr, some, ttl};
use super::guest::Guest;
use super::job::Caller;
use crate::lock;
use crate::trees::protocol::{Attributes, Call, Value};

impl Guest {
    /// Answers as for stat(2), with the birth time.
    pub(super) fn statx(self: &Arc<Self>, user: Caller, node: u64, handle: Option<u64>, reply: ReplyStatx) {
        let shown = self.mount_points.shown(node).or_else(|| lock(&self.names).shown(node));
        if let Some(shown) = shown {
            return reply.statx(&ttl(self, shown.keeps_attributes), &with_birth(node, &shown.attributes));
        }
        let file = some!(self.place(node, handle), reply);
        self.call(user, Call::Stat(file), move |guest, moment, result| match result {
            Ok(Value::Attributes(attributes)) => {
                let shown = lock(&guest.names).refresh(node, moment, attributes);
                let (is_kept, attributes) = shown.map_or((false, attributes), |shown| (shown.keeps_attributes, shown.attributes));
                reply.statx(&ttl(guest, is_kept), &with_birth(node, &attributes));
            }
            result => reply.error(result.err().unwrap_or(Errno::EIO)),
        });
    }
}

fn with_birth(node: u64, attributes: &Attributes) -> StatxAttr {
    let born_ns = u64::try_from(attributes.inode.born_ns).ok().filter(|born_ns| *born_ns != 0);
    StatxAttr { btime: born_ns.map(|born_ns| UNIX_EPOCH + Duration::from_nanos(born_ns)), ..attr(node, attributes).into() }
}
