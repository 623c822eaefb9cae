//! The held call with which a new program sets its thread pointer: see [`mosix_attributes::file_identity::started`].

use std::io::ErrorKind;

use mosix_attributes::file_identity::started::Patcher;

use super::direct_stat::devices;
use super::notifier::{Held, Notifier};

pub(super) fn answer(notifier: &Notifier, call: &Held, patcher: &mut Patcher) {
    // A process that was killed meanwhile is no failure.
    if let Err(error) = patcher.patch(call.tid, devices())
        && error.kind() == ErrorKind::Other
    {
        eprintln!("mosix-agent: cannot patch process {}, so it may see the device numbers of this node: {error}", call.tid);
    }
    notifier.run(call);
}
