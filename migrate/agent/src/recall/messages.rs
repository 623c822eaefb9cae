//! Held calls of sendmsg(2) and sendmmsg(2). Their addresses and descriptors are in memory, which the filter cannot read. A call with a bad
//! pointer runs: it fails as it would at home.

use std::mem::offset_of;

use libc::{cmsghdr, mmsghdr, msghdr};
use mosix_sys::sys;

use super::notifier::Held;
use super::{examine, training};

/// The kernel sends at most `UIO_MAXIOV` messages in one call.
const MAX_MESSAGES: usize = 1024;
/// Maximum length of the control data that is examined; the default of `optmem_max`.
const MAX_CONTROL_BYTES: u64 = 128 << 10;

/// What the messages of a call contain that may need home.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) has_descriptors: bool,
    /// Pointer and length of each address of a Unix socket.
    pub(super) addresses: Vec<(u64, u64)>,
}

pub(super) fn is_one(call: &Held) -> bool {
    [libc::SYS_sendmsg, libc::SYS_sendmmsg].contains(&call.number.into())
}

pub(super) fn contents(call: &Held) -> Contents {
    let [_, headers, count, ..] = call.arguments;
    let length = match i64::from(call.number) {
        libc::SYS_sendmsg => size_of::<msghdr>(),
        _ => (count as u32 as usize).min(MAX_MESSAGES) * size_of::<mmsghdr>(),
    };
    let mut found = Contents::default();
    for header in read(call.tid, headers, length).chunks(size_of::<mmsghdr>()) {
        let field = |offset| number(header, offset).unwrap_or(0);
        let (name, name_length) = (field(offset_of!(msghdr, msg_name)), field(offset_of!(msghdr, msg_namelen)) & u64::from(u32::MAX));
        if name != 0 && examine::socket_name(call.tid, name, name_length).is_some() {
            found.addresses.push((name, name_length));
        }
        let length = field(offset_of!(msghdr, msg_controllen)).min(MAX_CONTROL_BYTES) as usize;
        found.has_descriptors |= length > 0 && has_descriptors(&read(call.tid, field(offset_of!(msghdr, msg_control)), length));
    }
    found
}

/// The object for which the call needs home, if any.
///
/// Each descriptor does, even on a connection within the guest: the receiver may have been split off, or be about to be. A [`training`] stays whole.
pub(super) fn object(call: &Held, has_network: bool) -> Option<String> {
    let Contents { has_descriptors, addresses } = contents(call);
    let unknown = || addresses.into_iter().find_map(|(address, length)| examine::datagram(call.tid, address, length, has_network));
    (has_descriptors && !training::may_pass_descriptors(call)).then(|| "file descriptors".to_owned()).or_else(unknown)
}

fn read(tid: i32, address: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    let count = sys::read_memory(tid, address, &mut bytes).unwrap_or(0);
    bytes.truncate(count);
    bytes
}

fn number(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// See cmsg(3).
fn has_descriptors(mut control: &[u8]) -> bool {
    let rights = [libc::SOL_SOCKET.to_ne_bytes(), libc::SCM_RIGHTS.to_ne_bytes()].concat();
    while let Some(length) =
        number(control, 0).map(|length| length as usize).filter(|length| (size_of::<cmsghdr>()..=control.len()).contains(length))
    {
        if length > size_of::<cmsghdr>() && control[offset_of!(cmsghdr, cmsg_level)..].starts_with(&rights) {
            return true;
        }
        control = control.get(length.next_multiple_of(size_of::<usize>())..).unwrap_or_default();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_found_behind_other_control_data() {
        let part = |kind: i32, data: &[u8]| {
            let head = [&(16 + data.len()).to_ne_bytes()[..], &libc::SOL_SOCKET.to_ne_bytes(), &kind.to_ne_bytes()].concat();
            [&head, data, &vec![0; data.len().next_multiple_of(8) - data.len()]].concat()
        };
        let (credentials, rights) = (part(libc::SCM_CREDENTIALS, &[0; 12]), part(libc::SCM_RIGHTS, &[0; 4]));
        assert!(has_descriptors(&[&credentials[..], &rights].concat()) && has_descriptors(&rights[..20]));
        assert!(![&credentials[..], &part(libc::SCM_RIGHTS, &[]), &rights[..18], &[0; 32], &[0xff; 32]].into_iter().any(has_descriptors));
    }
}
