//! Frames of a TAP device to a stream and back.
//!
//! What there is goes out at once, many frames in one write; what comes in is written to the device where it lies in the buffer. Nothing is stored: if the stream
//! is slow, frames wait in the device, and when that is full the kernel drops them, as on any wire.

use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use antidote::{Mutex, MutexGuard};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::fast::Fast;
use crate::frame::Seen;
use crate::tap::Tap;
use crate::valve::Take;
use crate::wire::{self, HEADER_BYTES, MAX_BYTES, Message, Note};
use crate::{Valve, sys};

/// Of what is written or read at once.
const BATCH_BYTES: usize = 4 * MAX_BYTES;
/// So many requests for connections are kept back; who asks in vain asks again after a second.
const MAX_KEPT: usize = 1024;

/// So often an end may look for news of which nobody tells it.
pub(crate) const LOOK: Duration = Duration::from_secs(1);
/// An end that says something after each [`LOOK`] is gone when it has been silent for so long.
const SILENCE: Duration = Duration::from_secs(5);

/// What a relay has carried.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Frames from the device to the stream.
    pub frames_out: u64,
    /// Their bytes.
    pub bytes_out: u64,
    /// Frames from the stream to the device.
    pub frames_in: u64,
    /// Their bytes.
    pub bytes_in: u64,
}

/// One end of a tunnel, beside its device.
pub(crate) trait End {
    /// Readable when there is something to tell; none if there never is.
    fn news(&self) -> Option<OwnedFd> {
        None
    }

    /// Appends what the other end must know before it sees another frame. Called before frames are sent, and now and then.
    fn tell(&self, _to: &mut Vec<u8>) {}

    /// The other end tells something.
    fn hear(&self, note: Note);

    /// Has another way for a frame than this stream, and takes it.
    fn takes(&self, _frame: &[u8]) -> bool {
        false
    }

    /// Gives a frame that came by the stream to the device. One that the kernel does not take is lost, as on any wire.
    fn deliver(&self, tap: &Tap, frame: &[u8]) {
        let _lost = tap.write(frame);
    }
}

/// Whether the other end is there, where only the stream itself could tell.
#[derive(Debug)]
pub(crate) struct Pulse(Mutex<Instant>);

impl Default for Pulse {
    fn default() -> Self {
        Self(Mutex::new(Instant::now()))
    }
}

impl Pulse {
    /// Something has come.
    pub(crate) fn beat(&self) {
        *self.last() = Instant::now();
    }

    /// Resolves when nothing has come for long.
    pub(crate) async fn stops(&self) -> io::Error {
        while self.last().elapsed() < SILENCE {
            tokio::time::sleep(LOOK).await;
        }
        io::Error::new(ErrorKind::TimedOut, "the peer is not responding")
    }

    fn last(&self) -> MutexGuard<'_, Instant> {
        self.0.lock()
    }
}

/// Runs until the stream ends.
pub(crate) async fn relay<S: AsyncRead + AsyncWrite + Unpin>(
    tap: &Tap,
    end: &impl End,
    fast: &Fast,
    stream: S,
    valve: &Valve,
) -> io::Result<Traffic> {
    let (reader, writer) = tokio::io::split(stream);
    let mut outlet = Outlet { tap, fast, frames: vec![0; BATCH_BYTES], filled: 0, sent: (0, 0) };
    let mut received = (0, 0);
    tokio::select! {
        result = receive(reader, tap, end, fast, valve, &mut received) => result,
        result = outlet.send(end, writer, valve) => result,
        never = fast.keep(valve) => match never {},
    }?;
    let ((frames_out, bytes_out), (frames_in, bytes_in)) = (outlet.sent, received);
    Ok(Traffic { frames_out, bytes_out, frames_in, bytes_in })
}

