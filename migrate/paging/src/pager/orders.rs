//! Answers the [orders](Order) of `mosixd` and of shims.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use mosix_pages::range::Range;
use mosix_protocol::local::{Receiver, send};
use mosix_protocol::paging::{Answer, Borrower, MAX_READ_BYTES, Order, Report};
use mosix_sys::userfaultfd;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

use super::roster::{self, descends_from};
use super::space::{Hold, Space};
use super::spaces::Spaces;
use crate::PAGE;
use crate::headroom::Level;
use crate::store::Lenders;
use crate::wire::Lane;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Pager {
    pub(super) uid: u32,
    pub(super) spaces: RefCell<Spaces>,
    pub(super) lenders: Lenders,
    pub(super) reported: Cell<Instant>,
}

/// A connection, with the processes that it holds.
pub(super) struct Client {
    pager: Rc<Pager>,
    held: Vec<i32>,
}

impl Drop for Client {
    fn drop(&mut self) {
        let spaces = self.pager.spaces.borrow();
        let held = &mut spaces.roster.lock().held;
        for pid in &self.held {
            if let Some(index) = held.iter().position(|other| other == pid) {
                held.swap_remove(index);
            }
        }
    }
}

impl Client {
    pub(super) async fn serve(pager: Rc<Pager>, stream: UnixStream) -> Result<()> {
        let (reader, mut writer) = stream.into_split();
        let (mut client, mut orders) = (Self { pager, held: Vec::new() }, Receiver::new(reader));
        loop {
            let result = client.answer(orders.next().await?).await;
            let (answer, contents) = result.unwrap_or_else(|error| (Answer::Failed(format!("{error:#}")), Vec::new()));
            send(&mut writer, &answer).await?;
            writer.write_all(&contents).await?;
        }
    }

    async fn answer(&mut self, order: Order) -> Result<(Answer, Vec<u8>)> {
        let pager = self.pager.clone();
        let answer = match order {
            Order::Lend { .. } => bail!("this order is for a lender"),
            Order::Lenders(names) => {
                pager.lenders.connect(&pager.spaces.borrow().store, names);
                Answer::Report(pager.report())
            }
            Order::Cover { pid, is_temporary } => {
                roster::check(pid, pager.uid)?;
                let mut spaces = pager.spaces.borrow_mut();
                spaces.meter.expect_shortage();
                spaces.roster.lock().add(pid, is_temporary).map(|()| Answer::Done)?
            }
            Order::Hold { pid } => {
                self.hold(pid);
                loop {
                    match pager.prepare_dump(pid) {
                        Some(far_bytes) => break Answer::Held { far_bytes },
                        None => tokio::time::sleep(POLL_INTERVAL).await,
                    }
                }
            }
            Order::List { pid } => {
                let list = |space: &Space| space.far().iter().map(|it| [it.start, it.end(), it.source.wrapping_sub(it.start)]).collect();
                let far = pager.with_exported(pid, list).await?;
                // The dump goes on if `mosixd` ends.
                self.hold(pid);
                Answer::Far(far)
            }
            Order::Read { pid, ranges } => return Ok((Answer::Pages, pager.read(pid, &ranges).await?)),
        };
        Ok((answer, Vec::new()))
    }

    fn hold(&mut self, pid: i32) {
        if !self.held.contains(&pid) {
            self.held.push(pid);
            self.pager.spaces.borrow().roster.lock().held.push(pid);
        }
    }
}

impl Pager {
    fn report(&self) -> Report {
        let (mut spaces, seconds) = (self.spaces.borrow_mut(), self.reported.replace(Instant::now()).elapsed().as_secs_f64());
        let borrower = |space: &mut Space| Borrower {
            pid: space.pid,
            far_bytes: space.far_bytes(),
            faults_per_s: std::mem::take(&mut space.faults.count) as f64 / seconds.max(POLL_INTERVAL.as_secs_f64()),
        };
        Report {
            processes: spaces.all.values_mut().map(borrower).filter(|process| process.far_bytes > 0).collect(),
            single_bytes: spaces.store.single_bytes(),
            failed_lenders: spaces.store.failed_lenders.take().into_iter().collect(),
            is_full: spaces.is_full,
            lost: std::mem::take(&mut spaces.lost),
            ..Report::default()
        }
    }

    /// Returns the size of the far pages of a held tree when it can be dumped.
    fn prepare_dump(&self, root: i32) -> Option<u64> {
        let mut spaces = self.spaces.borrow_mut();
        let room_bytes = spaces.meter.headroom.above(Level::Near);
        let mut tree: Vec<&mut Space> = spaces.all.values_mut().filter(|space| descends_from(space.pid, root)).collect();
        let far_bytes = tree.iter().map(|space| space.far_bytes()).sum();
        for space in tree.iter_mut().filter(|space| space.hold != Some(Hold::Export)) {
            let fits = space.far().is_empty() || far_bytes <= room_bytes && !space.faults.has_failed();
            space.hold = Some(if fits { Hold::Return } else { Hold::Export });
        }
        let is_settled = tree.iter().all(|space| space.hold == Some(Hold::Export));
        spaces.review();
        (is_settled && !spaces.roster.lock().attached.iter().any(|pid| descends_from(*pid, root))).then_some(far_bytes)
    }

    async fn with_exported<T>(&self, pid: i32, look: impl FnOnce(&Space) -> T) -> Result<T> {
        let is_exported = |space: &&Space| {
            (space.pid, space.is_identified, space.hold) == (pid, true, Some(Hold::Export))
                && space.evictor.is_none()
                && !userfaultfd::has_ended(space.uffd())
        };
        loop {
            match self.spaces.borrow().all.values().find(is_exported).context("the pager does not hold this process")? {
                space if space.is_current() => return Ok(look(space)),
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn read(&self, pid: i32, ranges: &[[u64; 2]]) -> Result<Vec<u8>> {
        let ranges: Vec<Range> =
            ranges.iter().map(|[start, end]| Range::checked(*start, *end)).collect::<Option<_>>().context("bad range")?;
        ensure!(ranges.iter().map(|range| range.bytes()).sum::<u64>() <= MAX_READ_BYTES, "too many pages are requested");
        let pages = ranges.iter().flat_map(|range| (range.start..range.end).step_by(PAGE));
        let pages: Vec<_> = self.with_exported(pid, |space| pages.map(|page| (page, space.slot_at(page))).collect()).await?;
        let reading = self.spaces.borrow().store.read(Lane::ReadAhead, &pages.iter().filter_map(|(_, slot)| *slot).collect::<Vec<_>>());
        let (memory, far) = (File::open(format!("/proc/{pid}/mem"))?, reading.await.context("far pages are lost")?);
        let (mut contents, mut far) = (vec![0; pages.len() * PAGE], far.chunks(PAGE));
        for ((address, slot), page) in pages.into_iter().zip(contents.chunks_mut(PAGE)) {
            match slot.and_then(|_| far.next()) {
                Some(far) => page.copy_from_slice(far),
                None => memory.read_exact_at(page, address)?,
            }
        }
        Ok(contents)
    }
}
