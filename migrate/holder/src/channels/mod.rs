//! A guest's pipes and Unix sockets, and the connections that carry their data ([`links`]).
//!
//! Data normally passes through the agent, the guest task and home. [`Channels`] owns the shorter routes: [`input`] bypasses
//! the agent, [`data_path`] bypasses the guest task, and a [`peer_channel`] (opened by [`peer_connection`]) bypasses home.

pub(crate) mod data_path;
mod input;
pub(crate) mod lease_timer;
pub(crate) mod links;
pub(crate) mod peer_channel;
pub(crate) mod peer_connection;
pub(crate) mod sharers;

use std::rc::Rc;

use mosix_model::NodeId;
use mosix_protocol::agent::{FromAgent, ToAgent};
use tokio::sync::mpsc;

use self::data_path::Direct;
use self::input::Inputs;
use self::links::Links;
use self::peer_channel::{PeerChannelEvent, PeerChannels};

/// The channels of one guest. `E` is the event type of its task.
pub(crate) struct Channels<E> {
    peers: PeerChannels<E>,
    inputs: Rc<Inputs>,
    /// CRIU's name of each channel.
    keys: Vec<(u16, String)>,
}

impl<E: From<PeerChannelEvent> + 'static> Channels<E> {
    pub(crate) fn new(node: NodeId, events: mpsc::Sender<E>) -> Self {
        let inputs = Rc::<Inputs>::default();
        Self { peers: PeerChannels::new(node, inputs.clone(), events), inputs, keys: Vec::new() }
    }

    pub(crate) fn keys(&self) -> &[(u16, String)] {
        &self.keys
    }

    pub(crate) fn set_keys(&mut self, keys: Vec<(u16, String)>) {
        self.keys = keys;
    }

    pub(crate) fn peers(&mut self) -> &mut PeerChannels<E> {
        &mut self.peers
    }

    /// State for data that bypasses the guest task. Output cannot bypass it while a peer channel takes some of it.
    pub(crate) fn direct(&self, links: &Links) -> Direct {
        Direct { home: self.peers.has_no_outputs().then(|| links.home_sender()), inputs: self.inputs.clone() }
    }

    /// See [`Inputs::take`].
    pub(crate) fn take_inputs(&self, init: i32, ends: &[(u16, i32, u64)]) {
        self.inputs.take(init, ends);
    }

    /// The guest runs: allows peer channels.
    pub(crate) fn enable_direct_paths(&mut self, links: &Links) {
        if let Some(orders) = links.agent_sender() {
            self.peers.allow(orders);
        }
    }

    /// The guest is about to be stopped: from now on all input passes through home and the agent.
    pub(crate) async fn quiesce(&mut self, links: &Links) {
        self.inputs.close_all();
        self.peers.forbid();
        self.peers.reap(links).await;
    }

    /// Drops everything that keeps the agent or the guest's pipes alive. [`PeerChannels::reap`] must follow.
    pub(crate) fn close(&mut self) {
        self.inputs.close_all();
        self.peers.forbid();
    }

    /// Forwards a message of the agent to home, or to a peer channel.
    pub(crate) async fn on_agent_message(&mut self, message: FromAgent, links: &Links) {
        match message {
            FromAgent::Wants { id, bytes } => self.inputs.asked(id, bytes as usize),
            FromAgent::Eof { id } | FromAgent::Uncarried { id, .. } => self.inputs.close(id),
            _ => {}
        }
        self.peers.pass_on(message, links).await;
    }

    /// Executes an order of home for the agent, without the agent if possible.
    pub(crate) async fn deliver(&mut self, order: ToAgent, links: &Links) {
        let order = match order {
            ToAgent::Data { id, bytes } => {
                let left = self.inputs.put(id, bytes);
                if let Some(bytes) = self.inputs.ask(id) {
                    self.peers.pass_on(FromAgent::Wants { id, bytes }, links).await;
                }
                let Some(bytes) = left else { return };
                ToAgent::Data { id, bytes }
            }
            ToAgent::EndOfInput { id } | ToAgent::Closed { id } | ToAgent::Connect { id, .. } => {
                self.inputs.close(id);
                order
            }
            // The agent does not report when it has sent a signal, which later input must not overtake.
            ToAgent::Signal { .. } => {
                self.inputs.close_all();
                order
            }
            other => other,
        };
        links.tell_agent(order).await;
    }
}

#[cfg(test)]
mod tests {
    use mosix_home::Connection;
    use mosix_protocol::peer::FromHolder;

    use super::links::tests::messages_to_home;
    use super::*;

    fn output(byte: u8) -> FromAgent {
        FromAgent::Data { id: 1, bytes: vec![byte] }
    }

    /// Channels of a running guest, and the result of its attempt 5 to connect output 1 to a reader.
    async fn joining(stream: Option<Box<dyn Connection>>, links: &Links) -> (Channels<PeerChannelEvent>, PeerChannelEvent) {
        let (events, mut queue) = mpsc::channel(1);
        let mut channels = Channels::new(NodeId(1), events);
        channels.peers.allow(mpsc::channel(1).0);
        channels.peers.join(1, 5, Some(async { stream }), links).await;
        (channels, queue.recv().await.unwrap())
    }

    #[tokio::test]
    async fn output_that_a_peer_has_not_confirmed_returns_to_home_before_later_output() {
        let messages = messages_to_home(async |links| {
            let (ours, _theirs) = tokio::io::duplex(1 << 10);
            let (mut channels, reached) = joining(Some(Box::new(ours)), links).await;
            channels.peers.on(reached, links).await;
            assert!(channels.direct(links).home.is_none(), "output would bypass the peer channel");
            channels.on_agent_message(output(1), links).await;
            channels.quiesce(links).await;
            assert!(channels.direct(links).home.is_some());
            channels.on_agent_message(output(2), links).await;
        })
        .await;
        let [FromHolder::Joined { id: 1, number: 5 }, FromHolder::Returned { given: 0, parts, .. }, FromHolder::Agent(last)] =
            &messages[..]
        else {
            panic!("{messages:?}")
        };
        assert_eq!((parts.iter().map(|part| part.to_vec()).collect::<Vec<_>>(), last), (vec![vec![1]], &output(2)));
    }

    #[tokio::test]
    async fn a_failed_attempt_is_reported_to_home() {
        let messages = messages_to_home(async |links| {
            let (mut channels, reached) = joining(None, links).await;
            channels.peers.on(reached, links).await;
        })
        .await;
        assert!(matches!(messages[..], [FromHolder::Returned { id: 1, number: 5, given: 0, .. }]), "{messages:?}");
    }

    #[tokio::test]
    async fn no_peer_channel_starts_once_the_guest_is_about_to_be_stopped() {
        let messages = messages_to_home(async |links| {
            let (mut channels, reached) = joining(Some(Box::new(tokio::io::duplex(1).0)), links).await;
            channels.quiesce(links).await;
            channels.peers.on(reached, links).await;
            channels.on_agent_message(output(1), links).await;
        })
        .await;
        assert!(matches!(messages[..], [FromHolder::Agent(FromAgent::Data { .. })]), "{messages:?}");
    }
}
