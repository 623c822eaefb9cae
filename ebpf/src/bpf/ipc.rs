//! Counting: totals of the process at hand, pairs, flows.
//!
//! A message is attributed when it is received: the sender has left its number at the medium ([`SENDERS`]). A receiver may be faster than
//! the sender's hook, on another CPU; then it leaves its message there, and the sender takes it. With several senders at one medium the last one counts.

use super::{
    kernel::{Object, load, off},
    maps::{FLOWS, LOST, Medium, PAIRS, READER, SENDERS, Sender, TOTALS},
    pids::Viewer,
};
use aya_ebpf::{
    bindings::{BPF_ANY, BPF_NOEXIST},
    helpers::generated::bpf_get_current_task_btf,
};
use core::intrinsics::{AtomicOrdering, atomic_xadd, atomic_xchg};
use mosix_ebpf::{Channel, FlowKey, IpcTotals, PairKey, Traffic, Volume};

/// `PF_KTHREAD`.
const PF_KTHREAD: u32 = 0x0020_0000;

/// What new entries begin with. Read-only data: the stack has no room for it.
static NO_TOTALS: IpcTotals = {
    // SAFETY: integers, for which zero is a valid value.
    unsafe { core::mem::zeroed() }
};
static NO_TRAFFIC: Traffic = {
    // SAFETY: as above.
    unsafe { core::mem::zeroed() }
};

/// Adds to a counter that other CPUs change as well.
#[inline(always)]
pub(super) fn add(counter: *mut u64, amount: u64) {
    // SAFETY: all callers pass a pointer into a map value, which the verifier checks. The result is not used: a plain
    // atomic add, which every kernel has.
    let _before = unsafe { atomic_xadd::<u64, u64, { AtomicOrdering::Relaxed }>(counter, amount) };
}

/// Puts a value into a counter that other CPUs change as well, and returns what was there. Orders what is before and after it.
#[inline(always)]
fn swap(counter: *mut u64, value: u64) -> u64 {
    // SAFETY: all callers pass a pointer into a map value, which the verifier checks.
    unsafe { atomic_xchg::<u64, { AtomicOrdering::SeqCst }>(counter, value) }
}

/// The process that runs, if it is one that the reader can see.
#[derive(Clone, Copy)]
pub(super) struct Process {
    pub(super) task: Object,
    pub(super) tgid: u32,
    start_boottime_ns: u64,
}

impl Process {
    #[inline(always)]
    pub(super) fn current() -> Option<Self> {
        // SAFETY: no preconditions; the helper returns the running task.
        let task = unsafe { bpf_get_current_task_btf() } as Object;
        let flags: u32 = load(task, off!(task_flags));
        if flags & PF_KTHREAD != 0 || !is_visible(task) {
            return None;
        }
        let leader: Object = load(task, off!(task_group_leader));
        Some(Self { task, tgid: load(task, off!(task_tgid)), start_boottime_ns: load(leader, off!(task_start_boottime)) })
    }

    /// Its totals, made if there are none yet.
    ///
    /// A function of its own, like others here: each has its own piece of stack.
    #[inline(never)]
    pub(super) fn totals(&self) -> Option<*mut IpcTotals> {
        let flag = match TOTALS.get_ptr_mut(self.tgid) {
            // SAFETY: the map holds valid entries; an entry that is removed meanwhile is not given back before this program ends.
            Some(totals) if unsafe { (*totals).start_boottime_ns } == self.start_boottime_ns => return Some(totals),
            // A process that had this number before, and whose end was not seen.
            Some(_) => BPF_ANY,
            None => BPF_NOEXIST,
        };
        let _full_or_there_by_now = TOTALS.insert(self.tgid, &NO_TOTALS, u64::from(flag));
        let totals = TOTALS.get_ptr_mut(self.tgid);
        if let Some(totals) = totals {
            // SAFETY: a valid entry of the map.
            unsafe { (*totals).start_boottime_ns = self.start_boottime_ns };
        } else if let Some(lost) = LOST.get_ptr_mut(0) {
            // SAFETY: a valid entry of the array.
            add(unsafe { &raw mut (*lost).totals }, 1);
            #[cfg(feature = "log")]
            aya_log_ebpf::warn!(&(), "what process {} sends is not counted: too many communicate", self.tgid);
        }
        totals
    }
}

