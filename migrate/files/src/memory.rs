//! Messages about shared memory that stays at home (`mosix-shm`). They travel on the file stream, so that a semaphore orders writes to files as a
//! lock does.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::trees::nameless::Nameless;

/// Size and alignment of a cell, the unit of an [`Exchange`].
pub const CELL_BYTES: u64 = 16;
/// Size of a block, the unit in which an array is copied and compared.
pub const BLOCK_BYTES: u64 = 64 << 10;
/// Maximum number of blocks in one [`MemoryCall::Digests`].
pub const MAX_DIGESTS: u32 = 1024;

/// Identifies the contents of a block.
#[must_use]
pub fn digest_of(block: &[u8]) -> u128 {
    xxhash_rust::xxh3::xxh3_128(block)
}

/// A call on home's shared memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemoryCall {
    /// Keeps this file for as long as the stream exists, under the next number from 0.
    Attach(Nameless),
    /// Answered with [`Done::Cell`](crate::protocol::Done::Cell): the contents before.
    Exchange(Exchange),
    /// Waits on the futex at the start of an object, as `FUTEX_WAIT` does. May be answered without a reason.
    Wait {
        /// Number of the object.
        object: u16,
        /// The value for which to sleep.
        expected: u32,
    },
    /// Closes the object with this number, which is not used again.
    Detach(u16),
    /// Reads a block of an array: [`Done::Bytes`](crate::protocol::Done::Bytes). Reads and digests are made in the order of their calls.
    Read {
        /// Number of the array.
        object: u16,
        /// Number of the block.
        block: u32,
    },
    /// The same for the [`digest_of`] each of some blocks, little-endian.
    Digests {
        /// Number of the array.
        object: u16,
        /// Numbers of the blocks.
        blocks: Range<u32>,
    },
    /// For the guest's file server: copies a block of an array into its stand-in. [`Done::Count`](crate::protocol::Done::Count) is the number of
    /// blocks from there on that the guest may read. `EBUSY`: the block keeps changing. `ENOMEM`: the guest must go home.
    Load {
        /// Path of the stand-in.
        stand_in: String,
        /// The array at home.
        original: Nameless,
        /// Number of the block.
        block: u32,
    },
}

/// An atomic compare-and-exchange on some bytes of a cell. The masks have all bits of those bytes set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    /// Number of the object.
    pub object: u16,
    /// Offset of the cell.
    pub offset: u32,
    /// The bytes that must be as in `expected`.
    pub read: u128,
    /// What the guest has assumed.
    pub expected: u128,
    /// The bytes that then become as in `new`.
    pub written: u128,
    /// What the guest stores.
    pub new: u128,
    /// The guest may conclude from the result that others have changed files.
    pub acquires: bool,
}

impl Exchange {
    /// The contents after this exchange on a cell that has `old`. `None`: the comparison fails.
    #[must_use]
    pub fn apply(&self, old: u128) -> Option<u128> {
        ((old ^ self.expected) & self.read == 0).then_some(old & !self.written | self.new & self.written)
    }
}

/// Whether a semaphore has been posted. Its count is the first `int` in glibc and in musl.
#[must_use]
pub fn is_post(old: u128, new: u128) -> bool {
    new as i32 > old as i32
}
