//! What is counted of communication between processes, and how it travels to user space.
//!
//! Totals of a process follow its record in the stream ([`crate::record`]). Who talked to whom is in the map [`PAIRS`], what went
//! over the network in the map [`FLOWS`]; both are read and emptied by user space. Ended processes come through the ring buffer
//! [`EXITS`]. All process ids are those of the initial pid namespace, unless said otherwise.

use crate::COMM_LEN;

/// Ways to communicate, as indices of [`IpcTotals::channels`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum Channel {
    /// Pipes and FIFOs.
    Pipe,
    /// Unix sockets, all types.
    Unix,
    /// TCP over IPv4 and IPv6.
    Tcp,
    /// UDP over IPv4 and IPv6.
    Udp,
    /// SysV message queues.
    Queue,
}

impl Channel {
    /// All of them, in the order of their numbers.
    pub const ALL: [Self; 5] = [Self::Pipe, Self::Unix, Self::Tcp, Self::Udp, Self::Queue];

    /// From its number.
    #[must_use]
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.get(number as usize).copied()
    }
}

/// Map: [`PairKey`] to [`Volume`].
pub const PAIRS: &str = "PAIRS";
/// Map: [`FlowKey`] to [`Traffic`].
pub const FLOWS: &str = "FLOWS";
/// Map: process id to [`IpcTotals`].
pub const TOTALS: &str = "TOTALS";
/// Ring buffer of [`ExitRecord`]s.
pub const EXITS: &str = "EXITS";
/// Ring buffer of [`ProgramRecord`]s.
pub const PROGRAMS: &str = "PROGRAMS";
/// Array with one entry: [`Lost`].
pub const LOST: &str = "LOST";

/// How much went in one direction.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    /// Bytes.
    pub bytes: u64,
    /// Messages: system calls that moved at least one byte (datagrams may be empty).
    pub messages: u64,
}

/// Both directions.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// What the process sent.
    pub sent: Volume,
    /// What it received.
    pub received: Volume,
}

/// What a process has communicated while the hooks were attached.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IpcTotals {
    /// Start of the process in ns since boot: a reused process id is noticed by it.
    pub start_boottime_ns: u64,
    /// By [`Channel`].
    pub channels: [Traffic; Channel::ALL.len()],
}

impl IpcTotals {
    /// Size in the stream, in bytes.
    pub const SIZE: usize = size_of::<Self>();
}

/// Who sent to whom.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PairKey {
    /// Process id of the sender.
    pub from: u32,
    /// Process id of the receiver.
    pub to: u32,
    /// [`Channel`].
    pub channel: u32,
    /// Always 0: keys are compared byte by byte.
    pub zero: u32,
}

/// One process's end of a connection that leaves the machine (or the network namespace).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FlowKey {
    /// Own address; IPv4 in the first four bytes.
    pub local: [u8; 16],
    /// Peer's address.
    pub remote: [u8; 16],
    /// Process id.
    pub tgid: u32,
    /// [`Channel`]: TCP or UDP.
    pub channel: u32,
    /// Own port.
    pub local_port: u16,
    /// Peer's port.
    pub remote_port: u16,
    /// 4 or 6.
    pub version: u32,
}

/// A process that has ended.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExitRecord {
    /// Start in ns since boot.
    pub start_boottime_ns: u64,
    /// CPU time of all its threads, in ns.
    pub run_ns: u64,
    /// Run-queue wait of the thread that ended last, in ns.
    pub wait_ns: u64,
    /// Process id as the reader sees it.
    pub tgid: u32,
    /// The same in the initial pid namespace.
    pub global_tgid: u32,
    /// Real user id.
    pub uid: u32,
    /// As wait(2) tells.
    pub exit_code: u32,
    /// Command name.
    pub comm: [u8; COMM_LEN],
}

/// The start or the exit of a program.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProgramRecord {
    /// 0 at the start. At the exit, the CPU time of the process in ns.
    pub exit_run_ns: u64,
    /// Process id as the reader sees it.
    pub tgid: u32,
    /// Real user id.
    pub uid: u32,
    /// Command name.
    pub comm: [u8; COMM_LEN],
}

/// What had no room.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// Ended processes, because nobody read the ring buffer.
    pub exits: u64,
    /// Events of processes for which [`TOTALS`] had no room.
    pub totals: u64,
}

/// Marks the records that may be read from raw bytes.
///
/// # Safety
/// The type has no padding, and every bit pattern is a valid value.
pub unsafe trait Plain: Copy {}

// SAFETY: all are `repr(C)`, consist of integers only, and the sizes below leave no room for padding.
unsafe impl Plain for IpcTotals {}
// SAFETY: as above.
unsafe impl Plain for PairKey {}
// SAFETY: as above.
unsafe impl Plain for FlowKey {}
// SAFETY: as above.
unsafe impl Plain for Volume {}
// SAFETY: as above.
unsafe impl Plain for Traffic {}
// SAFETY: as above.
unsafe impl Plain for ExitRecord {}
// SAFETY: integers without padding.
unsafe impl Plain for ProgramRecord {}
// SAFETY: as above.
unsafe impl Plain for Lost {}
// SAFETY: as above.
unsafe impl Plain for crate::TaskRecord {}

const _: () = assert!(IpcTotals::SIZE == 8 + 5 * 32);
const _: () = assert!(size_of::<PairKey>() == 16 && size_of::<FlowKey>() == 48);
const _: () = assert!(size_of::<ExitRecord>() == 3 * 8 + 4 * 4 + COMM_LEN);

/// Reads a record from the front of `bytes`; `None` if there are too few.
#[must_use]
pub fn from_bytes<T: Plain>(bytes: &[u8]) -> Option<T> {
    let bytes = bytes.get(..size_of::<T>())?;
    // SAFETY: there are enough readable bytes, the read does not need alignment, and any bits make a valid `T`.
    Some(unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channels_have_their_numbers() {
        for (number, channel) in Channel::ALL.into_iter().enumerate() {
            assert_eq!(channel as usize, number);
            assert_eq!(Channel::from_number(number as u32), Some(channel));
        }
        assert_eq!(Channel::from_number(5), None);
    }

    #[test]
    fn from_bytes_needs_a_whole_record() {
        let bytes = [3u8; size_of::<PairKey>() + 1];
        assert!(from_bytes::<PairKey>(&bytes[..size_of::<PairKey>() - 1]).is_none());
        // Unaligned on purpose.
        assert_eq!(from_bytes::<PairKey>(&bytes[1..]).map(|key| key.to), Some(0x0303_0303));
    }
}