/// Whether the reader's pid namespace has a number for the task.
#[inline(always)]
pub(super) fn is_visible(task: Object) -> bool {
    viewer().is_some_and(|viewer| viewer.level == 0 || viewer.number(load(task, off!(task_thread_pid))) != 0)
}

/// The reader's pid namespace; none before the first pass.
#[inline(always)]
pub(super) fn viewer() -> Option<Viewer> {
    let reader = READER.get(0)?;
    // The namespace is only unknown before the first pass.
    if reader.namespace == 0 { None } else { Some(Viewer::new(reader.level as u32, reader.namespace)) }
}

/// Counts something sent, for the sender.
#[inline(always)]
pub(super) fn count_sent(totals: *mut IpcTotals, channel: Channel, bytes: u64) {
    // SAFETY: `totals` is a map value, and the channel is one of those there are.
    let volume = unsafe { &raw mut (*totals).channels[channel as usize].sent };
    count(volume, bytes);
}

/// Counts something received, for the receiver.
#[inline(always)]
pub(super) fn count_received(totals: *mut IpcTotals, channel: Channel, bytes: u64) {
    // SAFETY: as above.
    let volume = unsafe { &raw mut (*totals).channels[channel as usize].received };
    count(volume, bytes);
}

#[inline(always)]
fn count(volume: *mut Volume, bytes: u64) {
    // SAFETY: a pointer into a map value.
    let (total, messages) = unsafe { (&raw mut (*volume).bytes, &raw mut (*volume).messages) };
    add(total, bytes);
    add(messages, 1);
}

/// Counts what was read from the pipe at this address.
#[inline(always)]
pub(super) fn from_pipe(pipe: u64, process: &Process, totals: *mut IpcTotals, bytes: u64) {
    count_received(totals, Channel::Pipe, bytes);
    received(&Medium { object: pipe, detail: Channel::Pipe as u64 }, process, Channel::Pipe, bytes);
}

/// Counts what was written to the pipe at this address.
#[inline(always)]
pub(super) fn to_pipe(pipe: u64, process: &Process, totals: *mut IpcTotals, bytes: u64) {
    count_sent(totals, Channel::Pipe, bytes);
    sent(&Medium { object: pipe, detail: Channel::Pipe as u64 }, process, Channel::Pipe);
}

/// Notes that the process has sent through the medium.
#[inline(never)]
pub(super) fn sent(medium: &Medium, process: &Process, channel: Channel) {
    let fresh = Sender { tgid: u64::from(process.tgid), early_receiver: 0, early: Volume { bytes: 0, messages: 0 } };
    let Some(sender) = known_or_new(medium, fresh) else { return };
    // SAFETY: a valid entry of the map. Two senders at once may both be noted: one of them stays.
    let sender = unsafe { &mut *sender };
    let own = u64::from(process.tgid);
    if sender.tgid != own {
        // A receiver on another CPU sees this, or has left its message before what is read next.
        swap(&raw mut sender.tgid, own);
    }
    // SAFETY: a valid entry of the map, to which others write.
    if unsafe { (&raw const sender.early_receiver).read_volatile() } != own {
        count_early(sender, own, channel);
    }
}

/// Counts what was received before its sender was known. The sender and the receiver may both be at it: each message is taken by one of them.
#[inline(always)]
fn count_early(sender: &mut Sender, from: u64, channel: Channel) {
    let receiver = sender.early_receiver;
    // SAFETY: a valid entry of the map, to which others write. Mostly there is nothing, and an exchange is dear.
    if unsafe { (&raw const sender.early.messages).read_volatile() } == 0 {
        return;
    }
    let messages = swap(&raw mut sender.early.messages, 0);
    if messages != 0 {
        let bytes = swap(&raw mut sender.early.bytes, 0);
        count_pair(from as u32, receiver as u32, channel, Volume { bytes, messages });
    }
}

