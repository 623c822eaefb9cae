//! The channels with real pipes. The test plays the guest, and [`FakeShim`] records the messages.

use std::fs::File;
use std::io::{Read, Write};

use anyhow::Result;
use mosix_criu::freezer::Freezer;
use mosix_protocol::agent::{ChannelSpec, DatagramSpec, Direction, FromAgent, INPUT_WINDOW_BYTES, OUTPUT_WINDOW_BYTES, Socket};

use super::relay::Relay;
use super::terminal::TerminalChannel;
use super::{Channels, OutputSink};
use crate::control::Sink;
use crate::network::datagrams::Datagrams;
use crate::network::listener::Listeners;

const ID: u16 = 1;

#[derive(Default)]
struct FakeShim {
    received: Vec<FromAgent>,
}

impl Sink for FakeShim {
    fn send(&mut self, message: FromAgent) -> Result<()> {
        assert!(!matches!(message, FromAgent::Data { .. }), "output bypasses the report of new processes");
        self.received.send(message)
    }
}

impl OutputSink for FakeShim {
    fn expect_output(&mut self) {}

    fn send_output(&mut self, message: FromAgent) -> Result<()> {
        self.received.send(message)
    }
}

/// Runs `test` with one pipe and the guest's end of it. Returns the messages to the shim.
fn with_pipe(direction: Direction, test: impl FnOnce(&mut Relay<'_, FakeShim>, File)) -> Vec<FromAgent> {
    let (mut datagrams, mut ends) = Datagrams::open(&DatagramSpec::default()).unwrap();
    let spec = ChannelSpec { id: ID, direction, key: "pipe:[1]".into(), place: None };
    let cgroup = tempfile::tempdir().unwrap();
    let mut relay = Relay {
        terminal: &mut TerminalChannel::default(),
        channels: &mut Channels::open(vec![spec], &mut ends).unwrap(),
        listeners: &mut Listeners::default(),
        datagrams: &mut datagrams,
        freezer: &Freezer::known(cgroup.path()),
        is_running: true,
        shim: FakeShim::default(),
    };
    test(&mut relay, ends.pop().unwrap().1.into());
    relay.shim.received
}

fn data(text: &str) -> FromAgent {
    FromAgent::Data { id: ID, bytes: text.into() }
}

#[test]
fn input_is_requested_only_for_a_running_guest() {
    let sent = with_pipe(Direction::Input, |relay, mut guest| {
        relay.is_running = false;
        relay.input(ID, b"one ".into()).unwrap();
        assert_eq!(relay.shim.received, []);
        relay.is_running = true;
        relay.input(ID, b"two".into()).unwrap();
        relay.close_input(ID).unwrap();
        let mut read = String::new();
        guest.read_to_string(&mut read).unwrap();
        assert_eq!(read, "one two");
    });
    assert!(matches!(sent[..], [FromAgent::Wants { id: ID, bytes }] if bytes as usize > INPUT_WINDOW_BYTES), "{sent:?}");
}

#[test]
fn output_of_a_split_process_is_complete_after_its_last_byte() {
    let sent = with_pipe(Direction::Output, |relay, mut guest| {
        relay.split_off(7, &[], Vec::new(), &[ID]).unwrap();
        guest.write_all(b"last\n").unwrap();
        relay.split_off(8, &[], Vec::new(), &[ID]).unwrap();
        assert!(relay.drain().unwrap());
    });
    let (took, emptied) = (|pid| FromAgent::Took { pid }, |pid| FromAgent::Emptied { pid, id: ID });
    assert_eq!(sent, [took(7), emptied(7), took(8), data("last\n"), emptied(8)]);
}

#[test]
fn only_a_frozen_guest_sends_beyond_its_credit() {
    let sent = with_pipe(Direction::Output, |relay, mut guest| {
        relay.channels.credits().for_each(|credit| credit.spend(OUTPUT_WINDOW_BYTES));
        guest.write_all(b"line\n").unwrap();
        assert!(!relay.drain().unwrap());
        assert_eq!(relay.shim.received, []);
        assert!(relay.drain_with_overdraft().unwrap());
        assert!(!relay.drain().unwrap());
        relay.grant(ID, OUTPUT_WINDOW_BYTES);
        assert!(relay.drain().unwrap());
    });
    assert_eq!(sent, [data("line\n")]);
}

#[test]
fn a_connection_to_an_unknown_listener_is_closed() {
    let socket = Socket { socket_type: libc::SOCK_STREAM, peer: (0, 0) };
    assert_eq!(with_pipe(Direction::Input, |relay, _| relay.connect(5, 6, socket).unwrap()), [FromAgent::Eof { id: 6 }]);
}
