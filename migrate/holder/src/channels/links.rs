//! The two connections of a guest task: to home, and to the guest's agent. Home's lease covers both.

use std::cell::Cell;
use std::time::Duration;

use mosix_protocol::agent::ToAgent;
use mosix_protocol::peer::{FromHolder, Lease, MAX_MESSAGE_BYTES, ToHolder};
use mosix_protocol::sender::Sender;
use mosix_runtime::agent::{Agent, Ending};
use mosix_runtime::pulse::{Pulse, boot_time};
use mosix_wire::frame;
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::lease_timer::LeaseTimer;

/// Dropping this closes the stream to home, once its queue is empty.
pub(crate) struct Links {
    to_home: Sender<FromHolder>,
    lease: Lease,
    pulse: Pulse,
    agent: Option<Agent>,
    /// The agent, after its socket was closed.
    ending: Option<Ending>,
}

impl Links {
    pub(crate) fn new(to_home: Sender<FromHolder>, lease: Lease, pulse: Pulse) -> Self {
        Self { to_home, lease, pulse, agent: None, ending: None }
    }

    pub(crate) fn lease(&self) -> Lease {
        self.lease
    }

    pub(crate) fn pulse(&self) -> &Pulse {
        &self.pulse
    }

    pub(crate) async fn tell_home(&self, message: FromHolder) {
        self.to_home.catch_up().await;
        self.to_home.send(&message);
    }

    pub(super) fn home_sender(&self) -> Sender<FromHolder> {
        self.to_home.clone()
    }

    /// Reads until home closes the stream, is silent, or is lost, and returns the reason. `to_event` handles a message, or converts it for
    /// `events`. Messages that arrive after the guest's end are dropped. Without a `timer`, the time of sleep does not count.
    pub(crate) fn listen<R: AsyncRead + Unpin, E, F: Fn(ToHolder) -> Option<E>>(
        &self,
        mut reader: R,
        (writer_task, timer): (AbortHandle, Option<LeaseTimer>),
        events: mpsc::Sender<E>,
        to_event: F,
    ) -> impl Future<Output = String> + use<R, E, F> {
        let (lease, pulse) = (self.lease, self.pulse.clone());
        async move {
            // `None` while the guest task takes no messages: home is not silent then.
            let listens_since = Cell::new(Some(boot_time()));
            let reading = async {
                loop {
                    match pulse.listen(lease.guest(), frame::read_frame(&mut reader, MAX_MESSAGE_BYTES)).await? {
                        _ if timer.as_ref().is_some_and(LeaseTimer::has_expired) => return None,
                        Ok(ToHolder::Beat) => {}
                        Ok(message) => {
                            if let Some(event) = to_event(message) {
                                listens_since.set(None);
                                let _ = events.send(event).await;
                                listens_since.set(Some(boot_time()));
                            }
                        }
                        Err(error) => return Some(error.to_string()),
                    }
                }
            };
            let renewing = async {
                let Some(timer) = &timer else { return std::future::pending().await };
                let mut end = Duration::MAX;
                loop {
                    let new = listens_since.get().unwrap_or_else(boot_time).max(pulse.last_heard()) + lease.agent();
                    if !timer.renew(std::mem::replace(&mut end, new), new) {
                        return None;
                    }
                    tokio::time::sleep(lease.beat()).await;
                }
            };
            let closed = tokio::select! { closed = reading => closed, expired = renewing => expired };
            closed.unwrap_or_else(|| {
                // The guest task may be waiting to send to home, and would not receive this event before TCP gives up.
                writer_task.abort();
                format!("home has been silent for {} ms", lease.guest().as_millis())
            })
        }
    }

    /// Sends heartbeats to `agent` while home's lease is valid, even if the guest task is blocked.
    pub(crate) fn forward_heartbeats(&self, agent: &Agent) {
        tokio::task::spawn_local(forward_heartbeats(agent.sender().downgrade(), self.lease, self.pulse.clone()));
    }

    pub(crate) fn set_agent(&mut self, agent: Agent) {
        self.agent = Some(agent);
    }

    pub(crate) fn has_agent(&self) -> bool {
        self.agent.is_some()
    }

    /// PID 1 of the guest's namespaces.
    pub(crate) fn init(&self) -> Option<i32> {
        self.agent.as_ref().and_then(Agent::init)
    }

    /// A sender for other tasks and threads. It keeps the agent alive.
    pub(crate) fn agent_sender(&self) -> Option<mpsc::Sender<ToAgent>> {
        self.agent.as_ref().map(Agent::sender)
    }

    pub(crate) async fn tell_agent(&self, order: ToAgent) {
        if let Some(agent) = &self.agent {
            agent.tell(order).await;
        }
    }

    /// Closes the agent's socket. The agent then exits, and the kernel kills everything in its PID namespace.
    pub(crate) fn dismiss_agent(&mut self) {
        if let Some(agent) = self.agent.take() {
            self.ending = Some(agent.end());
        }
    }

    /// The process of a dismissed agent, to wait for its exit.
    pub(crate) fn take_agent(&mut self) -> Option<Agent> {
        self.agent.take()
    }

    pub(crate) fn take_ending(&mut self) -> Option<Ending> {
        self.ending.take()
    }
}

async fn forward_heartbeats(agent: mpsc::WeakSender<ToAgent>, lease: Lease, pulse: Pulse) {
    // The sender is dropped before the sleep: an agent lives as long as a sender to it exists.
    while let Some(agent) = agent.upgrade() {
        if pulse.silence() < lease.guest() {
            // If the queue is full, the waiting orders serve as heartbeats.
            let _ = agent.try_send(ToAgent::Beat);
        }
        drop(agent);
        tokio::time::sleep(lease.beat()).await;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use tokio::io::duplex;

    use super::*;

    /// Returns the messages that `test` sends to home. The guest has no agent.
    pub(crate) async fn messages_to_home(test: impl AsyncFnOnce(&Links)) -> Vec<FromHolder> {
        let (to_home, queue) = mosix_protocol::sender::channel();
        tokio::task::LocalSet::new().run_until(test(&Links::new(to_home, Lease::new(1000), Pulse::default()))).await;
        let (ours, mut theirs) = duplex(1 << 16);
        queue.write(ours, FromHolder::Beat, Duration::from_secs(60)).await.unwrap();
        let mut messages = Vec::new();
        while let Ok(message) = frame::read_frame(&mut theirs, MAX_MESSAGE_BYTES).await {
            messages.push(message);
        }
        messages
    }

    #[tokio::test]
    async fn a_silent_home_ends_both_directions() {
        let links = Links::new(mosix_protocol::sender::channel().0, Lease::new(1000), Pulse::default());
        let (ours, mut theirs) = duplex(1 << 10);
        for message in [ToHolder::Beat, ToHolder::Commit] {
            frame::write_frame(&mut theirs, &message).await.unwrap();
        }
        let (writer, (events, mut queue)) = (tokio::spawn(std::future::pending::<()>()), mpsc::channel(2));
        assert_eq!(links.listen(ours, (writer.abort_handle(), None), events, Some).await, "home has been silent for 1000 ms");
        assert!(writer.await.unwrap_err().is_cancelled());
        assert!(matches!((queue.recv().await, queue.recv().await), (Some(ToHolder::Commit), None)));
    }
}
