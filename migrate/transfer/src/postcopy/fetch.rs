//! The destination's end of the page streams. Each has a thread that sends the pager's requests and receives the answers, in order.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use mosix_criu::lazy::{PageSource, Request};
use mosix_pages::range::Range;
use mosix_pages::wire::{Frame, FrameReader, Run, WireError};
use mosix_protocol::peer::PageRequest;
use mosix_wire::blocking::BlockingStream;
use nix::sys::eventfd::{EfdFlags, EventFd};

/// Bounds of the number of open requests in the background.
const WINDOW: (usize, usize) = (4, 128);
/// How much longer than the fastest one a request may take. A thread that faults on a page that is under way waits that long.
const QUEUE: Duration = Duration::from_millis(4);

/// The pages of a request, and the time that they took if it was not urgent.
type Answer = (Request, Vec<u8>, Option<Duration>);

/// The way to the pager's thread.
#[derive(Clone)]
pub(super) struct Inbox {
    answers: Sender<io::Result<Answer>>,
    bell: Arc<EventFd>,
}

impl Inbox {
    /// Makes the pager fail.
    pub(super) fn fail(&self, why: String) {
        self.put(Err(io::Error::other(why)));
    }

    fn put(&self, answer: io::Result<Answer>) {
        // The pager may have ended.
        let _ = self.answers.send(answer);
        let _ = self.bell.write(1);
    }
}

/// How many background requests may be open: enough to fill the link, and so few that they hardly wait behind each other.
#[derive(Debug)]
struct Window {
    open: usize,
    size: usize,
    fastest: Duration,
}

impl Window {
    fn answered(&mut self, took: Duration) {
        (self.open, self.fastest) = (self.open - 1, self.fastest.min(took));
        let size = if took <= self.fastest + QUEUE { self.size + 1 } else { self.size - 1 };
        self.size = size.clamp(WINDOW.0, WINDOW.1);
    }
}

pub(super) struct Fetcher {
    urgent: Sender<(Request, Option<Instant>)>,
    background: Sender<(Request, Option<Instant>)>,
    answers: Receiver<io::Result<Answer>>,
    inbox: Inbox,
    window: Window,
}

impl Fetcher {
    pub(super) fn start(urgent: BlockingStream, background: BlockingStream) -> io::Result<Self> {
        let (sender, answers) = channel();
        let inbox = Inbox { answers: sender, bell: Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?) };
        let spawn = |stream| {
            let ((requests, queue), inbox) = (channel(), inbox.clone());
            let run = move || exchange(stream, &queue, &inbox).unwrap_or_else(|error| inbox.fail(describe(&error)));
            std::thread::Builder::new().name("page-fetch".into()).spawn(run).map(|_| requests)
        };
        let window = Window { open: 0, size: WINDOW.0, fastest: Duration::MAX };
        Ok(Self { urgent: spawn(urgent)?, background: spawn(background)?, answers, inbox, window })
    }

    pub(super) fn inbox(&self) -> Inbox {
        self.inbox.clone()
    }
}

impl AsFd for Fetcher {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.inbox.bell.as_fd()
    }
}

impl PageSource for Fetcher {
    fn ask(&mut self, request: Request, is_urgent: bool) {
        self.window.open += usize::from(!is_urgent);
        // A thread that has ended has reported why.
        let _ = if is_urgent { self.urgent.send((request, None)) } else { self.background.send((request, Some(Instant::now()))) };
    }

    fn has_room(&self) -> bool {
        self.window.open < self.window.size
    }

    fn take_answers(&mut self) -> io::Result<Vec<(Request, Vec<u8>)>> {
        // EAGAIN means that it has not rung.
        let _ = self.inbox.bell.read();
        let mut taken = Vec::new();
        for answer in self.answers.try_iter() {
            let (request, contents, took) = answer?;
            took.into_iter().for_each(|took| self.window.answered(took));
            taken.push((request, contents));
        }
        Ok(taken)
    }
}

fn describe(error: &anyhow::Error) -> String {
    match error.downcast_ref() {
        Some(WireError::Io(cause)) if cause.kind() == io::ErrorKind::UnexpectedEof => "the connection was closed".into(),
        _ => format!("{error:#}"),
    }
}

/// Runs until the pager has ended.
fn exchange(stream: BlockingStream, queue: &Receiver<(Request, Option<Instant>)>, inbox: &Inbox) -> Result<()> {
    let (mut frames, mut open) = (FrameReader::begin(stream)?, VecDeque::new());
    loop {
        let first = if open.is_empty() { queue.recv().ok() } else { None };
        let mut messages = Vec::new();
        for (request, since) in first.into_iter().chain(queue.try_iter()) {
            let Request { pid, start, length_bytes } = request;
            mosix_protocol::agent::send(&mut messages, &PageRequest { pid, start, end: start + length_bytes })?;
            open.push_back((request, since));
        }
        let Some((request, since)) = open.pop_front() else { return Ok(()) };
        frames.link().write_all(&messages).and_then(|()| frames.link().flush())?;
        let wanted = Range::new(request.start, request.start + request.length_bytes);
        let contents = match frames.next_frame()? {
            Frame::Pages(_, [Run { range, .. }], contents) if *range == wanted => contents.to_vec(),
            Frame::Zeros(_, [Run { range, .. }]) if *range == wanted => vec![0; wanted.bytes() as usize],
            _ => bail!("the source has sent other pages than {wanted}"),
        };
        inbox.put(Ok((request, contents, since.map(|since| since.elapsed()))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_fills_a_long_link_and_stays_small_on_a_short_one() {
        // Each request occupies the link for 1 ms.
        let size_with = |round_trip_ms: u64| {
            let mut window = Window { open: 1000, size: WINDOW.0, fastest: Duration::MAX };
            (0..1000).for_each(|_| window.answered(Duration::from_millis((round_trip_ms + 1).max(window.size as u64))));
            window.size
        };
        assert!((31..=36).contains(&size_with(30)), "{}", size_with(30));
        assert!(size_with(0) <= 9, "{}", size_with(0));
    }
}
