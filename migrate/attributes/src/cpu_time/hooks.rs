//! Where the [thunks](super::thunks) go in a process, and the jumps that connect them to its C library.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::table::{ACCOUNT_BYTES, Table};
use super::thunks;
use super::usage::Usage;
use crate::patch::{Site, jump};

/// The hooked functions. Others, such as `clock`, call these.
pub(crate) const FUNCTIONS: [&str; 3] = ["clock_gettime", "getrusage", "times"];

/// The process, its children and 64 threads; each costs time in the blackout.
const MAX_ACCOUNTS: usize = Usage::OF_PROCESS + 64;
const MIN_ACCOUNTS: usize = Usage::OF_PROCESS + 1;

/// The places in one process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Hooks {
    /// Address of the thunks.
    pub(super) area: u64,
    area_bytes: usize,
    /// In the order of [`FUNCTIONS`].
    pub(super) functions: [Site; 3],
}

/// What is written to a process.
pub(super) struct Patch {
    /// The thunks with their exits.
    pub(super) code: Vec<u8>,
    /// One for each function.
    pub(super) jumps: Vec<Vec<u8>>,
}

impl Hooks {
    /// `None`: the room is too small or out of reach.
    pub(crate) fn new(functions: [Site; 3], room: &Range<u64>) -> Option<Self> {
        Some(Self { area: room.start, area_bytes: room.end.saturating_sub(room.start) as usize, functions })
            .filter(|it| it.patch().is_some())
    }

    /// Those of the thunks and the table.
    #[cfg(test)]
    pub(crate) fn addresses(&self) -> Range<u64> {
        self.area..self.area + (thunks::BYTES + Table::bytes(self.accounts())) as u64
    }

    /// Number of accounts that fit behind the thunks.
    pub(super) fn accounts(&self) -> usize {
        (self.area_bytes.saturating_sub(thunks::BYTES + Table::bytes(0)) / ACCOUNT_BYTES).min(MAX_ACCOUNTS)
    }

    /// `None`: there is too little room, or an address is out of reach.
    pub(super) fn patch(&self) -> Option<Patch> {
        let mut patch = Patch { code: thunks::CODE.to_vec(), jumps: Vec::new() };
        for ((function, entry), exit) in self.functions.iter().zip(thunks::ENTRIES).zip(thunks::EXITS) {
            let bytes = function.resume(self.area.checked_add(exit as u64)?)?;
            patch.code[exit..][..thunks::EXIT_BYTES].get_mut(..bytes.len())?.copy_from_slice(&bytes);
            patch.jumps.push(jump(function.address, self.area.checked_add(entry as u64)?)?);
        }
        (self.accounts() >= MIN_ACCOUNTS).then_some(patch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JMP: u8 = 0xe9;

    fn hooks(area: u64) -> Hooks {
        let load = Site { address: 0x1007, replaced: vec![0x48, 0x8b, 0x80, 0xe0, 2, 0, 0] };
        let call = Site { address: 0x200b, replaced: vec![0x48, 0x3d, 0x00, 0xf0, 0xff, 0xff] };
        Hooks { area, area_bytes: 1024, functions: [load, call.clone(), call] }
    }

    #[test]
    fn exits_do_what_the_replaced_instructions_did() {
        let patch = hooks(0x3000).patch().unwrap();
        // Continues at 0x100e, behind both loads.
        assert_eq!(patch.code[..12], [0x48, 0x8b, 0x80, 0xe0, 2, 0, 0, JMP, 0x02, 0xe0, 0xff, 0xff]);
        // Continues at 0x2011, behind the test.
        assert_eq!(patch.code[16..27], [0x48, 0x3d, 0x00, 0xf0, 0xff, 0xff, JMP, 0xf6, 0xef, 0xff, 0xff]);
        assert_eq!(patch.jumps[0], [JMP, 0x34, 0x20, 0, 0]);
    }

    #[test]
    fn nothing_is_patched_without_room_in_reach() {
        assert!(hooks(1 << 40).patch().is_none(), "out of reach");
        assert!(Hooks { area_bytes: thunks::BYTES, ..hooks(0x3000) }.patch().is_none(), "no room for credits");
    }
}
