//! The source's end of a post-copy: opens the page streams, and answers requests from the memory of the original.

use std::collections::HashMap;
use std::io::{BufWriter, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use antidote::{Mutex, MutexGuard};
use anyhow::{Context, Result, anyhow, bail};
use mosix_commit::MigrationId;
use mosix_config::Config;
use mosix_criu::lazy::MAX_REQUEST_BYTES;
use mosix_pages::address_space::AddressSpace;
use mosix_pages::range::{Range, RangeSet};
use mosix_pages::source::{Deferred, LOWEST_DEFERRED};
use mosix_pages::window::Dest;
use mosix_pages::wire::codec::Codec;
use mosix_pages::wire::rate::Limit;
use mosix_pages::wire::{FrameWriter, Run, is_zero};
use mosix_protocol::peer::{Lease, Opening, PageRequest};
use mosix_protocol::streams;
use mosix_stub::KeptMemory;
use mosix_sys::fail_point::FailPoint;
use mosix_wire::blocking::{BlockingStream, Breaker};
use mosix_wire::frame;
use mosix_wire::tls::{Stream, Tls};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// Longest message of the destination.
const MAX_MESSAGE_BYTES: usize = 4096;

/// The way from the source of a move to its destination.
pub struct Route {
    /// This node's end of TLS.
    pub tls: Tls,
    /// Name of the destination.
    pub target: String,
    /// The move.
    pub stamp: MigrationId,
    /// The group's lease, which also limits an outage of the page streams.
    pub lease: Lease,
    /// The destination is the group's home.
    pub goes_home: bool,
}

/// The option of one move to end with a post-copy. The sending thread uses it; the owner of a clone then takes the [`Supply`].
#[derive(Clone)]
pub struct Supplier(Arc<Shared>);

struct Shared {
    route: Route,
    /// The time that pages may take in the freeze.
    limit: Duration,
    connect_timeout: Duration,
    /// The destination asks for nothing while it restores the process, or while the link is down.
    patience: Duration,
    bytes_per_s: Option<u64>,
    runtime: Handle,
    state: Mutex<State>,
}

#[derive(Default)]
enum State {
    #[default]
    Unused,
    Refused(String),
    Connected {
        urgent: BlockingStream,
        background: BlockingStream,
    },
    Supplying(Supply),
}

/// Threads that deliver deferred pages, until the destination closes their streams or this is dropped. They keep the memory of processes that
/// are killed meanwhile.
pub struct Supply {
    streams: Arc<[Breaker; 2]>,
    /// Each thread sends the number of bytes that it has written when it ends.
    sent: mpsc::UnboundedReceiver<u64>,
    kept: KeptMemory,
}

/// The deferred pages of each process, by its PID in the images.
type Memories = HashMap<i32, (AddressSpace, RangeSet)>;

impl Supplier {
    /// `None` if post-copy is switched off. Must be called within the runtime.
    pub fn new(config: &Config, route: Route) -> Option<Self> {
        let max_freeze = Some(Duration::from_millis(config.moving.max_freeze_ms)).filter(|limit| !limit.is_zero())?;
        Some(Self(Arc::new(Shared {
            limit: mosix_pages::postcopy::time_for_pages(max_freeze),
            connect_timeout: config.connect_timeout(),
            patience: config.move_timeout() + route.lease.home(),
            bytes_per_s: config.moving.limit_mib_per_s.map(|mib| mib << 20),
            runtime: Handle::current(),
            state: Mutex::default(),
            route,
        })))
    }

    /// The supply of a body that was sent without some of its pages.
    pub fn take(&self) -> Option<Supply> {
        match std::mem::take(&mut *self.state()) {
            State::Supplying(supply) => Some(supply),
            _ => None,
        }
    }

    pub(crate) fn limit(&self) -> Duration {
        self.0.limit
    }

    pub(crate) fn goes_home(&self) -> bool {
        self.0.route.goes_home
    }

    pub(crate) fn is_connected(&self) -> bool {
        matches!(*self.state(), State::Connected { .. })
    }

    /// Why [`Self::connect`] has failed.
    pub(crate) fn refusal(&self) -> Option<String> {
        if let State::Refused(why) = &*self.state() { Some(why.clone()) } else { None }
    }

    /// Opens the page streams, unless that has been tried. Blocks, and returns whether they are open.
    pub(crate) fn connect(&self) -> bool {
        if matches!(*self.state(), State::Unused) {
            let opened = super::check_kernel().and_then(|()| self.0.runtime.block_on(self.open_both()));
            *self.state() = opened.unwrap_or_else(|error| State::Refused(format!("{error:#}")));
        }
        self.is_connected()
    }

    async fn open_both(&self) -> Result<State> {
        // There may be no page fault for any length of time. The end of the other stream ends this one.
        let urgent = BlockingStream::urgent(self.open(true).await?, Duration::MAX);
        Ok(State::Connected { urgent, background: BlockingStream::new(self.open(false).await?, self.0.patience)? })
    }

    async fn open(&self, is_urgent: bool) -> Result<Stream> {
        let (Route { tls, target, stamp, .. }, limit) = (&self.0.route, self.0.connect_timeout);
        let mut stream = streams::open(tls, target, limit, &Opening::PostCopy { stamp: *stamp, is_urgent }).await?;
        match tokio::time::timeout(limit, frame::read_frame::<Result<(), String>>(&mut stream, MAX_MESSAGE_BYTES)).await {
            Ok(Ok(verdict)) => verdict.map(|()| stream).map_err(|why| anyhow!("{target}: {why}")),
            Ok(Err(_)) => bail!("{target} has closed the connection"),
            Err(_) => bail!("{target} does not answer"),
        }
    }

    /// Starts to deliver these pages of frozen processes.
    pub(crate) fn start(&self, deferred: Vec<Deferred>) -> Result<()> {
        const { assert!(mosix_stub::stub_image::OWN_MEMORY.end <= LOWEST_DEFERRED) };
        let State::Connected { urgent, background } = std::mem::take(&mut *self.state()) else { bail!("the page streams are closed") };
        let (mut memories, mut kept) = (Memories::new(), KeptMemory::new());
        for Deferred { pid, own_pid, pages, extents } in deferred {
            let space =
                AddressSpace::hold(pid, extents[0].start).with_context(|| format!("cannot hold the memory of process {own_pid}"))?;
            memories.insert(own_pid, (space, pages));
            kept.insert(pid, extents.iter().map(|extent| extent.start..extent.end).collect());
        }
        let (memories, (report, sent)) = (Arc::new(memories), mpsc::unbounded_channel());
        let supply = Supply { streams: Arc::new([urgent.breaker()?, background.breaker()?]), sent, kept };
        let rate = self.0.bytes_per_s.map(|rate| Arc::new(Limit::new(rate)));
        for (stream, is_urgent) in [(urgent, true), (background, false)] {
            let (codec, rate) = if is_urgent { (Some(Codec::Plain), None) } else { (None, rate.clone()) };
            let (memories, streams, report, span) = (memories.clone(), supply.streams.clone(), report.clone(), tracing::Span::current());
            let run = move || {
                if !is_urgent {
                    FailPoint::Supplying.reach();
                }
                let bytes = span.in_scope(|| serve(stream, &memories, codec, rate));
                streams.iter().for_each(Breaker::cut);
                let _ = report.send(bytes);
            };
            std::thread::Builder::new().name("page-supply".into()).spawn(run).context("cannot start a thread")?;
        }
        *self.state() = State::Supplying(supply);
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }
}

impl Supply {
    /// The memory that must stay mapped if the originals become stubs.
    pub fn kept(&self) -> &KeptMemory {
        &self.kept
    }

    /// Waits until the destination needs no more pages, or is lost. Returns the bytes sent.
    pub async fn finish(&mut self) -> u64 {
        let mut total = 0;
        while let Some(bytes) = self.sent.recv().await {
            total += bytes;
        }
        total
    }
}

impl Drop for Supply {
    fn drop(&mut self) {
        self.streams.iter().for_each(Breaker::cut);
    }
}

/// Answers requests until the stream ends, and returns the bytes sent. A failure of the stream is reported by the destination.
fn serve(stream: impl Read + Write, memories: &Memories, codec: Option<Codec>, rate: Option<Arc<Limit>>) -> u64 {
    let buffered = BufWriter::with_capacity(2 * MAX_REQUEST_BYTES as usize, stream);
    let Ok(mut out) = FrameWriter::begin(buffered, 0, 1, codec, rate) else { return 0 };
    let mut contents = Vec::new();
    while out.flush().is_ok()
        && let Ok(request) = mosix_protocol::agent::receive_within::<PageRequest>(out.link().get_mut(), MAX_MESSAGE_BYTES)
    {
        let sent = match read(memories, request, &mut contents) {
            Ok(run) if is_zero(&contents) => out.zeros(0, &[run]),
            Ok(run) => out.pages(0, &[run], &contents),
            Err(error) => {
                tracing::error!("cannot deliver pages of process {}: {error:#}", request.pid);
                break;
            }
        };
        if sent.is_err() {
            break;
        }
    }
    out.counters().wire_bytes
}

fn read(memories: &Memories, PageRequest { pid, start, end }: PageRequest, contents: &mut Vec<u8>) -> Result<Run> {
    let (space, deferred) = memories.get(&pid).context("it has no deferred pages")?;
    let range = Range::checked(start, end).filter(|range| range.bytes() <= MAX_REQUEST_BYTES && deferred.covers(*range, ()));
    let range = range.with_context(|| format!("the destination has asked for {start:#x} to {end:#x}, which is not deferred"))?;
    contents.resize(range.bytes() as usize, 0);
    space.read(start, contents).context("its memory is gone")?;
    Ok(Run { range, dest: Dest::Store })
}

#[cfg(test)]
mod tests {
    use mosix_pages::range::PAGE_BYTES;

    use super::*;

    #[test]
    fn only_deferred_pages_are_delivered() {
        if let Err(error) = super::super::check_kernel() {
            return println!("skipped: {error:#}");
        }
        let memory = vec![7_u8; 1 << 20];
        let start = (memory.as_ptr() as u64).next_multiple_of(PAGE_BYTES);
        let space = AddressSpace::hold(std::process::id().cast_signed(), start).unwrap();
        let memories = Memories::from([(5, (space, RangeSet::from_iter([Range::new(start, start + 64 * PAGE_BYTES)])))]);
        let mut contents = Vec::new();
        let mut is_read = |pid, first: u64, pages: u64| {
            let start = start + first * PAGE_BYTES;
            read(&memories, PageRequest { pid, start, end: start + pages * PAGE_BYTES }, &mut contents).is_ok()
        };
        assert_eq!(
            [is_read(5, 62, 2), is_read(5, 63, 2), is_read(6, 0, 1), is_read(5, 0, 33), is_read(5, 0, 0)],
            [true, false, false, false, false]
        );
        assert_eq!(contents, memory[..2 * PAGE_BYTES as usize]);
    }
}
