//! Gives the images of a guest the seccomp filter of its supervisor, and takes out again what its holder has added: that filter, and the parking
//! of its threads.

use std::collections::BTreeMap;
use std::path::Path;

use super::cores::Cores;
use super::messages::{Core, Seccomp, SeccompFilter, SeccompMode, UserX86Regs};
use super::{ImageError, Records, seccomp};

const SYSCALL_BYTES: u64 = 2;
const FOR_ALL_THREADS: u32 = libc::SECCOMP_FILTER_FLAG_TSYNC as u32;

/// What a parked thread was doing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Parked {
    /// The instruction pointer.
    pub ip: u64,
    /// `rax`, `orig_rax`, `rcx` and `r11`.
    pub registers: [u64; 4],
    /// Its signal mask.
    pub blocked: u64,
    /// The call before `ip` is to be made again.
    pub repeats: bool,
}

/// Gives all threads `program` as their oldest filter. Returns false, and changes nothing, if a thread's own filters forbid pause(2).
///
/// # Errors
/// An image cannot be read or written.
pub fn add_filter(dir: &Path, program: &[u8]) -> Result<bool, ImageError> {
    let (mut image, mut cores) = (seccomp::read(dir)?, Cores::read(dir)?);
    let mut filters: Vec<SeccompFilter> = image.iter().flat_map(|record| record.seccomp_filters.clone()).collect();
    let mut threads: BTreeMap<i32, _> = cores.edit().filter_map(|(id, core)| Some((id, core.thread_core.as_mut()?))).collect();
    let has_parking = |filter: &SeccompFilter| filter.filter.is_empty() || mosix_sys::seccomp::allows_pause(&filter.filter);
    if !filters.iter().all(has_parking) || threads.values().any(|thread| thread.seccomp_mode() == SeccompMode::Strict) {
        return Ok(false);
    }
    for process in Records::tree(dir)?.iter() {
        let (leader, ids) = (process.pid.cast_signed(), process.threads.iter().map(|id| id.cast_signed()));
        let oldest = |id: i32| threads.get(&id).filter(|it| it.seccomp_mode() == SeccompMode::Filter).map(|it| it.seccomp_filter());
        // CRIU lists the filters that all threads have only for the leader.
        let is_common = |index: u32| filters.get(index as usize).is_some_and(|filter| filter.flags() & FOR_ALL_THREADS != 0);
        let are_alike = ids.clone().all(|id| oldest(id).is_none_or(|index| id == leader && is_common(index)));
        let chains: Vec<_> = ids.filter(|id| *id == leader || !are_alike).map(|id| (id, oldest(id))).collect();
        let flags = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW as u32 | if are_alike { FOR_ALL_THREADS } else { 0 };
        for (id, prev) in chains {
            // A zombie has none.
            let Some(thread) = threads.get_mut(&id) else { continue };
            thread.set_seccomp_mode(SeccompMode::Filter);
            thread.seccomp_filter = Some(filters.len() as u32);
            filters.push(SeccompFilter { filter: program.to_vec(), prev, flags: Some(flags) });
        }
    }
    *image.edit() = vec![Seccomp { seccomp_filters: filters }];
    image.save().and_then(|()| cores.save()).map(|()| true)
}

/// Removes the filters for whose programs `is_supervisors` is true, and gives the `parked` threads their own state.
///
/// # Errors
/// An image cannot be read or written.
pub fn release(dir: &Path, is_supervisors: impl Fn(&[u8]) -> bool, parked: &BTreeMap<i32, Parked>) -> Result<(), ImageError> {
    let (removed, mut cores) = (remove_filters(dir, is_supervisors)?, Cores::read(dir)?);
    for (id, core) in cores.edit() {
        if let Some(thread) = core.thread_core.as_mut().filter(|thread| thread.seccomp_mode() == SeccompMode::Filter) {
            // This is the index of its oldest filter.
            match thread.seccomp_filter.and_then(|index| removed.get(&index)) {
                Some(Some(next)) => thread.seccomp_filter = Some(*next),
                Some(None) => thread.set_seccomp_mode(SeccompMode::Disabled),
                None => {}
            }
        }
        if let Some(parked) = parked.get(&id) {
            unpark(core, parked);
        }
    }
    cores.save()
}

/// Empties these filters, each of which begins a chain. Returns their indices, with those of their successors.
fn remove_filters(dir: &Path, is_supervisors: impl Fn(&[u8]) -> bool) -> Result<BTreeMap<u32, Option<u32>>, ImageError> {
    let (mut image, mut removed) = (seccomp::read(dir)?, BTreeMap::new());
    let filters = image.edit().iter_mut().flat_map(|record| &mut record.seccomp_filters);
    for (index, filter) in (0..).zip(filters).filter(|(_, filter)| is_supervisors(&filter.filter)) {
        filter.filter.clear();
        // Despite its name, `prev` is the filter that was installed later: CRIU lists the oldest one first.
        removed.insert(index, filter.prev);
    }
    image.save()?;
    Ok(removed)
}

