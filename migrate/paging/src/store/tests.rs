//! The store with the lenders' own bookkeeping, without a network.

use tokio::task::{JoinSet, LocalSet};

use super::*;
use crate::headroom::Headroom;
use crate::lender::loans::Loans;
use crate::wire::Reply;

/// Ends when it is dropped.
struct Lender {
    loans: Rc<RefCell<Loans>>,
    _lanes: JoinSet<()>,
}

impl Lender {
    fn join(store: &Store) -> Self {
        let ((place, lanes), loans, mut tasks) = (Place::new(Some("lender".into())), Rc::<RefCell<Loans>>::default(), JoinSet::new());
        loans.borrow_mut().limit_bytes = 1 << 30;
        store.places.borrow_mut().push(place);
        for mut calls in lanes {
            let loans = loans.clone();
            tasks.spawn_local(async move {
                while let Some(call) = calls.recv().await {
                    let answer = loans.borrow_mut().answer((0, 0), (call.request, call.contents.to_vec()), || Headroom::new(0, 1 << 30));
                    let _ = call.reply.send(answer.unwrap_or((Reply::Refused, Vec::new())));
                }
            });
        }
        Self { loans, _lanes: tasks }
    }

    fn is_empty(&self) -> bool {
        self.loans.borrow().lent_bytes() == 0
    }
}

async fn until(is_true: impl Fn() -> bool) {
    while !is_true() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn run(test: impl AsyncFnOnce(Rc<Store>)) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async { timeout(Duration::from_secs(60), test(Store::start())).await.unwrap() });
}

fn contents() -> Vec<u8> {
    [[1; PAGE], [2; PAGE], [1; PAGE]].concat()
}

async fn fill(store: &Rc<Store>) -> Vec<Slot> {
    until(|| store.room() == Room::Now).await;
    let slots = store.insert(&contents().chunks(PAGE).collect::<Vec<_>>()).unwrap();
    assert!(store.read(Lane::Fault, &slots).await == Some(contents()), "before they are written");
    until(|| store.unwritten.borrow().is_empty()).await;
    slots
}

#[test]
fn one_lender_without_a_disk_gets_no_page() {
    run(async |store| {
        let lender = Lender::join(&store);
        until(|| store.room() == Room::None && lender.is_empty()).await;
    });
}

#[test]
fn pages_outlive_all_lenders_that_end_in_turn_but_not_two_at_once() {
    run(async |store| {
        let mut lenders = [Lender::join(&store), Lender::join(&store)];
        let slots = fill(&store).await;
        for turn in 0..4 {
            lenders[turn % 2] = Lender::join(&store);
            assert!(store.read(Lane::Fault, &slots).await == Some(contents()));
            until(|| !lenders[turn % 2].is_empty() && store.single_bytes() == 0).await;
        }
        drop(lenders);
        assert!(store.read(Lane::Fault, &slots).await.is_none());
    });
}

#[test]
fn a_drained_lender_keeps_its_pages_until_another_one_has_them() {
    run(async |store| {
        let [drained, second] = [Lender::join(&store), Lender::join(&store)];
        let slots = fill(&store).await;
        drained.loans.borrow_mut().limit_bytes = 0;
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(!drained.is_empty());
        let third = Lender::join(&store);
        until(|| drained.is_empty()).await;
        drop(second);
        assert!(store.read(Lane::Fault, &slots).await == Some(contents()));
        store.sweep(std::iter::empty(), true);
        until(|| third.is_empty()).await;
    });
}

#[test]
fn a_damaged_copy_is_never_returned() {
    run(async |store| {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        if let Err(error) = store.add_disk(dir.path(), 1 << 30) {
            return println!("skipped: /var/tmp is no disk: {error}");
        }
        let lender = Lender::join(&store);
        let slots = fill(&store).await;
        lender.loans.borrow_mut().answer((0, 0), (write_request(&slots[..1]), vec![9; PAGE]), Headroom::default).unwrap();
        for _ in 0..2 * TRIAL_READS {
            assert!(store.read(Lane::Fault, &slots).await == Some(contents()));
        }
    });
}

#[test]
fn pages_that_no_copy_accepts_are_kept_until_another_place_has_them() {
    run(async |store| {
        let broken = [Lender::join(&store), Lender::join(&store)];
        until(|| store.room() == Room::Now).await;
        for lender in &broken {
            *lender.loans.borrow_mut() = Loans::default();
        }
        let slots = store.insert(&contents().chunks(PAGE).collect::<Vec<_>>()).unwrap();
        until(|| store.copies_of(slab_of(slots[0])).len() < 2).await;
        let _other = Lender::join(&store);
        until(|| store.unwritten.borrow().is_empty()).await;
        assert!(store.read(Lane::Fault, &slots).await == Some(contents()));
    });
}
