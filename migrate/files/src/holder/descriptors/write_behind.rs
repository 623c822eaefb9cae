//! Outputs: a write of the guest is acknowledged at once, and goes home behind it.
//!
//! Of each file one write is under way at a time. What comes meanwhile goes with the next one, in the order in which it was written. Whoever may see the file by
//! another way waits until home has all of it ([`WriteBehind::finish`]): who asks for its size, closes it, or takes or releases any lock, and so also who waits for a process to end.
//! So does each message of the guest to home ([`Fence`](crate::Fence)), and each change of a name in a served directory. In turn, an output waits for
//! earlier writes in such directories: its reader may open these files next.
//! If home cannot write, the rest is dropped, and the next call on the file tells why.

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::OwnedFd;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use crate::holder::connection::Home;
use crate::holder::server::Shown;
use crate::holder::shared::FolderTrees;
use crate::lock;
use crate::protocol::{CHUNK_BYTES, Done, Jump, Place, What};

/// Most bytes of a file that home has not written yet. Whoever writes more waits.
const MAX_UNWRITTEN_BYTES: usize = 4 * CHUNK_BYTES as usize;

type Then = Box<dyn FnOnce(Result<(), i32>) + Send>;
type Waiter = Box<dyn FnOnce() + Send>;

/// The outputs of a guest.
pub(crate) struct WriteBehind {
    home: Arc<Home>,
    outputs: BTreeMap<u16, Arc<Output>>,
}

struct Output {
    file: u16,
    state: Mutex<State>,
    /// The fence's eventfd, which counts this output while it has unwritten bytes.
    counter: OnceLock<Arc<OwnedFd>>,
    trees: OnceLock<Weak<dyn FolderTrees>>,
}

#[derive(Default)]
struct State {
    /// Those that home has not been asked to write.
    pieces: VecDeque<Piece>,
    /// Home is writing one.
    is_writing: bool,
    /// Length of all of them.
    bytes: usize,
    /// Why the guest's last writes were dropped.
    error: Option<i32>,
    /// A write has been answered with it. The kernel may have hidden that: of a long one it tells how much was written before. So the next one is, too.
    is_told: bool,
    /// Those who wait, each with the number of bytes that precede it. Later writes must not starve them.
    waiting: Vec<(usize, Waiter)>,
}

struct Piece {
    at: Place,
    bytes: Vec<u8>,
    /// Who wrote it, if that waits.
    writer: Option<Then>,
}

impl Piece {
    /// Whether a write at `at` can be done together with this one.
    fn goes_on(&self, at: Place, length: usize) -> bool {
        let is_next = match (self.at, at) {
            (Place::End | Place::Here(Some(Jump::End)), _) => at == self.at,
            (Place::Here(_), Place::Here(jump)) => jump.is_none(),
            (Place::At(start), Place::At(next)) => start + self.bytes.len() as u64 == next,
            _ => false,
        };
        is_next && self.writer.is_none() && self.bytes.len() + length <= CHUNK_BYTES as usize
    }

    /// What is left when so much has been written.
    fn skip(&mut self, bytes: usize) {
        self.bytes.drain(..bytes);
        self.at = match self.at {
            Place::End | Place::Here(Some(Jump::End)) => self.at,
            Place::Here(_) => Place::Here(None),
            Place::At(start) => Place::At(start + bytes as u64),
        };
    }
}

impl WriteBehind {
    pub(crate) fn new(files: &[Shown], home: Arc<Home>) -> Self {
        let outputs = files.iter().filter(|file| file.write_behind).map(|file| file.file);
        Self {
            home,
            outputs: outputs
                .map(|file| (file, Arc::new(Output { file, state: Mutex::default(), counter: OnceLock::new(), trees: OnceLock::new() })))
                .collect(),
        }
    }

    pub(crate) fn has(&self, file: u16) -> bool {
        self.outputs.contains_key(&file)
    }

    /// Call this before the first write.
    pub(crate) fn count_in(&self, counter: OwnedFd) {
        let counter = Arc::new(counter);
        self.outputs.values().for_each(|output| drop(output.counter.set(counter.clone())));
    }

    /// Call this before the first write, too.
    pub(crate) fn follow(&self, trees: &Arc<dyn FolderTrees>) {
        self.outputs.values().for_each(|output| drop(output.trees.set(Arc::downgrade(trees))));
    }

    /// Whether home lacks a write.
    pub(crate) fn is_behind(&self) -> bool {
        self.outputs.values().any(|output| lock(&output.state).bytes > 0)
    }

