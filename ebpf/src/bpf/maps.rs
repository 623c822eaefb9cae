//! What the hooks remember. Every map is bounded; all of it ends with the process that loaded it, but for the templates of overlays that are mounted.

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    macros::map,
    maps::{Array, HashMap, LruHashMap, RingBuf},
};
use mosix_ebpf::{FlowKey, IpcTotals, Lost, PairKey, Traffic, Volume, overlay};

/// Processes that communicate at a time. Entries go when their process ends, and are allocated when needed.
const MAX_PROCESSES: u32 = 16 << 10;
/// Pairs and flows between two readings; the least recently used make room.
const MAX_PAIRS: u32 = 8 << 10;
const MAX_FLOWS: u32 = 4 << 10;
/// Pipes, sockets and queues in use at a time.
const MAX_MEDIA: u32 = 8 << 10;
/// Threads that are just receiving a datagram.
const MAX_RECEIVING: u32 = 512;
/// About 3,600 ended processes between two readings.
const EXITS_BYTES: u32 = 256 << 10;
/// About 3,200 starts and exits between two readings.
const PROGRAMS_BYTES: u32 = 128 << 10;

#[map]
pub(super) static TOTALS: HashMap<u32, IpcTotals> = HashMap::with_max_entries(MAX_PROCESSES, BPF_F_NO_PREALLOC);

#[map]
pub(super) static PAIRS: LruHashMap<PairKey, Volume> = LruHashMap::with_max_entries(MAX_PAIRS, 0);

#[map]
pub(super) static FLOWS: LruHashMap<FlowKey, Traffic> = LruHashMap::with_max_entries(MAX_FLOWS, 0);

#[map]
pub(super) static SENDERS: LruHashMap<Medium, Sender> = LruHashMap::with_max_entries(MAX_MEDIA, 0);

/// Who sent the datagram that a thread is just receiving: thread to the sender's socket.
#[map]
pub(super) static SOURCES: LruHashMap<u64, u64> = LruHashMap::with_max_entries(MAX_RECEIVING, 0);

#[map]
pub(super) static EXITS: RingBuf = RingBuf::with_byte_size(EXITS_BYTES, 0);

#[map]
pub(super) static PROGRAMS: RingBuf = RingBuf::with_byte_size(PROGRAMS_BYTES, 0);

#[map]
pub(super) static LOST: Array<Lost> = Array::with_max_entries(1, 0);

#[map]
pub(super) static TEMPLATES: HashMap<u32, overlay::Template> =
    HashMap::with_max_entries(overlay::MAX_PROCESSES * overlay::File::ALL.len() as u32, BPF_F_NO_PREALLOC);

/// The reader's pid namespace, noted by each pass of the iterator.
#[map]
pub(super) static READER: Array<Reader> = Array::with_max_entries(1, 0);

/// A pid namespace: its depth and address.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct Reader {
    pub(super) level: u64,
    pub(super) namespace: u64,
}

/// What messages pass through, as seen from the sender: the kernel's address of a pipe or of the sender's Unix socket; or a
/// namespace with a queue's number or with ports.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct Medium {
    pub(super) object: u64,
    pub(super) detail: u64,
}

/// The last process that sent through a medium, and what was received before any sender was seen: a receiver can be faster
/// than the hook behind the sender's system call.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct Sender {
    /// 0: none yet. As wide as what can be exchanged in one go.
    pub(super) tgid: u64,
    pub(super) early_receiver: u64,
    pub(super) early: Volume,
}
