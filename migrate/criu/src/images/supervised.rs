//! Takes out of a guest's images what its holder has added: the supervisor's seccomp filter, and the parking of threads whose calls are held.

use std::collections::BTreeMap;
use std::path::Path;

use mosix_sys::park::{ALL_BLOCKED, Parked};
use prost::Message;

use super::ImageError;
use super::cores::{self, change};
use super::file::{Builder, Image, Kind};

/// Fields of `core_entry`, and `gpregs` of its `thread_info`.
const THREAD_INFO: u32 = 2;
const TASK: u32 = 3;
const THREAD: u32 = 5;
const REGISTERS: u32 = 2;
/// `seccomp_mode` of a thread.
const DISABLED: i32 = 0;
const FILTERED: i32 = 2;

#[derive(Clone, PartialEq, Message)]
struct Filter {
    #[prost(bytes = "vec", required, tag = "1")]
    program: Vec<u8>,
    /// Index of the next filter of the chain, which was installed later: CRIU lists the oldest one first.
    #[prost(uint32, optional, tag = "2")]
    next: Option<u32>,
    #[prost(uint32, optional, tag = "3")]
    flags: Option<u32>,
}

#[derive(Clone, PartialEq, Message)]
struct Filters {
    #[prost(message, repeated, tag = "1")]
    all: Vec<Filter>,
}

/// Part of `thread_core_entry`.
#[derive(Clone, Copy, PartialEq, Message)]
struct Thread {
    #[prost(uint64, optional, tag = "6")]
    blocked: Option<u64>,
    #[prost(int32, optional, tag = "11")]
    seccomp_mode: Option<i32>,
    /// Index of its oldest filter.
    #[prost(uint32, optional, tag = "12")]
    filter: Option<u32>,
}

/// Part of `task_core_entry`, which has the mask of the first thread.
#[derive(Clone, Copy, PartialEq, Message)]
struct Task {
    #[prost(uint64, optional, tag = "5")]
    blocked: Option<u64>,
}

/// Part of `user_x86_regs_entry`.
#[derive(Clone, Copy, PartialEq, Message)]
struct Registers {
    #[prost(uint64, optional, tag = "11")]
    ax: Option<u64>,
    #[prost(uint64, optional, tag = "16")]
    orig_ax: Option<u64>,
    #[prost(uint64, optional, tag = "17")]
    ip: Option<u64>,
}

/// Removes the filters for whose programs `is_supervisors` is true, and has the `parked` threads repeat their calls.
///
/// # Errors
/// An image cannot be read or written.
pub fn release(dir: &Path, is_supervisors: impl Fn(&[u8]) -> bool, parked: &BTreeMap<i32, Parked>) -> Result<(), ImageError> {
    let removed = remove_filters(dir, is_supervisors)?;
    if removed.is_empty() && parked.is_empty() {
        return Ok(());
    }
    cores::rewrite(dir, |thread, core| {
        let unfiltered = change(core, THREAD, |thread| {
            let Thread { seccomp_mode, filter, .. } = Thread::decode(thread).ok()?;
            let next = *removed.get(&filter.filter(|_| seccomp_mode == Some(FILTERED))?)?;
            Some(with(thread, &Thread { seccomp_mode: Some(next.map_or(DISABLED, |_| FILTERED)), filter: next, blocked: None }))
        });
        parked.get(&thread).and_then(|parked| unpark(unfiltered.as_deref().unwrap_or(core), *parked)).or(unfiltered)
    })
}

/// Empties these filters, each of which begins a chain. Returns their indices, with those of their successors.
fn remove_filters(dir: &Path, is_supervisors: impl Fn(&[u8]) -> bool) -> Result<BTreeMap<u32, Option<u32>>, ImageError> {
    let path = dir.join("seccomp.img");
    let filters = if path.exists() { Image::open(&path, Kind::Seccomp)?.record::<Filters>()? } else { None };
    let Some(mut filters) = filters else { return Ok(BTreeMap::new()) };
    let mut removed = BTreeMap::new();
    for (index, filter) in (0..).zip(&mut filters.all).filter(|(_, filter)| is_supervisors(&filter.program)) {
        filter.program.clear();
        removed.insert(index, filter.next);
    }
    let mut image = Builder::new(Kind::Seccomp);
    image.add(&filters);
    image.write(&path)?;
    Ok(removed)
}

