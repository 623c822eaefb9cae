//! Bounds the connections whose peers are not known yet.
//!
//! Any user can open such a connection, and leave it idle. So a new one does not wait for a place: it ends the oldest.

use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use tokio::task::{AbortHandle, spawn_local};

/// The tasks that serve such connections, oldest first.
#[derive(Debug)]
pub struct Lobby {
    places: usize,
    tasks: VecDeque<(Weak<()>, AbortHandle)>,
}

/// A task counts, and can be aborted, until it drops this.
#[derive(Debug)]
pub struct Ticket(#[expect(dead_code, reason = "the lobby watches the count of references")] Rc<()>);

impl Lobby {
    /// One with room for so many connections.
    #[must_use]
    pub fn new(places: usize) -> Self {
        Self { places, tasks: VecDeque::new() }
    }

    /// Spawns the task for a new connection.
    pub fn spawn<F: Future<Output = ()> + 'static>(&mut self, serve: impl FnOnce(Ticket) -> F) {
        self.tasks.retain(|(ticket, _)| ticket.strong_count() > 0);
        if self.tasks.len() >= self.places {
            self.tasks.pop_front().into_iter().for_each(|(_, oldest)| oldest.abort());
        }
        let ticket = Rc::new(());
        self.tasks.push_back((Rc::downgrade(&ticket), spawn_local(serve(Ticket(ticket))).abort_handle()));
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_new_connection_ends_the_oldest_that_is_still_unknown() {
        let test = async {
            let (mut lobby, mut tasks) = (Lobby::new(2), Vec::new());
            for is_known in [true, false, false, false] {
                let (alive, watch) = oneshot::channel::<()>();
                lobby.spawn(async move |ticket| {
                    let _kept = (alive, (!is_known).then_some(ticket));
                    std::future::pending().await
                });
                tasks.push(watch);
                tokio::task::yield_now().await;
            }
            let has_ended = |task: &mut oneshot::Receiver<()>| task.try_recv() == Err(oneshot::error::TryRecvError::Closed);
            assert_eq!(tasks.iter_mut().map(has_ended).collect::<Vec<_>>(), [false, true, false, false]);
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
