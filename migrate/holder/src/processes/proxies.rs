//! The holder's end of a process stream: a guest sees proxies of its home's other processes, and its signals to them are forwarded home.

use std::collections::BTreeSet;
use std::rc::Rc;

use anyhow::Result;
use mosix_commit::MigrationId;
use mosix_protocol::agent::{ProcessNews, SentSignal};
use mosix_protocol::local::guests_dir;
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, ProcessReply};
use mosix_runtime::routes;
use mosix_runtime::shared_connections::Connection;
use mosix_wire::frame;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::Host;
use crate::task::Event;

/// Maximum number of signals queued for a slow link. Further ones are dropped, as if they had merged.
const MAX_SIGNALS: usize = 256;

/// Maximum number of proxies on this node, divided among its guests. Each guest also sees its parent.
const MAX_PROXIES: usize = 1024;

/// Drops new processes that exceed the quota of one of `guests` guests, counting those already `shown`. Home lists the most important ones first.
fn limit(shown: &mut BTreeSet<i32>, news: &mut ProcessNews, guests: usize) {
    shown.retain(|pid| !news.ended.contains(pid));
    news.begun.truncate((MAX_PROXIES / guests.max(1)).saturating_sub(shown.len()).max(1));
    shown.extend(news.begun.iter().map(|process| process.pid));
}

/// Serves a guest's process stream until the guest ends here. Closes the stream if there is no such guest.
///
/// # Errors
/// Writing to the stream fails.
pub async fn serve(host: &Rc<Host>, mut stream: impl Connection + 'static, home: &str, stamp: MigrationId) -> Result<()> {
    let events = {
        let guests = host.guests.borrow();
        let found = guests.get(&stamp.group).filter(|guest| guest.stamp == stamp && guest.info.borrow().home == home);
        let Some(guest) = found else { return Ok(()) };
        guest.events.clone()
    };
    frame::write_frame(&mut stream, &true).await?;
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (replies, mut queue) = mpsc::channel(MAX_SIGNALS);
    let guest = events.clone();
    // A separate task, because reading a frame is not cancellation-safe. It ends with this function.
    let mut reading = JoinSet::new();
    let (host, mut shown) = (host.clone(), BTreeSet::new());
    reading.spawn_local(async move {
        while let Ok(mut news) = frame::read_frame::<ProcessNews>(&mut reader, MAX_MESSAGE_BYTES).await {
            limit(&mut shown, &mut news, host.guests.borrow().len().max(routes::shims(&guests_dir(&host.node.config.state_dir)).len()));
            // Queue before acknowledging, so that home's later orders follow this event in the guest's queue.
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

/// Sender for a guest's signals to other processes at home.
#[derive(Clone)]
pub struct Replies(mpsc::Sender<ProcessReply>);

impl Replies {
    pub(crate) fn send(&self, signal: SentSignal) {
        if self.0.try_send(ProcessReply::Signal(signal)).is_err() {
            tracing::warn!(?signal, "a signal of a guest is lost on its way home");
        }
    }
}

#[cfg(test)]
mod tests {
    use mosix_protocol::agent::HomeProcess;

    use super::*;

    #[test]
    fn the_proxy_limit_is_divided_among_guests() {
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
