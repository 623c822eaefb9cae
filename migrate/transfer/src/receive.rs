//! Receiving end of a transfer: stores pages in the waiting CRIU or in the stores ([`super::page_target`]) and files in the image folder,
//! and checks that nothing is missing.
//!
//! Runs on a separate thread.

use std::collections::HashMap;
use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use mosix_criu::images::file::{self, Image, Kind};
use mosix_criu::images::messages::Mm;
use mosix_criu::images::pagemap::{INHERIT, LAZY, PARENT, PREMEM, PageMap, Place as PagePlace, Run};
use mosix_criu::images::parent::{self, Owner};
use mosix_criu::images::{Records, processes_in, reserve, verify};
use mosix_criu::lazy;
use mosix_pages::window::Dest;
use mosix_pages::{Arrived, Limits, Sink};
use mosix_protocol::agent::Carried;
use mosix_protocol::local::MoveError;
use mosix_protocol::peer::Trusted;
use mosix_wire::blocking::BlockingStream;

use super::page_target::PageTarget;
use super::postcopy::deferred;
use super::{Form, files};

/// Receives a complete body. `page_target` is `None` if images with memory were agreed on.
///
/// # Errors
/// The copy cannot be completed, with the reason; the original can continue.
pub fn receive(mut stream: BlockingStream, dir: &Path, page_target: Option<PageTarget>, limit_bytes: u64) -> Result<Carried> {
    let form: Form = mosix_protocol::agent::receive(&mut stream).context("the transfer of the process was interrupted")?;
    let Some(page_target) = page_target.filter(|_| form.pages) else {
        ensure!(!form.pages, "received pages that were not negotiated");
        return Ok(files::receive(&mut stream, dir, limit_bytes)?.0);
    };
    let sink = Sink::new(Box::new(page_target.clone()), Limits { memory_bytes: limit_bytes, ..Limits::default() });
    sink.run_duplex(&mut stream)?;
    let (carried, trusted) = files::receive(&mut stream, dir, limit_bytes)?;
    complete_images(dir, &sink.finish()?, &page_target, &trusted)?;
    Ok(carried)
}

/// Adapts complete images to this node's CPU and to the present time. `clocks` are the offsets that the copy will have.
///
/// # Errors
/// The copy could not run here.
pub fn adapt(dir: &Path, clocks: mosix_protocol::agent::ClockOffsets) -> Result<()> {
    use mosix_criu::images::cores::Cores;
    use mosix_criu::images::{calls, fpu, tcp};
    /// The original socket may still send for this long after the dump. The TCP timestamps of the copy are advanced by it.
    const TCP_TIMESTAMP_ADVANCE_MS: u32 = 200;
    let mut cores = Cores::read(dir)?;
    fpu::fit(&mut cores, fpu::Cpu::own())?;
    mosix_attributes::cpu::grown_state_bytes(dir).map_or(Ok(()), |bytes| fpu::check_signal_stacks(&cores, bytes))?;
    crate::clock::settle(dir, clocks, crate::clock::MAX_WAIT)?;
    tcp::put_forward(dir, TCP_TIMESTAMP_ADVANCE_MS)?;
    calls::repeat_waits(&mut cores);
    Ok(cores.save()?)
}

/// Writes CRIU's page maps with the location of each page, and checks that no page is missing.
fn complete_images(dir: &Path, arrived: &[Arrived], page_target: &PageTarget, trusted: &[Trusted]) -> Result<()> {
    let parents = parents(dir)?;
    let mut all = HashMap::new();
    for pid in processes_in(dir)? {
        let arrived =
            arrived.iter().find(|arrived| arrived.pid == pid).with_context(|| format!("the memory of process {pid} did not arrive"))?;
        let trusted: Vec<(u64, u64)> = trusted.iter().filter(|range| range.pid == pid).map(|range| (range.start, range.end)).collect();
        ensure!(page_target.can_defer() || !deferred::exists(dir, pid), "the source has deferred pages, which was not negotiated");
        all.insert(pid, Memory::read(dir, arrived, &trusted)?);
    }
    ensure!(all.len() == arrived.len(), "received the memory of {} processes, but the images of {}", arrived.len(), all.len());
    for (pid, memory) in &all {
        let parent = parents.get(pid).and_then(|parent| all.get(parent));
        let plan = verify::plan(*pid, &memory.mm, parent.map(|parent| &parent.mm), &memory.map, &page_target.made().regions);
        let plan = plan.map_err(anyhow::Error::msg)?;
        let theirs = parent.map(|parent| parent.map.runs.as_slice()).unwrap_or_default();
        if let Some(page) = first_without(&memory.map.runs, |run| run.flags & INHERIT != 0, theirs.iter().filter(|run| run.flags != LAZY)) {
            bail!("the page at {page:#x} of process {pid} should be its parent's, which has none");
        }
        tracing::debug!(pid, moved = plan.moved_pages, copied = plan.copied_pages, inherited = plan.inherited_pages, "pages are in place");
    }
    let is_post_copy = all.keys().any(|pid| deferred::exists(dir, *pid));
    for (pid, mut memory) in all {
        if is_post_copy && let Err(page) = lazy::check_deferred(&mut memory.map, &memory.mm) {
            bail!(MoveError::transient(format!("the mapping at {page:#x} of process {pid} has changed during the move; try again")));
        }
        memory.map.write(&dir.join(Owner::Process(pid).pagemap()))?;
    }
    refer_to_shared(dir, page_target)
}

/// Memory layout of a process: CRIU's images, merged with the received pages.
struct Memory {
    mm: Mm,
    map: PageMap,
}