/// The image of a parked thread as it was before its call. `None`: this thread is not parked, but has the ID of one that has ended.
fn unpark(core: &[u8], parked: Parked) -> Option<Vec<u8>> {
    let before = Registers { ax: Some(parked.call), orig_ax: Some(u64::MAX), ip: Some(parked.restart_address()) };
    let rewind = |registers: &[u8]| {
        let now = Registers::decode(registers).ok()?;
        parked.is_at(now.ip?, now.ax?, now.orig_ax?).then(|| with(registers, &before))
    };
    let core = change(core, THREAD_INFO, |thread| change(thread, REGISTERS, rewind))?;
    let blocked = Some(parked.blocked);
    let core = change(&core, THREAD, |thread| Some(with(thread, &Thread { blocked, ..Thread::default() })))?;
    let of_task =
        change(&core, TASK, |task| (Task::decode(task).ok()?.blocked == Some(ALL_BLOCKED)).then(|| with(task, &Task { blocked })));
    Some(of_task.unwrap_or(core))
}

/// A message with other values of some fields: of a field that comes twice the last one counts.
fn with(message: &[u8], fields: &impl Message) -> Vec<u8> {
    [message, &fields.encode_to_vec()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, PartialEq, Message)]
    struct ThreadInfo {
        #[prost(message, required, tag = "2")]
        registers: Registers,
    }

    #[derive(Clone, Copy, PartialEq, Message)]
    struct Core {
        #[prost(message, required, tag = "2")]
        info: ThreadInfo,
        #[prost(message, required, tag = "3")]
        task: Task,
        #[prost(message, required, tag = "5")]
        thread: Thread,
    }

    fn core(filter: u32, ax: u64, ip: u64) -> Core {
        let (blocked, registers) = (Some(ALL_BLOCKED), Registers { ax: Some(ax), orig_ax: Some(ax), ip: Some(ip) });
        let thread = Thread { blocked, seccomp_mode: Some(FILTERED), filter: Some(filter) };
        Core { info: ThreadInfo { registers }, task: Task { blocked }, thread }
    }

    #[test]
    fn own_filters_stay_and_parked_threads_repeat_their_calls() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let filter = |program: &[u8], next| Filter { program: program.to_vec(), next, flags: None };
        let mut image = Builder::new(Kind::Seccomp);
        image.add(&Filters { all: vec![filter(b"holder", None), filter(b"own", None), filter(b"holder", Some(1))] });
        image.write(&path("seccomp.img")).unwrap();
        let (waiting, other) = (core(0, libc::SYS_pause as u64, 998), core(2, 0, 500));
        for (name, core) in [("core-7.img", waiting), ("core-8.img", other)] {
            let mut image = Builder::new(Kind::Core);
            image.add(&core);
            image.write(&path(name)).unwrap();
        }
        let parked = Parked { call: 29, blocked: 4, address: 1000 };
        release(dir.path(), |program| program == b"holder", &BTreeMap::from([(7, parked), (8, parked)])).unwrap();

        let filters: Filters = Image::open(&path("seccomp.img"), Kind::Seccomp).unwrap().only().unwrap();
        assert_eq!(filters.all, [filter(b"", None), filter(b"own", None), filter(b"", Some(1))]);
        let read = |name| Image::open(&path(name), Kind::Core).unwrap().only::<Core>().unwrap();
        let Core { info, task, thread } = read("core-7.img");
        assert_eq!((info.registers.ax, info.registers.ip), (Some(29), Some(998)));
        assert_eq!((task.blocked, thread.blocked, thread.seccomp_mode), (Some(4), Some(4), Some(DISABLED)));
        assert_eq!(read("core-8.img"), core(1, 0, 500));
    }
}
