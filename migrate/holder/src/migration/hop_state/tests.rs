//! Explores every order in which home, the sending thread and the arrival can report to the state machine.

use std::collections::{BTreeSet, HashSet};

use super::*;

/// Number of hops that home orders, and of its orders for the guest.
const HOPS: u32 = 2;
const ORDERS: i32 = 3;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Home {
    #[default]
    Idle,
    Ordered,
    AwaitsThawed,
    AwaitsReleased,
    Released,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Sender {
    #[default]
    Absent,
    Starting,
    Copying,
    Dumping,
    Detaching,
}

/// Events of the latest hop.
#[derive(Debug, Clone, Default)]
struct Seen {
    started: bool,
    freezing: bool,
    quiet: bool,
    body: bool,
    dumped: bool,
    failed: bool,
}

/// The machine and its environment.
#[derive(Debug, Clone, Default)]
struct World {
    machine: HopState,
    is_split: bool,
    is_filled: bool,
    home: Home,
    sender: Sender,
    seen: Seen,
    hops: u32,
    orders_sent: i32,
    /// Orders that were delivered or returned.
    orders_settled: i32,
}

fn hop_order() -> HopOrder {
    HopOrder {
        stamp: MigrationId { group: 1, epoch: 2 },
        target: "node2".into(),
        takes: MemoryMode::Images,
        needs: Features::default(),
        cpu: Features::default(),
    }
}

impl World {
    /// All worlds that one event leads to. Adds the kinds of the machine's actions to `kinds`.
    fn successors(&self, now: Instant, kinds: &mut BTreeSet<String>) -> Vec<Self> {
        let mut next = Vec::new();
        let mut event = |is_possible: bool, change: &dyn Fn(&mut Self), input: Option<Input>| {
            if is_possible {
                let mut world = self.clone();
                change(&mut world);
                for action in input.map(|input| world.machine.on(input)).unwrap_or_default() {
                    kinds.insert(format!("{action:?}").chars().take_while(char::is_ascii_alphabetic).collect());
                    world.execute(action);
                }
                world.check();
                next.push(world);
            }
        };
        let Self { home, sender, seen, .. } = self;
        if *sender == Sender::Starting {
            // The guest task takes no other event until the start has succeeded or failed.
            event(true, &|world| (world.sender, world.seen.started) = (Sender::Copying, true), Some(Input::Started));
            event(true, &|world| (world.sender, world.seen.failed) = (Sender::Absent, true), None);
        } else if *home != Home::Released {
            event(!self.is_filled, &|world| world.is_filled = true, Some(Input::Filled));
            event(true, &|_| {}, Some(Input::Stable));

            let order_hop = |world: &mut Self| (world.home, world.hops, world.seen) = (Home::Ordered, world.hops + 1, Seen::default());
            event(*home == Home::Idle && self.hops < HOPS, &order_hop, Some(Input::Ordered(hop_order())));
            event(self.orders_sent < ORDERS && (!seen.quiet || *home == Home::Idle), &Self::send_order, None);
            event(seen.freezing && !seen.quiet, &|world| world.seen.quiet = true, Some(Input::Quiet));
            event(*home == Home::Ordered, &|world| world.home = Home::AwaitsThawed, Some(Input::Thaw));
            event(*home == Home::Ordered && seen.dumped, &|world| world.home = Home::AwaitsReleased, Some(Input::Release));

            event(*sender == Sender::Copying, &|world| world.sender = Sender::Dumping, Some(Input::Stopping));
            let sent = Input::Sent(Dump { frozen_at: now, downtime: Downtime::default() });
            event(*sender == Sender::Dumping, &|world| (world.sender, world.seen.body) = (Sender::Detaching, true), Some(sent));
            let exit = |world: &mut Self| world.sender = Sender::Absent;
            event(*sender == Sender::Detaching, &exit, Some(Input::ThreadExited(Ok(()))));
            event(*sender != Sender::Absent, &exit, Some(Input::ThreadExited(Err(MoveError::failed("CRIU has failed")))));
        }
        next
    }

    fn send_order(&mut self) {
        let route = self.machine.route(ToAgent::Root { pid: self.orders_sent, pgid: 1 });
        self.orders_sent += 1;
        if self.seen.freezing && self.home != Home::Idle {
            assert_eq!(route, Route::Queued, "an order reaches a guest that is being stopped: {self:?}");
        } else {
            let Route::Deliver(order) = route else { panic!("an order does not reach a running guest: {self:?}") };
            self.settle(order);
        }
    }

    fn settle(&mut self, order: ToAgent) {
        assert_eq!(order, ToAgent::Root { pid: self.orders_settled, pgid: 1 }, "an order is lost, repeated or overtaken: {self:?}");
        self.orders_settled += 1;
    }

    fn execute(&mut self, action: Action) {
        let has_no_thread = self.sender == Sender::Absent;
        let is_allowed = match &action {
            Action::Start(_) => self.is_filled && self.home == Home::Ordered && !self.seen.started && !self.seen.failed,
            Action::SendFreezing => !self.seen.freezing,
            Action::Return(_) => self.seen.body && !self.seen.dumped,
            Action::SendDumped(_) => self.seen.body && self.seen.quiet && !self.seen.dumped && self.orders_settled == self.orders_sent,
            Action::ResetAttributes => has_no_thread && !self.seen.body,
            Action::SendDumpFailed { .. } => has_no_thread && !self.seen.body && self.home == Home::Ordered,
            Action::Disconnect => !has_no_thread && self.home == Home::AwaitsThawed,
            Action::Thaw | Action::Deliver(_) | Action::SendThawed => has_no_thread && self.home == Home::AwaitsThawed,
            Action::Release(dump) => dump.is_some() && self.home == Home::AwaitsReleased && (has_no_thread || !self.is_split),
        };
        assert!(is_allowed, "{action:?} in {self:?}");
        match action {
            Action::Start(_) => self.sender = Sender::Starting,
            Action::SendFreezing => self.seen.freezing = true,
            Action::Return(order) | Action::Deliver(order) => self.settle(order),
            Action::SendDumped(_) => self.seen.dumped = true,
            Action::SendDumpFailed { .. } => self.seen.failed = true,
            Action::SendThawed => self.home = Home::Idle,
            Action::Release(_) => self.home = Home::Released,
            Action::ResetAttributes | Action::Disconnect | Action::Thaw => {}
        }
    }

    /// Checks that nothing is left undone that no later event would cause.
    fn check(&self) {
        let is_over = matches!(self.home, Home::Idle | Home::Released);
        assert!(!is_over || self.orders_settled == self.orders_sent, "an order is lost: {self:?}");
        assert_eq!(self.machine.has_sent_body(), self.seen.body && !is_over, "{self:?}");
        assert_eq!(self.machine.release_waits(), self.home == Home::AwaitsReleased, "{self:?}");
        if self.home == Home::Ordered && self.seen.body && self.seen.quiet {
            assert!(self.seen.dumped, "home waits for the dump forever: {self:?}");
        }
        if self.sender == Sender::Absent && !is_over {
            assert_eq!(self.home, Home::Ordered, "home waits for an answer forever: {self:?}");
            assert!(!self.seen.started || self.seen.body || self.seen.failed, "home does not learn of a failure: {self:?}");
        }
    }
}

#[test]
fn the_invariants_hold_for_every_order_of_inputs() {
    let split = World { machine: HopState::of_split(), is_split: true, is_filled: true, ..World::default() };
    for start in [World::default(), split] {
        let (now, mut known, mut kinds) = (Instant::now(), HashSet::new(), BTreeSet::new());
        let mut open = vec![start];
        while let Some(world) = open.pop() {
            open.extend(world.successors(now, &mut kinds).into_iter().filter(|next| known.insert(format!("{next:?}"))));
        }
        assert_eq!(kinds.len(), 11, "an action was never reached: {kinds:?}");
    }
}

#[test]
fn a_full_queue_still_accepts_input_and_never_holds_a_kill() {
    let mut machine = HopState::default();
    machine.on(Input::Started);
    machine.on(Input::Stopping);
    assert_eq!(machine.route(ToAgent::Kill), Route::Deliver(ToAgent::Kill));
    for _ in 0..MAX_QUEUED {
        assert_eq!(machine.route(ToAgent::Pending), Route::Queued);
    }
    assert_eq!(machine.route(ToAgent::Pending), Route::Lost(ToAgent::Pending));
    assert_eq!(machine.route(ToAgent::EndOfInput { id: 0 }), Route::Queued);
}
