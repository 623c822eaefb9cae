//! The writer task of each of a group's outputs ([`super::output`]), and the account of what is not written yet.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::{Rc, Weak};

use mosix_protocol::agent::Modes;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::output::{Outlet, Output, Outputs, write_out};
use super::stdio::TERMINAL;
use crate::Event;

/// All outputs of a group.
pub(crate) struct Writers {
    pub(super) outputs: Rc<Outputs>,
    /// Outputs paused by [`Self::hold`], including closed ones.
    held: BTreeMap<u16, Rc<Outlet>>,
    /// All outputs, including closed ones, until their writer tasks end.
    writing: BTreeMap<u16, Weak<Outlet>>,
    /// Credit of the unwritten output, by channel.
    unwritten: BTreeMap<u16, usize>,
    tasks: Vec<JoinHandle<()>>,
    events: mpsc::Sender<Event>,
}

impl Writers {
    pub(super) fn new(events: mpsc::Sender<Event>) -> Self {
        Self {
            outputs: Rc::default(),
            held: BTreeMap::new(),
            writing: BTreeMap::new(),
            unwritten: BTreeMap::new(),
            tasks: Vec::new(),
            events,
        }
    }

    pub(super) fn add_pipe(&mut self, id: u16, file: AsyncFd<File>) {
        self.add(id, Output::Stream(Rc::new(file)));
    }

    pub(super) fn add(&mut self, id: u16, output: Output) {
        let outlet = Rc::new(Outlet::new(output));
        self.outputs.insert(id, outlet.clone());
        self.writing.retain(|_, outlet| outlet.strong_count() > 0);
        self.writing.insert(id, Rc::downgrade(&outlet));
        self.tasks.retain(|writer| !writer.is_finished());
        self.tasks.push(tokio::task::spawn_local(write_out(id, outlet, self.events.clone())));
    }

    /// Duplicates the descriptor of a pipe output; `None` if it has no reader any more.
    pub(crate) fn copy_of(&self, id: u16) -> Option<OwnedFd> {
        self.writing.get(&id)?.upgrade()?.pipe()?.as_fd().try_clone_to_owned().ok()
    }

    /// Whether the guest can still write to this channel.
    pub(crate) fn writes(&self, id: u16) -> bool {
        self.outputs.get(id).is_some()
    }

    /// Pauses an output: the reader may already have got some of the next `parts` chunks through a peer channel.
    pub(crate) fn hold(&mut self, id: u16, parts: usize) {
        if let Some(output) = self.outputs.get(id) {
            output.backlog.hold(parts);
            self.held.insert(id, output);
        }
    }

    /// Drops the first `parts` chunks of a paused output, returns their credit, and writes the rest.
    pub(crate) fn resume(&mut self, id: u16, parts: usize) -> usize {
        self.held.remove(&id).map_or(0, |output| output.backlog.resume(parts))
    }

    /// See [`Outputs::write_now`]. The credit counts as unwritten until it is passed to [`Self::written`], like that of queued output.
    pub(crate) fn write_now(&mut self, id: u16, bytes: &mut Vec<u8>) -> usize {
        let credit = self.outputs.write_now(id, bytes);
        *self.unwritten.entry(id).or_default() += credit;
        credit
    }

    /// Queues output. False if the output is closed; a backlog over the limit closes it.
    pub(crate) fn write(&mut self, id: u16, bytes: &[u8]) -> bool {
        let Some(output) = self.outputs.get(id) else { return false };
        let Some(cost) = output.backlog.put(bytes) else {
            self.close_output(id);
            return false;
        };
        *self.unwritten.entry(id).or_default() += cost;
        true
    }

    /// Output that took `bytes` of the guest's credit has been written.
    pub(super) fn written(&mut self, id: u16, bytes: usize) {
        if let Some(left) = self.unwritten.get_mut(&id) {
            *left = left.saturating_sub(bytes);
        }
    }

    /// Whether all output of this channel has been written.
    pub(crate) fn is_written(&self, id: u16) -> bool {
        self.unwritten(id) == 0
    }

    /// Credit of this channel's unwritten output.
    pub(crate) fn unwritten(&self, id: u16) -> usize {
        self.unwritten.get(&id).copied().unwrap_or(0)
    }

    /// Pauses this output until `others` reports that the earlier output of other processes is written, or is dropped.
    pub(crate) fn follow(&self, id: u16, others: oneshot::Receiver<()>) {
        if let Some(output) = self.outputs.get(id) {
            output.backlog.hold(0);
            tokio::task::spawn_local(async move {
                let _ = others.await;
                output.backlog.resume(0);
            });
        }
    }