/// Gives what comes to the device, until the stream ends.
pub(crate) async fn receive(
    mut reader: impl AsyncRead + Unpin,
    tap: &Tap,
    end: &impl End,
    fast: &Fast,
    valve: &Valve,
    count: &mut (u64, u64),
) -> io::Result<()> {
    let mut buffer = vec![0; BATCH_BYTES];
    let mut filled = 0;
    loop {
        match reader.read(&mut buffer[filled..]).await? {
            0 if filled == 0 => return Ok(()),
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            length => filled += length,
        }
        let mut at = 0;
        while let Some((message, length)) = wire::split(&buffer[at..filled])? {
            match message {
                Message::Frame(frame) => {
                    *count = (count.0 + 1, count.1 + frame.len() as u64);
                    end.deliver(tap, frame);
                }
                Message::Note(Note::Shut { mark }) => {
                    // What comes later is for who has the guest then.
                    fast.take_no_more();
                    valve.peer_marked(mark);
                }
                Message::Note(Note::Lane(word)) => fast.hear(word),
                // A copy that ends where the guest is not yet, or is not any more, says nothing of the guest.
                Message::Note(Note::Closed { .. } | Note::Released { .. }) if valve.is_shut() => {}
                Message::Note(note) => end.hear(note),
            }
            at += length;
        }
        buffer.copy_within(at..filled, 0);
        filled -= at;
    }
}

/// From the device to the stream.
struct Outlet<'a> {
    tap: &'a Tap,
    fast: &'a Fast,
    frames: Vec<u8>,
    /// So many bytes of these are to be sent.
    filled: usize,
    /// Frames and their bytes.
    sent: (u64, u64),
}

impl Outlet<'_> {
    async fn send(&mut self, end: &impl End, mut writer: impl AsyncWrite + Unpin, valve: &Valve) -> io::Result<()> {
        let device = sys::watch(self.tap.descriptor()?)?;
        let news = end.news().map(sys::watch).transpose()?;
        let mut valve = valve.watch();
        let (mut notes, mut told) = (Vec::new(), 0);
        loop {
            let setting = *valve.borrow_and_update();
            if setting.mark != told {
                self.fast.send_no_more();
            }
            let may_be_more = self.take(end, setting.take);
            // Taken after the frames and written before them: what the guest did before it sent one of them is among the notes.
            end.tell(&mut notes);
            self.fast.tell(&mut notes);
            if setting.mark != told && self.filled == 0 && !may_be_more {
                told = setting.mark;
                // Nothing was taken just now, and all that was taken before is written.
                wire::put(&Note::Shut { mark: told }, &mut notes);
            }
            if self.filled > 0 || !notes.is_empty() {
                writer.write_all(&notes).await?;
                writer.write_all(&self.frames[..self.filled]).await?;
                writer.flush().await?;
                notes.clear();
            }
            if may_be_more || setting.mark != told {
                // Others want to work, too.
                tokio::task::yield_now().await;
                continue;
            }
            // Readiness is cleared before all is taken: what comes later makes it ready anew.
            tokio::select! {
                changed = valve.changed() => changed.map_err(|_| ErrorKind::BrokenPipe)?,
                ready = device.readable(), if setting.take != Take::Nothing => ready?.clear_ready(),
                ready = readable(news.as_ref()) => ready?,
                () = self.fast.has_said() => {}
                () = tokio::time::sleep(LOOK) => {}
            }
        }
    }

    /// Takes all frames that wait, as far as there is room. Returns whether there may be more.
    fn take(&mut self, end: &impl End, take: Take) -> bool {
        self.filled = 0;
        if take == Take::Nothing {
            return false;
        }
        // Bytes that went another way.
        let mut elsewhere = 0;
        // Frames that ask for new connections.
        let mut kept = self.tap.kept();
        while self.frames.len() - self.filled >= MAX_BYTES + elsewhere {
            let (header, room) = self.frames[self.filled..].split_at_mut(HEADER_BYTES);
            let length = if take == Take::All
                && let Some(frame) = kept.pop_front()
            {
                room[..frame.len()].copy_from_slice(&frame);
                frame.len()
            } else if let Ok(length) = self.tap.read(room) {
                length
            } else {
                // There is none, or none any more: then the stream's end tells why.
                return false;
            };
            let frame = &room[..length];
            if take == Take::KeepNew && Seen::of(frame).is_some_and(|seen| seen.is_opening()) {
                if kept.len() < MAX_KEPT {
                    kept.push_back(frame.to_vec());
                }
            } else if end.takes(frame) {
                elsewhere += length;
            } else {
                self.fast.board(frame);
                header.copy_from_slice(&wire::frame_header(length));
                self.sent = (self.sent.0 + 1, self.sent.1 + length as u64);
                self.filled += HEADER_BYTES + length;
            }
        }
        true
    }
}

async fn readable(news: Option<&AsyncFd<OwnedFd>>) -> io::Result<()> {
    match news {
        Some(news) => news.readable().await.map(|mut ready| ready.clear_ready()),
        None => std::future::pending().await,
    }
}
