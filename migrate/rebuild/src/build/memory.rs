//! The address space of a stub. A mapping that lies in a [window](crate::Windows) is cut out of it; all others are mapped anew, and filled.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};

use anyhow::{Context, Result, ensure};
use mosix_criu::images::messages::{Mm, Vma};
use mosix_criu::images::pagemap::{INHERIT, PREMEM, PRESENT, PageMap, Run};
use mosix_criu::images::verify::plain_anon;
use mosix_criu::images::{PAGE_BYTES, parent};
use mosix_stub::with_user_namespace;
use mosix_sys::{procfs, sys};

use super::calls::{RESERVED, Thread, syscall};
use super::descriptors::Table;
use super::vdso::Vdso;
use crate::Prepared;
use crate::files::{Key, Opened};
use crate::images::{Process, status};

/// The addresses that programs get, from the usual `vm.mmap_min_addr` on.
const USER_SPACE: Range<u64> = 0x1_0000..(1 << 47) - PAGE_BYTES;
const CHUNK_BYTES: u64 = 1 << 20;
const MADV_GUARD_INSTALL: i32 = 102;

pub(super) struct Builder<'a> {
    pub(super) leader: &'a mut Thread,
    /// The stub's `/proc/PID/mem`.
    pub(super) memory: File,
    pub(super) prepared: &'a Prepared,
    pub(super) process: &'a Process,
    pub(super) table: &'a Table,
    pub(super) files: &'a Opened,
}