    /// Whether all output of the guest has been written.
    pub(crate) fn all_written(&self) -> bool {
        self.unwritten.values().all(|left| *left == 0)
    }

    /// Makes room for the unwritten output in its pipes and sockets. Returns whether any of them had not been enlarged before.
    pub(crate) fn enlarge(&self) -> bool {
        let enlarge =
            |(id, bytes): &(&u16, &usize)| self.writing.get(id).and_then(Weak::upgrade).is_some_and(|outlet| outlet.enlarge(**bytes));
        self.unwritten.iter().filter(|(_, bytes)| **bytes > 0).filter(enlarge).count() > 0
    }

    /// Whether only pipes and sockets have unwritten output.
    pub(crate) fn only_pipes_wait(&self) -> bool {
        self.is_written(TERMINAL)
    }

    /// Whether a reader at home is too far behind for a move. The limit is lower for automatic moves than for manual ones.
    pub(crate) fn is_behind(&self, manual: bool) -> bool {
        self.outputs.any(|backlog| if manual { backlog.is_full() } else { backlog.is_long() })
    }

    /// Closes an output that has no reader any more.
    pub(crate) fn close_output(&mut self, id: u16) {
        self.end_output(id);
        self.unwritten.remove(&id);
    }

    /// The guest has closed this output. Queued data is still written; then a socket is shut down for writing.
    pub(crate) fn end_output(&mut self, id: u16) {
        if let Some(output) = self.outputs.remove(id) {
            output.backlog.end();
        }
    }

    /// Queues the guest's new terminal settings: they apply to its subsequent output.
    pub(crate) fn set_modes(&mut self, modes: Modes) {
        if let Some(cost) = self.outputs.get(TERMINAL).and_then(|output| output.backlog.put_modes(modes)) {
            *self.unwritten.entry(TERMINAL).or_default() += cost;
        }
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        // The outputs and the tasks hold the files open, and readers at home get end-of-file only after the last close.
        self.outputs.clear();
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

#[cfg(test)]
mod tests {
    use mosix_runtime::sys;
    use rustix::pipe::{PipeFlags, fcntl_getpipe_size, pipe_with};

    use super::*;
    use crate::channels::ChannelEvent;

    #[tokio::test]
    async fn a_direct_write_before_the_report_of_a_queued_one_leaves_the_rest_unwritten() {
        let test = async {
            let (events, mut queue) = mpsc::channel(4);
            let mut writers = Writers::new(events);
            let (_reader, writer) = pipe_with(PipeFlags::NONBLOCK).unwrap();
            let room = fcntl_getpipe_size(&writer).unwrap();
            writers.add(1, Output::Stream(Rc::new(sys::watch(File::from(writer)).unwrap())));
            assert!(writers.write(1, &vec![0; room / 2]));
            let Some(Event::Channel(ChannelEvent::Written(_, late))) = queue.recv().await else { panic!("the backlog was not written") };
            let mut bytes = vec![0; room / 2 + 100];
            let credit = writers.write_now(1, &mut bytes);
            writers.written(1, credit);
            assert!(credit > 0 && !bytes.is_empty() && writers.write(1, &bytes));
            writers.written(1, late);
            assert!(!writers.is_written(1) && !writers.all_written());
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }

    #[tokio::test]
    async fn a_held_output_skips_what_its_reader_has_and_ends_after_the_rest() {
        let test = async {
            let (events, mut queue) = mpsc::channel(4);
            let mut writers = Writers::new(events);
            let (reader, writer) = pipe_with(PipeFlags::NONBLOCK).unwrap();
            writers.add_pipe(1, sys::watch(File::from(writer)).unwrap());
            writers.hold(1, 1);
            assert!(writers.write(1, b"seen") && writers.write(1, b"new"));
            writers.end_output(1);
            assert!(!writers.writes(1) && !writers.write(1, b"late") && writers.copy_of(1).is_some());
            let skipped = writers.resume(1, 1);
            writers.written(1, skipped);
            assert!(!writers.all_written() && writers.only_pipes_wait());
            let Some(Event::Channel(ChannelEvent::Written(1, credit))) = queue.recv().await else { panic!("the rest was not written") };
            writers.written(1, credit);
            assert!(writers.all_written() && writers.copy_of(1).is_none());
            assert_eq!(std::io::read_to_string(File::from(reader)).unwrap(), "new");
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
