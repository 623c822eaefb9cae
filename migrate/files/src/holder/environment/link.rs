//! Requests in both directions between an environment and the server of one seat.

use std::collections::HashMap;
use std::io::BufReader;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::holder::requests::Then;
use crate::lock;
use crate::protocol::{Done, receive, send};

#[derive(Serialize, Deserialize)]
enum Message<R> {
    /// Without a number it gets no answer.
    Request(Option<u64>, R),
    Answer(u64, Result<Done, i32>),
}

/// One end. A thread of the guest has at most one request open, so the socket does not fill.
pub(crate) struct Link {
    socket: UnixStream,
    sending: Mutex<()>,
    /// `None` once the other end has gone.
    open: Mutex<Option<HashMap<u64, Then>>>,
    next: AtomicU64,
}

impl Link {
    pub(crate) fn new(socket: UnixStream) -> Arc<Self> {
        Arc::new(Self { socket, sending: Mutex::default(), open: Some(HashMap::new()).into(), next: AtomicU64::default() })
    }

    /// `then` gets `ESRCH` if the other end goes first.
    pub(crate) fn ask(&self, request: impl Serialize, then: Then) {
        let (id, mut guard) = (self.next.fetch_add(1, Ordering::Relaxed), lock(&self.open));
        let Some(open) = &mut *guard else {
            drop(guard);
            return then(Err(libc::ESRCH));
        };
        open.insert(id, then);
        drop(guard);
        self.send(&Message::Request(Some(id), request));
    }

    pub(crate) fn tell(&self, request: impl Serialize) {
        self.send(&Message::Request(None, request));
    }

    fn send(&self, message: &Message<impl Serialize>) {
        let _sending = lock(&self.sending);
        if send(&mut &self.socket, message).is_err() {
            // That ends `serve`, and with it the open requests.
            let _ = self.socket.shutdown(std::net::Shutdown::Both);
        }
    }

    /// Passes the other end's requests to `obey`, which must not block. Returns when that end has gone.
    pub(crate) fn serve<R: DeserializeOwned>(self: &Arc<Self>, mut obey: impl FnMut(R, Then)) {
        let mut messages = BufReader::new(&self.socket);
        while let Ok(message) = receive(&mut messages) {
            match message {
                Message::Request(id, request) => {
                    let link = self.clone();
                    obey(
                        request,
                        Box::new(move |result| id.into_iter().for_each(|id| link.send(&Message::<()>::Answer(id, result.clone())))),
                    );
                }
                Message::Answer(id, result) => {
                    let then = lock(&self.open).as_mut().and_then(|open| open.remove(&id));
                    then.into_iter().for_each(|then| then(result.clone()));
                }
            }
        }
        let open = lock(&self.open).take();
        open.into_iter().flatten().for_each(|(_, then)| then(Err(libc::ESRCH)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::holder::requests::result_of;

    #[test]
    fn requests_fail_when_the_other_end_has_gone() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (ours, theirs) = (Link::new(ours), Link::new(theirs));
        std::thread::scope(|scope| {
            scope.spawn(|| ours.serve(|(), _| panic!("nothing is asked of this end")));
            scope.spawn(|| {
                theirs.serve(|count: u32, then| match count {
                    0 => theirs.socket.shutdown(std::net::Shutdown::Both).unwrap(),
                    count => then(Ok(Done::Count(count + 1))),
                });
            });
            let ask = |count: u32| result_of(|then| ours.ask(count, then));
            assert_eq!([ask(1), ask(0), ask(1)], [Ok(Done::Count(2)), Err(libc::ESRCH), Err(libc::ESRCH)]);
        });
    }
}