    /// Takes what the guest writes; `then` learns when it may go on.
    pub(crate) fn write(&self, file: u16, at: Place, bytes: Vec<u8>, then: impl FnOnce(Result<(), i32>) + Send + 'static) {
        let Some(output) = self.outputs.get(&file) else { return then(Err(libc::EBADF)) };
        let mut state = lock(&output.state);
        if let Some(error) = state.error {
            if std::mem::replace(&mut state.is_told, true) {
                state.error = None;
            }
            drop(state);
            return then(Err(error));
        }
        let unwritten = state.bytes + bytes.len();
        output.set_unwritten(&mut state, unwritten);
        if state.bytes > MAX_UNWRITTEN_BYTES {
            state.pieces.push_back(Piece { at, bytes, writer: Some(Box::new(then)) });
            drop(state);
        } else {
            match state.pieces.back_mut() {
                Some(last) if last.goes_on(at, bytes.len()) => last.bytes.extend_from_slice(&bytes),
                _ => state.pieces.push_back(Piece { at, bytes, writer: None }),
            }
            drop(state);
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
        self.outputs.keys().for_each(|file| self.finish(*file));
    }

    /// Calls `then` when home has written all outputs up to now. Does not wait.
    pub(crate) fn when_finished(&self, then: impl FnOnce() + Send + 'static) {
        let after = |then: Waiter, output: Arc<Output>| -> Waiter { Box::new(move || output.when_written(then)) };
        self.outputs.values().filter(|output| lock(&output.state).bytes > 0).cloned().fold(Box::new(then) as Waiter, after)();
    }

    /// Why something was not written, if nobody has been told.
    pub(crate) fn error(&self, file: u16) -> Option<i32> {
        lock(&self.outputs.get(&file)?.state).error.take()
    }
}

impl Output {
    fn when_written(&self, then: Waiter) {
        let mut state = lock(&self.state);
        if let unwritten @ 1.. = state.bytes {
            return state.waiting.push((unwritten, then));
        }
        drop(state);
        then();
    }

    fn set_unwritten(&self, state: &mut State, bytes: usize) {
        let before = std::mem::replace(&mut state.bytes, bytes);
        let _ = match (self.counter.get(), before, bytes) {
            (Some(counter), 0, 1..) => rustix::io::write(counter, &1_u64.to_ne_bytes()),
            (Some(counter), 1.., 0) => rustix::io::read(counter, &mut [0; 8]),
            _ => Ok(0),
        };
    }

    /// Has home write the next piece, if it has nothing to do.
    fn go_on(self: &Arc<Self>, home: &Arc<Home>) {
        let mut state = lock(&self.state);
        if state.is_writing {
            return;
        }
        let Some(piece) = state.pieces.pop_front() else { return };
        state.is_writing = true;
        drop(state);
        let what = What::Write { at: piece.at, bytes: piece.bytes.clone() };
        let (output, home) = (self.clone(), home.clone());
        let send = move || {
            home.clone().ask_then(output.file, &what, move |result| {
                output.take_answer(piece, result);
                let done: Vec<_> = lock(&output.state).waiting.extract_if(.., |(before, _)| *before == 0).collect();
                done.into_iter().for_each(|(_, then)| then());
                output.go_on(&home);
            });
        };
        match self.trees.get().and_then(Weak::upgrade) {
            Some(trees) => trees.flush(Box::new(send)),
            None => send(),
        }
    }

    fn take_answer(&self, mut piece: Piece, result: Result<Done, i32>) {
        let mut state = lock(&self.state);
        state.is_writing = false;
        let written = match result {
            Ok(Done::Count(count @ 1..)) => Ok((count as usize).min(piece.bytes.len())),
            Ok(_) => Err(libc::EIO),
            Err(error) => Err(error),
        };
        match written {
            Ok(count) => {
                let unwritten = state.bytes - count;
                self.set_unwritten(&mut state, unwritten);
                state.waiting.iter_mut().for_each(|(before, _)| *before = before.saturating_sub(count));
                piece.skip(count);
                if !piece.bytes.is_empty() {
                    return state.pieces.push_front(piece);
                }
                drop(state);
                piece.writer.into_iter().for_each(|writer| writer(Ok(())));
            }
            Err(error) => {
                // What follows was meant for the place behind it.
                let lost = std::iter::once(piece).chain(state.pieces.drain(..));
                let writers: Vec<Then> = lost.filter_map(|piece| piece.writer).collect();
                self.set_unwritten(&mut state, 0);
                state.waiting.iter_mut().for_each(|(before, _)| *before = 0);
                state.error = Some(error);
                state.is_told = !writers.is_empty();
                drop(state);
                writers.into_iter().for_each(|writer| writer(Err(error)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Jump;

    #[test]
    fn only_what_follows_is_written_at_a_time() {
        let piece = |at| Piece { at, bytes: vec![0; 10], writer: None };
        assert!(piece(Place::Here(Some(Jump::To(5)))).goes_on(Place::Here(None), 7));
        assert!(!piece(Place::Here(None)).goes_on(Place::Here(Some(Jump::To(0))), 7));
        assert!(piece(Place::At(5)).goes_on(Place::At(15), 7) && !piece(Place::At(5)).goes_on(Place::At(5), 7));
        assert!(!piece(Place::Here(None)).goes_on(Place::Here(None), CHUNK_BYTES as usize));
        let mut rest = piece(Place::Here(Some(Jump::To(5))));
        rest.skip(4);
        assert_eq!((rest.at, rest.bytes.len()), (Place::Here(None), 6));
    }
}