impl Builder<'_> {
    pub(super) fn build(mut self) -> Result<()> {
        let process = self.process;
        let pages = Pages::open(self.prepared, process)?;
        let vdso = Vdso::compare(process, |vma| pages.read(vma.start..vma.end))?;
        let (rings, others): (Vec<&Vma>, Vec<&Vma>) = process.mappings().partition(|vma| vma.status & status::URING != 0);
        let (kept, new): (Vec<&Vma>, Vec<&Vma>) = others.into_iter().partition(|vma| self.is_in_window(vma));
        let rescued = new.iter().flat_map(|vma| in_windows(&process.pages, vma)).map(|range| {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            self.memory.read_exact_at(&mut bytes, range.start).map(|()| (range.start, bytes))
        });
        let rescued: Vec<(u64, Vec<u8>)> = rescued.collect::<Result<_, _>>().context("cannot read a window")?;
        // /proc/PID/cmdline and environ must stay readable throughout: a script that polls with `pgrep -f` would take the job for finished.
        let stack = new
            .iter()
            .copied()
            .find(|vma| vma.status & status::ANON_PRIVATE != 0 && (vma.start..vma.end).contains(&process.mm.mm_env_start));
        let staying = kept.iter().map(|vma| vma.start..vma.end).chain([RESERVED]).chain(vdso.in_place());
        let (mut staying, shown): (Vec<_>, _) = (staying.collect(), shown_pages(process.pid)?);
        self.unmap_except(&[&staying[..], &shown].concat())?;
        vdso.map(self.leader)?;
        staying.extend(vdso.final_place());
        if let Some(stack) = stack {
            staying.push(stack.start..stack.end);
            self.replace_stack(stack, &pages, &[&staying[..], &shown].concat())?;
        }
        self.set_program()?;
        self.unmap_except(&staying)?;
        kept.iter().try_for_each(|vma| self.trim(vma))?;
        new.iter().filter(|vma| stack.is_none_or(|stack| stack.start != vma.start)).try_for_each(|vma| self.map(vma, vma.start))?;
        vdso.proxy.iter().try_for_each(|vma| self.map(vma, vma.start))?;
        kept.iter().chain(&new).try_for_each(|vma| self.advise(vma))?;
        self.leader.flush()?;
        rescued.iter().chain(&vdso.contents).try_for_each(|(start, bytes)| self.write(*start, bytes))?;
        kept.iter().chain(&new).try_for_each(|vma| pages.for_each(vma.start..vma.end, |start, bytes| self.write(start, bytes)))?;
        self.map_rings(&rings)?;
        for guard in process.mm.vmas.iter().filter(|vma| vma.status & status::GUARD != 0) {
            self.leader.queue(syscall!(SYS_madvise, guard.start, guard.end - guard.start, MADV_GUARD_INSTALL))?;
        }
        Ok(())
    }

    fn unmap_except(&mut self, staying: &[Range<u64>]) -> Result<()> {
        let mut gaps = gaps(USER_SPACE, staying.iter().cloned()).into_iter();
        gaps.try_for_each(|gap| self.leader.queue(syscall!(SYS_munmap, gap.start, gap.end - gap.start)))
    }

    /// Fills in arguments and environment outside the `used` addresses, and then moves the mapping into place, which is atomic.
    fn replace_stack(&mut self, stack: &Vma, pages: &Pages<'_>, used: &[Range<u64>]) -> Result<()> {
        let (mm, bytes) = (&self.process.mm, stack.end - stack.start);
        // An anonymous mapping keeps its first address as its page offset. Growing down lowers that offset, which cannot fall below zero.
        let free = gaps(USER_SPACE, used.iter().cloned()).into_iter().rfind(|gap| gap.end - gap.start >= bytes);
        let spare = free.context("its address space is full")?.end - bytes;
        self.map(stack, spare)?;
        self.leader.flush()?;
        let texts = mm.mm_arg_start.min(mm.mm_env_start).max(stack.start)..stack.end;
        pages.for_each(texts, |start, text| self.write(spare + (start - stack.start), text))?;
        self.leader.queue(syscall!(SYS_mremap, spare, bytes, bytes, libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED, stack.start))
    }

    fn is_in_window(&self, vma: &Vma) -> bool {
        let mut windows = self.prepared.regions.iter().filter(|region| region.pid == self.process.pid);
        plain_anon(vma)
            && in_windows(&self.process.pages, vma).next().is_some()
            && windows.any(|window| window.start <= vma.start && vma.end <= window.start + window.length_bytes)
    }

    /// Drops the pages that the guest has freed since they were copied.
    fn trim(&mut self, vma: &Vma) -> Result<()> {
        for gap in gaps(vma.start..vma.end, in_windows(&self.process.pages, vma)) {
            self.leader.queue(syscall!(SYS_madvise, gap.start, gap.end - gap.start, libc::MADV_DONTNEED))?;
        }
        self.leader.queue(syscall!(SYS_madvise, vma.start, vma.end - vma.start, libc::MADV_DOFORK))?;
        self.leader.queue(syscall!(SYS_mprotect, vma.start, vma.end - vma.start, vma.prot))
    }

    fn map(&mut self, vma: &Vma, address: u64) -> Result<()> {
        let flags = vma.flags.cast_signed() | libc::MAP_FIXED_NOREPLACE;
        let (flags, fd, offset) = match Key::of(vma, &self.prepared.tree) {
            Some(key) => (flags & !libc::MAP_ANONYMOUS, self.table.fd(key)?, vma.pgoff),
            None => (flags, -1, 0),
        };
        self.leader.queue(syscall!(SYS_mmap, address, vma.end - vma.start, vma.prot, flags, fd, offset))
    }

    fn advise(&mut self, vma: &Vma) -> Result<()> {
        let mut all = (0..u64::BITS).filter(|advice| vma.madv.unwrap_or(0) >> advice & 1 == 1);
        all.try_for_each(|advice| self.leader.queue(syscall!(SYS_madvise, vma.start, vma.end - vma.start, advice)))
    }

    /// Only `/proc/PID/mem` writes to protected pages, but it is slower.
    fn write(&self, start: u64, bytes: &[u8]) -> Result<()> {
        let written = sys::write_memory(self.process.pid, start, bytes).or_else(|_| self.memory.write_all_at(bytes, start));
        written.with_context(|| format!("cannot write its memory at {start:#x}"))
    }

    /// The kernel chooses the address of an io_uring, so all others are occupied meanwhile.
    fn map_rings(&mut self, rings: &[&Vma]) -> Result<()> {
        if rings.is_empty() {
            return Ok(());
        }
        let free = gaps(USER_SPACE, procfs::maps(&procfs::text(self.process.pid, "maps")?).filter_map(|entry| entry.addresses()));
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE | libc::MAP_FIXED_NOREPLACE;
        free.iter().try_for_each(|gap| self.leader.queue(syscall!(SYS_mmap, gap.start, gap.end - gap.start, 0, flags, u64::MAX, 0)))?;
        for ring in rings {
            let fd = self.table.fd(Key::of(ring, &self.prepared.tree).context("it has closed a mapped io_uring")?)?;
            self.leader.queue(syscall!(SYS_munmap, ring.start, ring.end - ring.start))?;
            let address = self.leader.call(syscall!(SYS_mmap, 0, ring.end - ring.start, ring.prot, libc::MAP_SHARED, fd, ring.pgoff))?;
            ensure!(address == ring.start, "its io_uring cannot be mapped at the same address");
        }
        let mut unused = free.into_iter().flat_map(|gap| gaps(gap, rings.iter().map(|ring| ring.start..ring.end)));
        unused.try_for_each(|gap| self.leader.queue(syscall!(SYS_munmap, gap.start, gap.end - gap.start)))
    }

    /// Sets the bounds of heap, arguments and environment, and `/proc/PID/exe`. The latter needs a capability in the caller's user namespace;
    /// execve(2) would need none, but would discard the windows.
    fn set_program(&mut self) -> Result<()> {
        let (key, id) = (Key::program(self.process), |found: std::fs::Metadata| (found.dev(), found.ino()));
        let is_same = id(self.files.get(key)?.metadata()?) == id(std::fs::metadata(format!("/proc/{}/exe", self.process.pid))?);
        let (mm, fd) = (&self.process.mm, if is_same { -1 } else { self.table.fd(key)? });
        let vector = self.leader.words(&mm.mm_saved_auxv);
        let map = [&bounds(mm)[..], &[vector, size_of_val(&mm.mm_saved_auxv[..]) as u64 | (fd as u64) << 32]].concat();
        let call = syscall!(SYS_prctl, libc::PR_SET_MM, libc::PR_SET_MM_MAP, self.leader.words(&map), size_of_val(&map[..]));
        if is_same {
            return self.leader.queue(call);
        }
        let arguments = call.2.clone();
        if self.leader.try_call(call)?.is_ok() {
            return Ok(());
        }
        let mut by_child = || anyhow::Ok(with_user_namespace(&mut self.leader.tracee, |child| child.call(libc::SYS_prctl, &arguments))???);
        by_child().map(drop).context("it has started another program since it left, which needs unprivileged user namespaces at home")
    }
}

