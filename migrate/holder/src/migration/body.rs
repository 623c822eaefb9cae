//! Receives the body of an offered group: its pages, then its images.

use std::collections::VecDeque;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender};

use anyhow::{Context, Result, bail};
use mosix_api::control::MemoryMode;
use mosix_home::checkpoint;
use mosix_protocol::agent::{Carried, MemoryOrder, Supply};
use mosix_protocol::local::MoveError;
use mosix_protocol::placement::Unstarted;
use mosix_runtime::sys::memory_bytes;
use mosix_transfer::failure::classify;
use mosix_transfer::page_target::{PageTarget, Windows, make_stores};
use mosix_transfer::receive::{adapt, receive};
use mosix_transfer::{Precopy, in_thread, room};
use mosix_wire::blocking::{BlockingStream, Breaker};
use mosix_wire::tls::Stream;
use tokio::sync::mpsc;

use crate::processes::group::GuestGroup;

/// Passes an answer of the waiting CRIU to the receiving thread.
type Answer = SyncSender<Result<u64, String>>;

/// Reports of the receiving thread.
pub enum BodyEvent {
    /// Request to the waiting CRIU.
    Memory(MemoryOrder, Answer),
    /// The body has been received, or its transfer has failed.
    Received(Result<Carried, MoveError>),
}

/// The destination's end of a transfer.
pub(crate) struct Body {
    images_dir: PathBuf,
    /// Set for a checkpoint: the images are saved in this directory and not restored.
    checkpoint_dir: Option<PathBuf>,
    /// How memory is received that is not in the images.
    precopy: Option<Precopy>,
    /// PID on this node of the CRIU that waits for the pages.
    waiting_pid: Option<i32>,
    /// Receivers of the waiting CRIU's answers, in order.
    answers: VecDeque<Answer>,
    thread: Option<ReceivingThread>,
    /// At the last call of [`Self::has_progressed`]; `None` before and after the transfer.
    received_bytes: Option<u64>,
    /// Set until the restore if the body has come with the offer.
    unstarted: Option<Unstarted>,
}

/// A thread that receives a body.
pub(super) struct ReceivingThread {
    breaker: Breaker,
    /// Carries no messages; closed when the thread ends.
    end: Receiver<()>,
}

impl ReceivingThread {
    /// Closes the connection, and blocks until the thread creates no more files.
    pub(super) fn stop(self) {
        self.breaker.cut();
        let _ = self.end.recv();
    }
}

impl Body {
    pub(crate) fn new(images_dir: PathBuf, checkpoint_dir: Option<PathBuf>, precopy: Option<Precopy>) -> Self {
        // The images of a checkpoint must contain all memory.
        let precopy = precopy.filter(|_| checkpoint_dir.is_none());
        Self {
            images_dir,
            checkpoint_dir,
            precopy,
            waiting_pid: None,
            answers: VecDeque::new(),
            thread: None,
            received_bytes: None,
            unstarted: None,
        }
    }

    /// A job that is executed here has no memory to receive.
    pub(crate) fn with_unstarted(self, unstarted: Option<Unstarted>) -> Self {
        Self { precopy: self.precopy.filter(|_| unstarted.is_none()), unstarted, ..self }
    }

    pub(super) fn is_unstarted(&self) -> bool {
        self.unstarted.is_some()
    }

    /// Writes the body that has come with the offer to the image directory. `None`: it comes by a stream.
    pub(super) fn store_unstarted(&mut self) -> Option<Result<Carried, MoveError>> {
        let Unstarted { files, carried, .. } = self.unstarted.take()?;
        let written = files.iter().try_for_each(|(name, bytes)| mosix_transfer::files::write_one(&self.images_dir, name, bytes));
        Some(written.map(|()| carried).map_err(|error| classify(&error)))
    }

    pub(super) fn images_dir(&self) -> &Path {
        &self.images_dir
    }

    pub(super) fn is_checkpoint(&self) -> bool {
        self.checkpoint_dir.is_some()
    }

    /// Whether the transfer gets the time for copying memory in addition to that of a move.
    pub(super) fn needs_copy_time(&self) -> bool {
        self.precopy.is_some() || self.is_checkpoint()
    }

    /// Whether the transfer has received bytes, or has ended, since the last call.
    pub(super) fn has_progressed(&mut self) -> bool {
        let now = self.thread.as_ref().map(|thread| thread.breaker.received_bytes());
        std::mem::replace(&mut self.received_bytes, now) != now
    }

    /// How this node receives memory.
    pub(super) fn memory_mode(&self) -> MemoryMode {
        if self.precopy.is_some() { MemoryMode::Patched } else { MemoryMode::Images }
    }

    /// Creates the stores for pages that arrive before the images, and returns where CRIU finds the memory.
    pub(super) fn prepare_supply(&self) -> Result<Supply> {
        let Some(precopy) = &self.precopy else { return Ok(Supply::Images) };
        make_stores(&self.images_dir)?;
        Ok(Supply::Waiting { kerndat: precopy.kerndat.to_string_lossy().into_owned() })
    }

    pub(super) fn set_waiting_criu(&mut self, pid: Option<i32>) {
        self.waiting_pid = pid;
    }

    /// Records that a request is sent to the waiting CRIU, which answers in order.
    pub(super) fn await_answer(&mut self, answer: Answer) {
        self.answers.push_back(answer);
    }

