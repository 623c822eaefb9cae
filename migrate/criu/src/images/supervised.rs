//! Takes out of a guest's images what its holder has added: the supervisor's seccomp filter, and the parking of threads whose calls are held.

use std::collections::BTreeMap;
use std::path::Path;

use mosix_sys::park::{ALL_BLOCKED, Parked};

use super::cores::Cores;
use super::messages::{Core, SeccompMode, UserX86Regs};
use super::{ImageError, seccomp};

/// Removes the filters for whose programs `is_supervisors` is true, and has the `parked` threads repeat their calls.
///
/// # Errors
/// An image cannot be read or written.
pub fn release(dir: &Path, is_supervisors: impl Fn(&[u8]) -> bool, parked: &BTreeMap<i32, Parked>) -> Result<(), ImageError> {
    let removed = remove_filters(dir, is_supervisors)?;
    if removed.is_empty() && parked.is_empty() {
        return Ok(());
    }
    let mut cores = Cores::read(dir)?;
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
            unpark(core, *parked);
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

/// Makes the image of a parked thread as it was before its call.
fn unpark(core: &mut Core, parked: Parked) {
    let (Some(info), Some(thread)) = (&mut core.thread_info, &mut core.thread_core) else { return };
    // A thread that is not parked may have the ID of one that has ended.
    if !parked.is_at(info.gpregs.ip, info.gpregs.ax, info.gpregs.orig_ax) {
        return;
    }
    info.gpregs = UserX86Regs { ax: parked.call, orig_ax: u64::MAX, ip: parked.restart_address(), ..info.gpregs };
    thread.blk_sigset = Some(parked.blocked);
    // The process has the mask of its first thread.
    if let Some(task) = core.tc.as_mut().filter(|task| task.blk_sigset == ALL_BLOCKED) {
        task.blk_sigset = parked.blocked;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::cores;
    use crate::images::file::{self, Kind};
    use crate::images::messages::{Seccomp, SeccompFilter, TaskCore, ThreadCore, ThreadInfoX86};

    fn core(filter: u32, ax: u64, ip: u64) -> Core {
        let gpregs = UserX86Regs { ax, orig_ax: ax, ip, ..UserX86Regs::default() };
        let (seccomp_mode, seccomp_filter) = (Some(SeccompMode::Filter.into()), Some(filter));
        Core {
            thread_info: Some(ThreadInfoX86 { gpregs, ..ThreadInfoX86::default() }),
            tc: Some(TaskCore { blk_sigset: ALL_BLOCKED, ..TaskCore::default() }),
            thread_core: Some(ThreadCore { blk_sigset: Some(ALL_BLOCKED), seccomp_mode, seccomp_filter, ..ThreadCore::default() }),
            ..Core::default()
        }
    }

    #[test]
    fn own_filters_stay_and_parked_threads_repeat_their_calls() {
        let dir = tempfile::tempdir().unwrap();
        let filter = |program: &[u8], prev| SeccompFilter { filter: program.to_vec(), prev, flags: None };
        let seccomp_filters = vec![filter(b"holder", None), filter(b"own", None), filter(b"holder", Some(1))];
        file::write(&dir.path().join("seccomp.img"), Kind::Seccomp, &[Seccomp { seccomp_filters }]).unwrap();
        cores::write(dir.path(), 7, core(0, libc::SYS_pause as u64, 998));
        cores::write(dir.path(), 8, core(2, 0, 500));
        let parked = Parked { call: 29, blocked: 4, address: 1000 };
        release(dir.path(), |program| program == b"holder", &BTreeMap::from([(7, parked), (8, parked)])).unwrap();

        let filters = seccomp::read(dir.path()).unwrap();
        assert_eq!(filters[0].seccomp_filters, [filter(b"", None), filter(b"own", None), filter(b"", Some(1))]);
        let waiting = cores::of_thread(dir.path(), 7).unwrap();
        let (registers, task, thread) = (waiting.thread_info.unwrap().gpregs, waiting.tc.unwrap(), waiting.thread_core.unwrap());
        assert_eq!((registers.ax, registers.ip), (29, 998));
        assert_eq!((task.blk_sigset, thread.blk_sigset, thread.seccomp_mode()), (4, Some(4), SeccompMode::Disabled));
        assert_eq!(cores::of_thread(dir.path(), 8).unwrap(), core(1, 0, 500));
    }
}
