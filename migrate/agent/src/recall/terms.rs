//! The calls that need a recall only because of home's [`Terms`].

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::OnceLock;

use anyhow::{Context, Result};
use mosix_attributes::cpu::Code;
use mosix_attributes::terms::Terms;
use mosix_eligibility::calls;
use mosix_eligibility::site::PacketFilter;
use mosix_protocol::agent::HeldCall;
use rustix::net::getsockname;

use super::examine;
use super::notifier::Held;
use crate::workshop::WORKSHOP;

/// For init: passes the terms from the images to the supervisor, which was forked before they arrived.
pub(super) fn publish(images_dir: &Path) -> Result<Terms> {
    let terms = Terms::load(images_dir).and_then(|terms| terms.store(Path::new(WORKSHOP)).map(|()| terms));
    terms.context("cannot read the terms of its home")
}

/// For the supervisor, once the guest runs.
pub(super) fn published() -> &'static Terms {
    static TERMS: OnceLock<Terms> = OnceLock::new();
    TERMS.get_or_init(|| Terms::load(Path::new(WORKSHOP)).unwrap_or_default())
}

pub(super) fn as_recall(call: &Held) -> Option<HeldCall> {
    if i64::from(call.number) == libc::SYS_mmap
        && call.arguments[2] as i32 & libc::PROT_EXEC != 0
        && call.arguments[3] as i32 & libc::MAP_ANONYMOUS == 0
    {
        let library = code_beyond_baseline(call.tid, format!("fd/{}", call.arguments[4] as i32))?;
        return Some(HeldCall::new("mmap(2)", &library, false));
    }
    let address = published().filters_incoming.then(|| public_address(call))??;
    Some(HeldCall::new(&calls::name(call.number), &format!("{address} behind the packet filter"), false))
}

/// For a guest at home: whether the call gives a socket an address behind the packet filter, which may be newer than the terms.
pub(super) fn is_filtered(call: &Held) -> bool {
    public_address(call).is_some() && (published().filters_incoming || PacketFilter::recent().drops_incoming)
}

/// The address of a bind(2) or listen(2), unless it is loopback. A process cannot be rebuilt between the two calls.
fn public_address(call: &Held) -> Option<SocketAddr> {
    let address = match i64::from(call.number) {
        libc::SYS_listen => SocketAddr::try_from(getsockname(examine::duplicate(call.tid, call.arguments[0] as i32).ok()?).ok()?).ok()?,
        libc::SYS_bind => address_at(call.tid, call.arguments[1])?,
        _ => return None,
    };
    Some(address).filter(|address| !address.ip().to_canonical().is_loopback())
}

/// Names the file behind a link of a process, if it has instructions that only home is certain to have.
pub(super) fn code_beyond_baseline(tid: i32, link: String) -> Option<String> {
    let withheld = Some(published().withheld).filter(|withheld| withheld.instructions != 0)?;
    let code = Code::behind(tid, link)?;
    let more = code.instructions().unwrap_or(withheld).within(withheld);
    Some(format!("{}, which uses {}", code.name(), more.flags().next()?))
}

/// A `struct sockaddr_in` or `sockaddr_in6`.
fn address_at(tid: i32, pointer: u64) -> Option<SocketAddr> {
    let mut bytes = [0; size_of::<libc::sockaddr_in6>()];
    mosix_sys::sys::read_memory(tid, pointer, &mut bytes).ok()?;
    let address = match i32::from(u16::from_ne_bytes(*bytes.first_chunk()?)) {
        libc::AF_INET | libc::AF_UNSPEC => IpAddr::from(*bytes[4..].first_chunk::<4>()?),
        libc::AF_INET6 => IpAddr::from(*bytes[8..].first_chunk::<16>()?),
        _ => return None,
    };
    Some((address, u16::from_be_bytes(*bytes[2..].first_chunk()?)).into())
}