    pub(super) fn forward_answer(&mut self, result: Result<u64, String>) {
        if let Some(answer) = self.answers.pop_front() {
            // The receiver may have given up.
            let _ = answer.try_send(result);
        }
    }

    /// Takes the handle of the thread. The source waits until it is dropped, which closes the connection.
    pub(super) fn take_thread(&mut self) -> Option<ReceivingThread> {
        self.thread.take()
    }

    /// Starts the thread that receives the body. Its requests and its result arrive as events.
    pub(super) fn receive<E>(&mut self, stream: Stream, group: &GuestGroup, events: mpsc::Sender<E>) -> Result<()>
    where
        E: From<BodyEvent> + Send + 'static,
    {
        if self.thread.is_some() {
            bail!("the source has connected a second time");
        }
        let (config, dir, clocks) = (&group.node().config, self.images_dir.clone(), group.clocks);
        // Images may contain a second copy of the memory, so free memory is their limit.
        let mut limit_bytes = memory_bytes("MemAvailable").max(64 << 20);
        if self.precopy.is_none() {
            limit_bytes = limit_bytes.min(room::usable_bytes(&config.state_dir));
        }
        let mut patience = config.move_timeout();
        if self.checkpoint_dir.is_some() {
            patience += config.copy_timeout();
        }
        let (has_init, checkpoint_dir) = (group.process.ppid <= 1, self.checkpoint_dir.clone());
        let page_target = self.page_target(events.clone());
        let stream = BlockingStream::new(stream, patience)?;
        let (alive, end) = std::sync::mpsc::channel();
        self.thread = Some(ReceivingThread { breaker: stream.breaker()?, end });
        let receiving = in_thread(move || {
            let _alive = alive;
            if let Some(saved) = checkpoint_dir {
                // Not recursively: the checkpoint may have been given up.
                std::fs::DirBuilder::new().mode(0o700).create(&saved).with_context(|| format!("cannot create {}", saved.display()))?;
                let carried = receive(stream, &saved, None, room::usable_bytes(&saved))?;
                return Err(checkpoint::keep(&saved, &saved, &carried));
            }
            let carried = receive(stream, &dir, page_target, limit_bytes)?;
            adapt(&dir, clocks)?;
            mosix_criu::images::stubs::prepare(&dir, &carried.placeholders)?;
            if has_init {
                mosix_criu::images::orphans::outlive_parent(&dir)?;
            }
            Ok(carried)
        });
        tokio::task::spawn_local(async move {
            let result = receiving.await.map_err(anyhow::Error::from).and_then(|result| result);
            let _ = events.send(BodyEvent::Received(result.map_err(|error| classify(&error))).into()).await;
        });
        Ok(())
    }

    /// Destination of the pages that arrive before the images.
    fn page_target<E: From<BodyEvent> + Send + 'static>(&self, orders: mpsc::Sender<E>) -> Option<PageTarget> {
        let windows = Windows::Made {
            waiting_pid: self.waiting_pid.filter(|_| self.precopy.is_some())?,
            order: Box::new(move |order, answer| orders.blocking_send(BodyEvent::Memory(order, answer).into()).is_ok()),
        };
        Some(PageTarget::new(&self.images_dir, windows))
    }

    /// Describes a failure on the node `name` for home, with the location of CRIU's log.
    pub(super) fn with_restore_log(&self, name: &str, why: &str) -> String {
        let saved = self.images_dir.with_file_name("last-failed-restore.log");
        match std::fs::copy(self.images_dir.join("restore.log"), &saved) {
            Ok(_) => format!("{name}: {why} (log there: {})", saved.display()),
            Err(_) => format!("{name}: {why}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[test]
    fn a_checkpoint_receives_all_memory_in_its_images() {
        let precopy = Some(Precopy { kerndat: "kerndat".into() });
        assert_eq!(Body::new("images".into(), None, precopy.clone()).memory_mode(), MemoryMode::Patched);
        let checkpoint = Body::new("images".into(), Some("saved".into()), precopy);
        assert_eq!(checkpoint.memory_mode(), MemoryMode::Images);
        assert!(matches!(checkpoint.prepare_supply(), Ok(Supply::Images)));
        assert!(checkpoint.needs_copy_time());
    }

    #[test]
    fn an_abandoned_request_does_not_shift_later_answers() {
        let mut body = Body::new("images".into(), None, None);
        let (answer, received) = sync_channel(1);
        body.await_answer(sync_channel(1).0);
        body.await_answer(answer);
        (1..=3).for_each(|address| body.forward_answer(Ok(address)));
        assert_eq!(received.iter().collect::<Vec<_>>(), [Ok(2)]);
    }

    #[test]
    fn the_log_of_a_failed_restore_outlives_the_images() {
        let dir = tempfile::tempdir().unwrap();
        let body = Body::new(dir.path().join("images"), None, None);
        assert_eq!(body.with_restore_log("node2", "failed"), "node2: failed");
        std::fs::create_dir(body.images_dir()).unwrap();
        std::fs::write(body.images_dir().join("restore.log"), "log").unwrap();
        let saved = dir.path().join("last-failed-restore.log");
        assert_eq!(body.with_restore_log("node2", "failed"), format!("node2: failed (log there: {})", saved.display()));
        assert_eq!(std::fs::read_to_string(saved).unwrap(), "log");
    }
}
