//! PID 1 of the guest's namespaces. [`Agent`] connects the components; none of them knows it.
//!
//! [`setup`] creates them in a [`seat`], [`event_loop`] polls them, and [`orders`] passes the shim's orders to them. [`uplink`] keeps their messages to the
//! shim in order, [`exits`] decides when an exit may be reported, and [`kills`] asks home to send signals.

mod event_loop;
mod exits;
mod kills;
mod orders;
mod seat;
mod setup;
mod uplink;

use mosix_criu::freezer::Freezer;
use mosix_protocol::agent::Setup;
use nix::sys::signalfd::SignalFd;

use crate::channels::Channels;
use crate::channels::terminal::TerminalChannel;
use crate::control::Control;
use crate::files::Files;
use crate::migration::Migration;
use crate::network::datagrams::Datagrams;
use crate::network::listener::Listeners;
use crate::network::lookups::Lookups;
use crate::order::inbound::Inbound;
use crate::processes::Processes;
use crate::processes::parent_link::ParentLink;
use crate::processes::proxies::Proxies;
use crate::recall::Recalls;
pub(crate) use setup::run;

/// The components of one guest. The phases in [`crate::migration`] use the fields that are not private.
///
/// Fields drop in this order. `files` closes before the named sockets remove their paths, which could otherwise wait for a lost home.
pub(crate) struct Agent {
    /// `pid` is the current root, or 0 after its exit was reported.
    pub(crate) setup: Setup,
    pub(crate) control: Control,
    pub(crate) parent: ParentLink,
    sigchld: SignalFd,
    pub(crate) terminal: TerminalChannel,
    pub(crate) channels: Channels,
    pub(crate) files: Files,
    inbound: Inbound,
    pub(crate) listeners: Listeners,
    pub(crate) lookups: Lookups,
    pub(crate) datagrams: Datagrams,
    pub(crate) freezer: Freezer,
    pub(crate) processes: Processes,
    pub(crate) migration: Migration,
    pub(crate) proxies: Proxies,
    pub(crate) recalls: Recalls,
    fixtures: seat::Fixtures,
    reuse: Reuse,
}

/// Whether the seat takes another job after this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reuse {
    Unwanted,
    /// It does if all processes of the job exit here.
    Wanted,
    Announced,
}