/// A call that is to be made again is rewound, as CRIU does it.
fn unpark(core: &mut Core, parked: &Parked) {
    let (Some(info), Some(thread)) = (&mut core.thread_info, &mut core.thread_core) else { return };
    let &Parked { ip, registers: [ax, orig_ax, cx, r11], blocked, repeats } = parked;
    info.gpregs = UserX86Regs { ip, ax, orig_ax, cx, r11, ..info.gpregs };
    if repeats {
        info.gpregs = UserX86Regs { ax: orig_ax, ip: ip - SYSCALL_BYTES, ..info.gpregs };
    }
    thread.blk_sigset = Some(blocked);
    // The process has the mask of its first thread.
    core.tc.iter_mut().for_each(|task| task.blk_sigset = blocked);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::cores;
    use crate::images::file::{self, Kind};
    use crate::images::messages::{Pstree, TaskCore, ThreadCore, ThreadInfoX86};

    const ALLOW: &[u8] = &[6, 0, 0, 0, 0, 0, 0xff, 0x7f];
    const KILL: &[u8] = &[6, 0, 0, 0, 0, 0, 0, 0];

    /// One process, whose threads 7 and 8 have these own filters.
    fn images(own: [Option<&[u8]>; 2], flags: u32) -> tempfile::TempDir {
        let (dir, mut seccomp_filters) = (tempfile::tempdir().unwrap(), Vec::new());
        for (id, program) in (7..).zip(own) {
            let seccomp_filter = program.map(|_| seccomp_filters.len() as u32);
            seccomp_filters.extend(program.map(|it| SeccompFilter { filter: it.to_vec(), prev: None, flags: Some(flags) }));
            let thread = ThreadCore { seccomp_mode: program.map(|_| SeccompMode::Filter.into()), seccomp_filter, ..ThreadCore::default() };
            let (thread_info, tc) = (Some(ThreadInfoX86::default()), (id == 7).then(TaskCore::default));
            cores::write(dir.path(), id, Core { thread_info, tc, thread_core: Some(thread), ..Core::default() });
        }
        file::write(&dir.path().join("seccomp.img"), Kind::Seccomp, &[Seccomp { seccomp_filters }]).unwrap();
        file::write(&dir.path().join("pstree.img"), Kind::Pstree, &[Pstree { pid: 7, threads: vec![7, 8], ..Pstree::default() }]).unwrap();
        dir
    }

    /// For each thread the lengths of its filters, the oldest first, each with whether all threads get it.
    fn chains(dir: &Path) -> [Vec<(usize, bool)>; 2] {
        let filters = seccomp::read(dir).unwrap()[0].seccomp_filters.clone();
        [7, 8].map(|id| {
            let thread = cores::of_thread(dir, id).unwrap().thread_core.unwrap();
            let oldest = thread.seccomp_filter.filter(|_| thread.seccomp_mode() == SeccompMode::Filter);
            let chain = std::iter::successors(oldest, |index| filters[*index as usize].prev).map(|index| &filters[index as usize]);
            chain.map(|filter| (filter.filter.len(), filter.flags() & FOR_ALL_THREADS != 0)).collect()
        })
    }

    #[test]
    fn each_thread_gets_the_filter_once_and_keeps_its_own() {
        let cases = [
            ([None, None], 0, [vec![(6, true)], vec![]]),
            ([Some(ALLOW), None], FOR_ALL_THREADS, [vec![(6, true), (8, true)], vec![]]),
            ([Some(ALLOW), None], 0, [vec![(6, false), (8, false)], vec![(6, false)]]),
            ([None, Some(ALLOW)], 0, [vec![(6, false)], vec![(6, false), (8, false)]]),
        ];
        for (own, flags, expected) in cases {
            let dir = images(own, flags);
            let before = chains(dir.path());
            assert!(add_filter(dir.path(), b"holder").unwrap());
            assert_eq!(chains(dir.path()), expected);
            release(dir.path(), |program| program == b"holder", &BTreeMap::new()).unwrap();
            assert_eq!(chains(dir.path()), before);
        }
        assert!(!add_filter(images([None, Some(KILL)], 0).path(), b"holder").unwrap());
    }

    #[test]
    fn parked_threads_get_their_state() {
        let dir = images([None, None], 0);
        let running = Parked { ip: 1000, registers: [5, u64::MAX, 0, 0], blocked: 4, ..Parked::default() };
        let polling = Parked { registers: [-514_i64 as u64, libc::SYS_poll as u64, 0, 0], repeats: true, ..running };
        release(dir.path(), |_| false, &BTreeMap::from([(7, running), (8, polling)])).unwrap();
        let [first, second] = [7, 8].map(|id| cores::of_thread(dir.path(), id).unwrap());
        let registers = |core: &Core| core.thread_info.as_ref().map(|info| (info.gpregs.ip, info.gpregs.ax));
        assert_eq!([&first, &second].map(registers), [Some((1000, 5)), Some((998, libc::SYS_poll as u64))]);
        assert_eq!((first.tc.unwrap().blk_sigset, second.thread_core.unwrap().blk_sigset), (4, Some(4)));
    }
}