/// The pages from which `/proc` reads a stub's arguments and environment.
fn shown_pages(pid: i32) -> Result<Vec<Range<u64>>> {
    let stat = procfs::Stat::of_thread(pid, pid)?;
    let texts = [stat.arguments(), stat.environment()].into_iter().flatten();
    Ok(texts.map(|text| text.start / PAGE_BYTES * PAGE_BYTES..text.end.next_multiple_of(PAGE_BYTES)).collect())
}

/// The first fields of `struct prctl_mm_map`.
fn bounds(mm: &Mm) -> Vec<u64> {
    let segments = [mm.mm_start_code, mm.mm_end_code, mm.mm_start_data, mm.mm_end_data, mm.mm_start_brk, mm.mm_brk, mm.mm_start_stack];
    [&segments[..], &[mm.mm_arg_start, mm.mm_arg_end, mm.mm_env_start, mm.mm_env_end]].concat()
}

/// The runs that overlap `range`, each with its index and the overlap.
fn runs_in(map: &PageMap, range: Range<u64>) -> impl Iterator<Item = (usize, &Run, Range<u64>)> {
    let Range { start, end } = range;
    let runs = map.runs.iter().enumerate().skip(map.runs.partition_point(|run| run.end() <= start));
    runs.take_while(move |(_, run)| run.start < end).map(move |(index, run)| (index, run, run.start.max(start)..run.end().min(end)))
}