/// The entry of a medium; none if there was none, and `fresh` has become it. The other side may be making it at the same time, on another CPU: who comes
/// second finds the entry of the first.
#[inline(always)]
fn known_or_new(medium: &Medium, fresh: Sender) -> Option<*mut Sender> {
    if let Some(known) = SENDERS.get_ptr_mut(medium) {
        return Some(known);
    }
    match SENDERS.insert(medium, fresh, u64::from(BPF_NOEXIST)) {
        Ok(()) => None,
        Err(_) => SENDERS.get_ptr_mut(medium),
    }
}

/// Messages that are kept for a sender who may not exist.
const MOST_EARLY: u64 = 8;

/// Counts a message from the medium for the pair.
#[inline(never)]
pub(super) fn received(medium: &Medium, process: &Process, channel: Channel, bytes: u64) {
    let volume = Volume { bytes, messages: 1 };
    let own = u64::from(process.tgid);
    let Some(sender) = known_or_new(medium, Sender { tgid: 0, early_receiver: own, early: volume }) else { return };
    // SAFETY: a valid entry of the map.
    let sender = unsafe { &mut *sender };
    let tgid = sender.tgid;
    if tgid == 0 {
        add(&raw mut sender.early.bytes, bytes);
        add(&raw mut sender.early.messages, 1);
    } else if tgid == own {
        // It has sent this way, too (a queue in both directions), and who sent this is about to say so, or did before it did. Or it talks to itself:
        // so only a few are kept.
        if sender.early_receiver != own {
            sender.early_receiver = own;
            swap(&raw mut sender.early.bytes, bytes);
            swap(&raw mut sender.early.messages, 1);
        } else if sender.early.messages < MOST_EARLY {
            add(&raw mut sender.early.bytes, bytes);
            add(&raw mut sender.early.messages, 1);
        }
    } else {
        count_pair(tgid as u32, process.tgid, channel, volume);
        return;
    }
    // It may have said so just now, on another CPU, and have found nothing.
    // SAFETY: as above; others write to it.
    let now = unsafe { (&raw const sender.tgid).read_volatile() };
    if now != tgid {
        count_early(sender, now, channel);
    }
}

#[inline(always)]
fn count_pair(from: u32, to: u32, channel: Channel, volume: Volume) {
    if from == to {
        return;
    }
    let key = PairKey { from, to, channel: channel as u32, zero: 0 };
    let entry = match PAIRS.get_ptr_mut(key) {
        Some(entry) => entry,
        None => {
            if PAIRS.insert(key, volume, u64::from(BPF_NOEXIST)).is_ok() {
                return;
            }
            let Some(entry) = PAIRS.get_ptr_mut(key) else { return };
            entry
        }
    };
    // SAFETY: a valid entry of the map.
    let (bytes, messages) = unsafe { (&raw mut (*entry).bytes, &raw mut (*entry).messages) };
    add(bytes, volume.bytes);
    add(messages, volume.messages);
}

/// Counts a message over the network.
#[inline(never)]
pub(super) fn count_flow(key: &FlowKey, is_sent: bool, bytes: u64) {
    let entry = match FLOWS.get_ptr_mut(key) {
        Some(entry) => entry,
        None => {
            let _there_by_now = FLOWS.insert(key, &NO_TRAFFIC, u64::from(BPF_NOEXIST));
            let Some(entry) = FLOWS.get_ptr_mut(key) else { return };
            entry
        }
    };
    // SAFETY: a valid entry of the map.
    count(unsafe { if is_sent { &raw mut (*entry).sent } else { &raw mut (*entry).received } }, bytes);
}
