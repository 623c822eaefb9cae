//! Outputs: a write of the guest is acknowledged at once, and goes home behind it.
//!
//! Of each file one write is under way at a time. What comes meanwhile goes with the next one, in the order in which it was written. Whoever may see the file by
//! another way waits until home has all of it ([`WriteBehind::finish`]): who asks for its size, closes it, or takes or releases any lock, and so also who waits for a process to end.
//! So does each message of the guest to home ([`Fence`](crate::Fence)), and each change of another served file. In turn, an output waits for
//! earlier writes in such directories: its reader may open these files next.
//! Only writes for which home has [room](crate::holder::room) are taken. If home cannot write all the same, the rest is dropped, and the next call on the file tells why.

use std::collections::BTreeMap;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use crate::holder::connection::Home;
use crate::holder::order::counter::{Counted, Counter};
use crate::holder::room::{Key, SPARE_ATTRIBUTE, spare_bytes};
use crate::holder::server::Shown;
use crate::holder::shared::FolderTrees;
use crate::holder::write_queue::{Queued, Then, WriteQueue};
use crate::lock;
use crate::protocol::{CHUNK_BYTES, Done, Jump, Place, UserCall, What};
use crate::trees::protocol::User;

/// Most bytes of a file that home has not written yet. Whoever writes more waits.
const MAX_UNWRITTEN_BYTES: usize = 4 * CHUNK_BYTES as usize;

/// The outputs of a guest.
pub(crate) struct WriteBehind {
    home: Arc<Home>,
    outputs: BTreeMap<u16, Arc<Output>>,
}

struct Output {
    file: u16,
    state: Mutex<State>,
    /// These count this output while it has unwritten bytes.
    counters: OnceLock<Vec<Counter>>,
    trees: OnceLock<Weak<dyn FolderTrees>>,
}

#[derive(Default)]
struct State {
    queue: WriteQueue<Piece>,
    counted: Vec<Counted>,
    /// Why the guest's last writes were dropped.
    error: Option<i32>,
    /// A write has been answered with it. The kernel may have hidden that: of a long one it tells how much was written before. So the next one is, too.
    is_told: bool,
}

impl State {
    /// The result of a write.
    fn report(&mut self) -> Result<(), i32> {
        let Some(error) = self.error else { return Ok(()) };
        if std::mem::replace(&mut self.is_told, true) {
            self.error = None;
        }
        Err(error)
    }
}

struct Piece {
    at: Place,
    bytes: Vec<u8>,
}

impl Queued for Piece {
    fn bytes(&self) -> usize {
        self.bytes.len()
    }

    fn absorb(&mut self, next: &Self) -> bool {
        let is_next = match (self.at, next.at) {
            (Place::End | Place::Here(Some(Jump::End)), _) => next.at == self.at,
            (Place::Here(_), Place::Here(jump)) => jump.is_none(),
            (Place::At(start), Place::At(next)) => start + self.bytes.len() as u64 == next,
            _ => false,
        };
        (is_next && self.bytes() + next.bytes() <= CHUNK_BYTES as usize).then(|| self.bytes.extend_from_slice(&next.bytes)).is_some()
    }
}

impl Piece {
    /// What is left when so much has been written.
    fn rest(mut self, bytes: usize) -> Option<Self> {
        self.bytes.drain(..bytes.min(self.bytes.len()));
        self.at = match self.at {
            Place::End | Place::Here(Some(Jump::End)) => self.at,
            Place::Here(_) => Place::Here(None),
            Place::At(start) => Place::At(start + bytes as u64),
        };
        (!self.bytes.is_empty()).then_some(self)
    }
}

impl WriteBehind {
    pub(crate) fn new(files: &[Shown], home: Arc<Home>) -> Self {
        let outputs = files.iter().filter(|file| file.write_behind).map(|file| file.file);
        Self {
            home,
            outputs: outputs
                .map(|file| (file, Arc::new(Output { file, state: Mutex::default(), counters: OnceLock::new(), trees: OnceLock::new() })))
                .collect(),
        }
    }

    pub(crate) fn has(&self, file: u16) -> bool {
        self.outputs.contains_key(&file)
    }

    /// Call this before the first write.
    pub(crate) fn count_in(&self, counters: &[Counter]) {
        self.outputs.values().for_each(|output| drop(output.counters.set(counters.to_vec())));
    }

    /// Call this before the first write, too.
    pub(crate) fn follow(&self, trees: &Arc<dyn FolderTrees>) {
        self.outputs.values().for_each(|output| drop(output.trees.set(Arc::downgrade(trees))));
    }

    /// Whether home lacks a write.
    pub(crate) fn is_behind(&self) -> bool {
        self.outputs.values().any(|output| output.is_behind())
    }

    /// Whether a write of so many bytes by `user` belongs into [`Self::write`], which also reports the failure of an earlier one. May wait for home.
    pub(crate) fn takes(&self, file: u16, user: User, bytes: usize) -> bool {
        let Some(output) = self.outputs.get(&file) else { return false };
        let ask = || {
            let question = What::As(user, UserCall::GetAttribute(SPARE_ATTRIBUTE.into()));
            if let Done::Bytes(value) = self.home.ask(file, &question)? { Ok(value) } else { Err(libc::EIO) }
        };
        self.home.rooms.fit(Key::Description(file), bytes, || spare_bytes(ask())) || {
            self.finish(file);
            lock(&output.state).error.is_some()
        }
    }

