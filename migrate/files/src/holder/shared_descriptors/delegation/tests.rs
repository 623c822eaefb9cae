//! The guest's end of delegations, with a test in the part of home.

use std::os::unix::net::UnixStream;

use super::*;
use crate::protocol::{Answer, Ask, receive, send};

const KEY: Key = Key::Served(3);
const FILE: Description = Description::Served(3);
const OWNER: Owner = Owner::Process(7);

struct Coherent;

impl Coherence for Coherent {
    fn refresh(&self) {}
    fn flush(&self) {}
}

struct Bench {
    delegations: Arc<Delegations>,
    home: UnixStream,
}

fn lock_of(owner: Owner, kind: i32, start: i64, length: i64) -> Lock {
    Lock { owner, kind: kind as i16, start, length }
}

impl Bench {
    fn new() -> Self {
        let (ours, home) = UnixStream::pair().unwrap();
        Self { delegations: Delegations::new(Arc::new(Home::new(ours, BTreeMap::new()).unwrap())), home }
    }

    fn route(&self, call: LockCall) -> Receiver<Route> {
        let (tell, routed) = channel();
        self.delegations.route(KEY, call, move |route| tell.send(route).unwrap());
        routed
    }

    fn ticket(&self, lock: Lock) -> Ticket {
        let Route::Home(ticket) = self.route(LockCall::Set(FILE, lock)).recv().unwrap() else { panic!("{lock:?} was granted locally") };
        ticket
    }

    fn is_local(&self, call: LockCall) -> bool {
        matches!(self.route(call).recv().unwrap(), Route::Local)
    }

    fn is_delegated(&self) -> bool {
        self.delegations.with(KEY, |file| file.is_delegated())
    }

    fn unlock_until_it_asks(&self) {
        while !self.is_delegated() {
            self.ticket(lock_of(OWNER, libc::F_UNLCK, 0, 0)).done(Coherent);
        }
    }

    /// The next question that is not a report.
    fn question(&mut self) -> Ask {
        let mut questions = std::iter::repeat_with(|| receive::<Ask>(&mut self.home).unwrap());
        questions.find(|ask| !matches!(ask.what, What::Delegation(_, Delegation::Used(_)))).unwrap()
    }

    fn expect(&mut self, what: &What, result: Result<Done, i32>) {
        let ask = self.question();
        assert_eq!(&ask.what, what);
        send(&mut self.home, &Answer { id: ask.id, result }).unwrap();
    }

    /// Returns with a cover of this kind, and the number of the question whose answer recalls it.
    fn delegated(kind: i32) -> (Self, u64) {
        let mut bench = Self::new();
        bench.unlock_until_it_asks();
        bench.expect(&What::Delegation(None, Delegation::Take(OWNER)), Ok(Done::Delegated(lock_of(OWNER, kind, 0, 0))));
        let recall = bench.question();
        assert_eq!(recall.what, What::Delegation(None, Delegation::AwaitRecall));
        (bench, recall.id)
    }

    fn expect_return(&mut self, reductions: &[Lock]) {
        self.expect(&What::Delegation(None, Delegation::Return(reductions.to_vec())), Ok(Done::Nothing));
    }
}

#[test]
fn a_recall_leaves_home_with_the_locks_that_were_granted() {
    let (mut bench, recall) = Bench::delegated(libc::F_WRLCK);
    let shared = lock_of(OWNER, libc::F_RDLCK, 10, 5);
    assert!(bench.is_local(LockCall::Set(FILE, shared)));
    assert!(bench.is_local(LockCall::Test(FILE, lock_of(OWNER, libc::F_WRLCK, 0, 0))));
    send(&mut bench.home, &Answer { id: recall, result: Ok(Done::Nothing) }).unwrap();
    bench.expect_return(&[lock_of(OWNER, libc::F_UNLCK, 0, 10), shared, lock_of(OWNER, libc::F_UNLCK, 15, 0)]);
    assert!(!bench.is_local(LockCall::Set(FILE, shared)));
}

#[test]
fn what_the_cover_does_not_decide_waits_until_it_is_returned() {
    for call in [
        LockCall::Close,
        LockCall::Set(FILE, lock_of(Owner::Process(8), libc::F_RDLCK, 0, 1)),
        LockCall::Set(FILE, lock_of(Owner::Description, libc::F_RDLCK, 0, 1)),
        LockCall::Set(Description::Served(4), lock_of(OWNER, libc::F_RDLCK, 0, 1)),
        LockCall::Test(FILE, lock_of(OWNER, libc::F_WRLCK, 0, 1)),
    ] {
        let (mut bench, _) = Bench::delegated(libc::F_RDLCK);
        let routed = bench.route(call);
        let ask = bench.question();
        assert_eq!(ask.what, What::Delegation(None, Delegation::Return(vec![lock_of(OWNER, libc::F_UNLCK, 0, 0)])));
        assert!(routed.try_recv().is_err(), "{call:?}");
        send(&mut bench.home, &Answer { id: ask.id, result: Ok(Done::Nothing) }).unwrap();
        assert!(matches!(routed.recv().unwrap(), Route::Home(_)), "{call:?}");
    }
}

#[test]
fn an_unused_delegation_is_returned() {
    let (mut bench, _) = Bench::delegated(libc::F_WRLCK);
    bench.expect_return(&[lock_of(OWNER, libc::F_UNLCK, 0, 0)]);
    bench.delegations.return_all();
    assert!(!bench.is_delegated());
}

#[test]
fn none_is_asked_for_while_the_locks_of_the_owner_are_unknown() {
    let bench = Bench::new();
    let (unlock, other) = (lock_of(OWNER, libc::F_UNLCK, 0, 0), lock_of(OWNER, libc::F_WRLCK, 0, 1));
    for _ in 0..100 {
        bench.ticket(lock_of(OWNER, libc::F_UNLCK, 0, 5)).done(Coherent);
        let (first, second) = (bench.ticket(unlock), bench.ticket(other));
        second.done(Coherent);
        first.done(Coherent);
        let (first, second) = (bench.ticket(other), bench.ticket(unlock));
        first.done(Coherent);
        second.done(Coherent);
        assert!(!bench.is_delegated());
    }
    assert!(!bench.is_local(LockCall::Close));
    assert!(lock(&bench.delegations.files).is_empty(), "a closed file is forgotten");
}
