//! The holder's end of a process stream: a guest is shown other processes of its home, and what it sends to them goes there.

use std::collections::BTreeSet;
use std::rc::Rc;

use anyhow::Result;
use mosix_engine::commit::MigrationId;
use mosix_guest::{ProcessNews, SentSignal};
use mosix_link::local::guests_dir;
use mosix_link::peer::{MAX_MESSAGE_BYTES, ProcessReply};
use mosix_node::routes;
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::guest::Event;
use crate::Host;

/// Signals that wait for a slow link. Further ones are lost, as if they had merged.
const MOST_SIGNALS: usize = 256;

/// Proxies on this node, shared among its guests. Each guest is shown one more, its parent.
const MAX_PROXIES: usize = 1024;

/// Leaves out processes for which one of `guests` has no room, beside those that it is `shown`. Home tells of the most important ones first.
fn limit(shown: &mut BTreeSet<i32>, news: &mut ProcessNews, guests: usize) {
    shown.retain(|pid| !news.ended.contains(pid));
    news.begun.truncate((MAX_PROXIES / guests.max(1)).saturating_sub(shown.len()).max(1));
    shown.extend(news.begun.iter().map(|process| process.pid));
}

/// Serves the home of a guest until the guest ends here. Closes the stream if there is no such guest.
pub async fn serve(host: &Rc<Host>, mut stream: Stream, home: &str, stamp: MigrationId) -> Result<()> {
    let events = {
        let guests = host.guests.borrow();
        let found = guests.get(&stamp.group).filter(|guest| guest.stamp == stamp && guest.info.borrow().home == home);
        let Some(guest) = found else { return Ok(()) };
        guest.events.clone()
    };
    frame::write_frame(&mut stream, &true).await?;
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (replies, mut queue) = mpsc::channel(MOST_SIGNALS);
    let guest = events.clone();
    // Reading must not be broken off in the middle. Ends with this function.
    let mut reading = JoinSet::new();
    let (host, mut shown) = (host.clone(), BTreeSet::new());
    reading.spawn_local(async move {
        while let Ok(mut news) = frame::read_frame::<ProcessNews>(&mut reader, MAX_MESSAGE_BYTES).await {
            limit(&mut shown, &mut news, host.guests.borrow().len().max(routes::shims(&guests_dir(&host.node.config.state_dir)).len()));
            // What home orders after the answer comes behind it in the guest's queue.
            let taken = guest.send(Event::Processes(news, Replies(replies.clone()))).await.is_ok();
            if !taken || replies.send(ProcessReply::Taken).await.is_err() {
                return;
            }
        }
    });
    loop {
        tokio::select! {
            reply = queue.recv() => match reply {
                Some(reply) => frame::write_frame(&mut writer, &reply).await?,
                None => return Ok(()),
            },
            Some(_) = reading.join_next() => return Ok(()),
            () = events.closed() => return Ok(()),
        }
    }
}

/// The way back to home.
#[derive(Clone)]
pub struct Replies(mpsc::Sender<ProcessReply>);

impl Replies {
    pub(super) fn send(&self, signal: SentSignal) {
        if self.0.try_send(ProcessReply::Signal(signal)).is_err() {
            tracing::warn!(?signal, "a signal of a guest is lost on its way home");
        }
    }
}

#[cfg(test)]
mod tests {
    use mosix_guest::HomeProcess;

    use super::*;

    #[test]
    fn guests_share_the_room_for_other_processes() {
        let process = |pid| HomeProcess { pid, ..HomeProcess::default() };
        let mut shown = BTreeSet::new();
        for (guests, more, allowed) in [(8, 0..100, 100), (8, 100..200, 128), (16, 200..210, 129), (100_000, 300..400, 130)] {
            limit(&mut shown, &mut ProcessNews { ended: Vec::new(), begun: more.map(process).collect() }, guests);
            assert_eq!(shown.len(), allowed);
        }
        limit(&mut shown, &mut ProcessNews { ended: (0..100).collect(), begun: Vec::new() }, 8);
        assert_eq!(shown.len(), 30);
    }
}