    /// Takes what the guest writes; `then` learns when it may go on.
    pub(crate) fn write(&self, file: u16, at: Place, bytes: Vec<u8>, then: impl FnOnce(Result<(), i32>) + Send + 'static) {
        let Some(output) = self.outputs.get(&file) else { return then(Err(libc::EBADF)) };
        let mut state = lock(&output.state);
        if let error @ Err(_) = state.report() {
            drop(state);
            return then(error);
        }
        output.change(&mut state, |queue| queue.push(Piece { at, bytes }));
        let must_wait = state.queue.unfinished_bytes() > MAX_UNWRITTEN_BYTES;
        drop(state);
        if must_wait {
            let own = output.clone();
            output.when_written(Box::new(move || {
                let result = lock(&own.state).report();
                then(result);
            }));
        } else {
            then(Ok(()));
        }
        output.go_on(&self.home);
    }

    /// Waits until home has written all that the guest has until now.
    pub(crate) fn finish(&self, file: u16) {
        let Some(output) = self.outputs.get(&file) else { return };
        let (tell, done) = sync_channel(1);
        output.when_written(Box::new(move || tell.send(()).unwrap_or(())));
        let _ = done.recv();
    }

    /// The same for all outputs.
    pub(crate) fn finish_all(&self) {
        self.finish_others(None);
    }

    /// The same for all but one.
    pub(crate) fn finish_others(&self, own: Option<u16>) {
        self.outputs.iter().filter(|(file, output)| Some(**file) != own && output.is_behind()).for_each(|(file, _)| self.finish(*file));
    }

    /// Calls `then` when home has written all outputs up to now. Does not wait.
    pub(crate) fn when_finished(&self, then: impl FnOnce() + Send + 'static) {
        let after = |then: Then, output: Arc<Output>| -> Then { Box::new(move || output.when_written(then)) };
        self.outputs.values().filter(|output| output.is_behind()).cloned().fold(Box::new(then) as Then, after)();
    }

    /// Why something was not written, if nobody has been told.
    pub(crate) fn error(&self, file: u16) -> Option<i32> {
        lock(&self.outputs.get(&file)?.state).error.take()
    }
}

impl Output {
    fn is_behind(&self) -> bool {
        !lock(&self.state).queue.is_empty()
    }

    fn when_written(&self, then: Then) {
        let mut state = lock(&self.state);
        let last = state.queue.last();
        let ready = state.queue.when_done(last, then);
        drop(state);
        ready.into_iter().for_each(|then| then());
    }

    /// Changes the queue, and keeps the fence's count right.
    fn change<T>(&self, state: &mut State, act: impl FnOnce(&mut WriteQueue<Piece>) -> T) -> T {
        let was_empty = state.queue.is_empty();
        let result = act(&mut state.queue);
        if state.queue.is_empty() {
            state.counted.clear();
        } else if was_empty {
            state.counted.extend(self.counters.get().into_iter().flatten().map(Counted::new));
        }
        result
    }

    /// Has home write the next piece, if it has nothing to do.
    fn go_on(self: &Arc<Self>, home: &Arc<Home>) {
        let Some(piece) = lock(&self.state).queue.begin(|_| false).pop() else { return };
        let what = What::Write { at: piece.at, bytes: piece.bytes.clone() };
        let (output, home) = (self.clone(), home.clone());
        let send = move || {
            home.clone().ask_then(output.file, &what, move |result| {
                output.take_answer(piece, result).into_iter().for_each(|then| then());
                output.go_on(&home);
            });
        };
        match self.trees.get().and_then(Weak::upgrade) {
            Some(trees) => trees.flush(Box::new(send)),
            None => send(),
        }
    }

    fn take_answer(&self, piece: Piece, result: Result<Done, i32>) -> Vec<Then> {
        let mut state = lock(&self.state);
        if let Ok(Done::Count(count @ 1..)) = result {
            return self.change(&mut state, |queue| queue.finish(piece.rest(count as usize), |_| false));
        }
        (state.error, state.is_told) = (Some(result.err().unwrap_or(libc::EIO)), false);
        // What follows was meant for the place behind it.
        self.change(&mut state, |queue| queue.finish(None, |_| true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_follows_is_written_at_a_time() {
        let piece = |at, length| Piece { at, bytes: vec![0; length] };
        let absorbs = |at, next, length| piece(at, 10).absorb(&piece(next, length));
        assert!(absorbs(Place::Here(Some(Jump::To(5))), Place::Here(None), 7));
        assert!(!absorbs(Place::Here(None), Place::Here(Some(Jump::To(0))), 7));
        assert!(absorbs(Place::At(5), Place::At(15), 7) && !absorbs(Place::At(5), Place::At(5), 7));
        assert!(!absorbs(Place::Here(None), Place::Here(None), CHUNK_BYTES as usize));
        let rest = piece(Place::Here(Some(Jump::To(5))), 10).rest(4).unwrap();
        assert_eq!((rest.at, rest.bytes.len()), (Place::Here(None), 6));
    }
}