fn in_windows(map: &PageMap, vma: &Vma) -> impl Iterator<Item = Range<u64>> {
    runs_in(map, vma.start..vma.end).filter(|(_, run, _)| run.flags & PREMEM != 0).map(|(.., range)| range)
}

/// The parts of `whole` that none of `used` covers.
fn gaps(whole: Range<u64>, used: impl Iterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut used: Vec<Range<u64>> = used.chain(std::iter::once(whole.end..whole.end)).collect();
    used.sort_by_key(|range| range.start);
    let mut start = whole.start;
    let before = |range: Range<u64>| {
        let gap = start..range.start.min(whole.end);
        start = start.max(range.end);
        gap
    };
    used.into_iter().map(before).filter(|gap| !gap.is_empty()).collect()
}

/// The pages of a process that are in no window.
struct Pages<'a> {
    map: &'a PageMap,
    /// Those that CRIU has dumped, and the offset of each run in that file.
    image: (File, Vec<u64>),
    /// Those that were copied beforehand, each at its address.
    store: Option<File>,
    /// The memory of its parent, which is built first.
    parent: Option<File>,
}

impl<'a> Pages<'a> {
    fn open(prepared: &Prepared, process: &'a Process) -> Result<Self> {
        let (map, stores) = (&process.pages, prepared.dir.join("parent"));
        let sizes = map.runs.iter().map(|run| if run.flags & PRESENT != 0 { run.pages * PAGE_BYTES } else { 0 });
        let offsets = sizes.scan(0, |end, bytes| Some(std::mem::replace(end, *end + bytes))).collect();
        let store = PageMap::read(&stores.join(parent::Owner::Process(process.pid).pagemap())).ok();
        let parent = prepared.tree.process(process.item.ppid.cast_signed());
        Ok(Self {
            map,
            image: (File::open(prepared.dir.join(parent::pages(map.pages_id)))?, offsets),
            store: store.map(|store| File::open(stores.join(parent::pages(store.pages_id)))).transpose()?,
            parent: parent.map(|parent| File::open(format!("/proc/{}/mem", parent.pid))).transpose()?,
        })
    }

    fn for_each(&self, range: Range<u64>, mut take: impl FnMut(u64, &[u8]) -> Result<()>) -> Result<()> {
        let mut bytes = Vec::new();
        for (index, run, part) in runs_in(self.map, range).filter(|(_, run, _)| run.flags & PREMEM == 0) {
            let (file, offset) = match run.flags {
                flags if flags & INHERIT != 0 => (self.parent.as_ref(), run.start),
                flags if flags & PRESENT != 0 => (Some(&self.image.0), self.image.1[index]),
                _ => (self.store.as_ref(), run.start),
            };
            let file = file.with_context(|| format!("the page at {:#x} has not arrived", part.start))?;
            for start in part.clone().step_by(CHUNK_BYTES as usize) {
                bytes.resize((part.end - start).min(CHUNK_BYTES) as usize, 0);
                file.read_exact_at(&mut bytes, offset + (start - run.start))
                    .with_context(|| format!("cannot read the page at {start:#x}"))?;
                take(start, &bytes)?;
            }
        }
        Ok(())
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<u8>> {
        let (first, mut all) = (range.start, vec![0; (range.end - range.start) as usize]);
        self.for_each(range, |start, bytes| {
            all[(start - first) as usize..][..bytes.len()].copy_from_slice(bytes);
            Ok(())
        })?;
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_ignore_order_overlaps_and_ranges_outside() {
        assert_eq!(gaps(10..90, [50..60, 0..20, 55..58, 100..110, 30..40].into_iter()), [20..30, 40..50, 60..90]);
        assert_eq!(gaps(10..90, [10..50, 50..95].into_iter()), []);
    }
}