impl Memory {
    fn read(dir: &Path, arrived: &Arrived, trusted: &[(u64, u64)]) -> Result<Self> {
        let pid = arrived.pid;
        let mut map = PageMap::read(&dir.join(Owner::Process(pid).pagemap()))?;
        let mut ours: Vec<Run> = arrived.pages.iter().map(placed).collect::<Result<_>>()?;
        ours.extend(deferred::read(dir, pid)?);
        ours.sort_by_key(|run| run.start);
        map.merge(&ours, trusted).map_err(anyhow::Error::msg)?;
        if let Some(page) = first_without(&map.runs, is_stored, ours.iter().filter(|run| is_stored(run))) {
            bail!("the page at {page:#x} of process {pid} was not supplied");
        }
        let path = dir.join(format!("mm-{pid}.img"));
        let mut mm: Mm = Image::open(&path, Kind::Mm)?.only()?;
        if reserve::claim_nothing(&mut mm) {
            file::write(&path, Kind::Mm, std::slice::from_ref(&mm))?;
        }
        Ok(Self { mm, map })
    }
}

/// The parent of each process in the images.
fn parents(dir: &Path) -> Result<HashMap<i32, i32>> {
    Ok(Records::tree(dir)?.iter().map(|item| (item.pid.cast_signed(), item.ppid.cast_signed())).collect())
}

/// Writes the page maps of shared memory that is in a store.
fn refer_to_shared(dir: &Path, page_target: &PageTarget) -> Result<()> {
    /// Above the numbers of CRIU's own page files, which are small.
    const FIRST_NUMBER: u32 = 1 << 30;
    for ((id, (file, bytes)), number) in page_target.made().shared.iter().zip(FIRST_NUMBER..) {
        let owner = Owner::Shared(*id);
        // The segment is no longer mapped, or CRIU has dumped it itself.
        if dir.join(owner.pagemap()).exists() {
            continue;
        }
        let map = PageMap { pages_id: number, runs: data_in(file, *bytes)? };
        map.write(&dir.join(owner.pagemap()))?;
        File::create(dir.join(parent::pages(number)))?;
    }
    Ok(())
}

/// Ranges of a sparse file that are not holes, up to `bytes`.
fn data_in(file: &File, bytes: u64) -> Result<Vec<Run>> {
    use nix::unistd::{Whence, lseek};
    let mut runs: Vec<Run> = Vec::new();
    let mut at = 0;
    while at < bytes {
        let start = match lseek(file, at.cast_signed(), Whence::SeekData) {
            Ok(start) if start.cast_unsigned() < bytes => start.cast_unsigned(),
            Ok(_) | Err(nix::errno::Errno::ENXIO) => break,
            Err(errno) => return Err(errno).context("cannot scan shared memory"),
        };
        let end = lseek(file, start.cast_signed(), Whence::SeekHole).context("cannot scan shared memory")?;
        at = end.cast_unsigned().min(bytes);
        runs.push(Run::placed(start, (at - start) / mosix_criu::images::PAGE_BYTES, PagePlace::Store));
    }
    Ok(runs)
}

fn placed(run: &mosix_pages::wire::Run) -> Result<Run> {
    let place = match run.dest {
        Dest::Store => PagePlace::Store,
        Dest::Window(_) => PagePlace::Region,
        Dest::Parent => PagePlace::ParentProcess,
        Dest::Segment(_) => bail!("a page of shared memory in the list of private pages"),
    };
    Ok(Run::placed(run.range.start, run.range.pages(), place))
}

/// CRIU reads the page from the store. CRIU itself checks pages in regions.
fn is_stored(run: &Run) -> bool {
    run.flags & PARENT != 0 && run.flags & (PREMEM | INHERIT) == 0
}

/// The first page of the `wanted` runs in the map that was not supplied. Both lists are sorted.
fn first_without<'a>(map: &[Run], wanted: impl Fn(&Run) -> bool, supplied: impl Iterator<Item = &'a Run>) -> Option<u64> {
    let mut supplied = supplied.peekable();
    for run in map.iter().filter(|run| wanted(run)) {
        let mut at = run.start;
        while at < run.end() {
            while supplied.next_if(|have| have.end() <= at).is_some() {}
            match supplied.peek() {
                Some(have) if have.start <= at => at = have.end(),
                _ => return Some(at),
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_that_nobody_supplied_is_found() {
        let store = |start, pages| Run::placed(start, pages, PagePlace::Store);
        let missing = |map: &[Run], ours: &[Run]| first_without(map, is_stored, ours.iter());
        assert_eq!(missing(&[store(0x1000, 4)], &[store(0x1000, 1), store(0x2000, 3)]), None);
        assert_eq!(missing(&[store(0x1000, 4)], &[store(0x1000, 1), store(0x3000, 2)]), Some(0x2000));
        assert_eq!(missing(&[store(0x1000, 4)], &[]), Some(0x1000));
        let region = Run::placed(0x1000, 4, PagePlace::Region);
        assert_eq!(missing(&[region], &[]), None, "CRIU itself checks regions");
    }

    #[test]
    fn holes_of_shared_memory_are_no_pages() {
        use std::os::unix::fs::FileExt;
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.set_len(1 << 30).unwrap();
        file.write_all_at(&[1; 8192], 0x10000).unwrap();
        file.write_all_at(&[1], 0x50000).unwrap();
        let found = data_in(&file, 1 << 29).unwrap();
        assert_eq!(found.iter().map(|run| (run.start, run.pages)).collect::<Vec<_>>(), [(0x10000, 2), (0x50000, 1)]);
        assert_eq!(data_in(&file, 0x50000).unwrap().len(), 1);
    }
}
