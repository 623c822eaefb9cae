//! Advance reservations: before an automatic first move, the two schedulers agree on it without their shims. This is the target's side; the source's is
//! in [`crate::moves`].
//!
//! ```text
//! source                                     target
//!  | -- Opening::Record ------------------------> |
//!  | <------------------------------- Record ---- |
//!  | -- AdvanceRequest -------------------------> |  reserves room
//!  | <------------------------ AdvanceAnswer ---- |  until the offer comes, or the stream ends
//! ```
//!
//! An offer starts a shim on each node and examines the process again. When several nodes see the same idle CPU, all but one would do that in vain; here they
//! are refused at the cost of a connection. The offer is judged again, so no safety depends on this exchange: without an answer the
//! move just begins.

use std::time::Duration;

use anyhow::Result;
use mosix_policy::{NodeId, Reserved};
use mosix_protocol::peer::{AdvanceAnswer, AdvanceRequest, MAX_MESSAGE_BYTES};
use mosix_wire::frame;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::time::timeout;

use super::{Scheduler, admission};

/// Time for which room is reserved without an offer.
const HOLD_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers a load query of the member `peer`, and the request that may follow it.
///
/// # Errors
/// The record cannot be sent.
pub async fn answer(scheduler: &Scheduler, peer: NodeId, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Result<()> {
    frame::write_frame(&mut stream, &scheduler.record()).await?;
    let question = timeout(scheduler.node.config.connect_timeout(), frame::read_frame(&mut stream, MAX_MESSAGE_BYTES)).await;
    let Ok(Ok(AdvanceRequest { request, pid, comm })) = question else { return Ok(()) };
    // Nobody reserves for another home, and a late request must not release the room of its own offer.
    if request.home != peer || scheduler.ledger.borrow().holds(peer.0, request.id) {
        return Ok(());
    }
    let what = format!("{comm} (process {pid} of {})", scheduler.node.name_of(peer));
    let reserved = admission::reserve(scheduler, &request, &what, HOLD_TIMEOUT.as_secs_f64());
    if matches!(reserved, Ok(Reserved::New)) {
        scheduler.advances.borrow_mut().insert((peer.0, request.id));
    }
    let answer = reserved.map_or_else(|why| AdvanceAnswer::Refused(why.to_string()), |_| AdvanceAnswer::Reserved);
    if frame::write_frame(&mut stream, &answer).await.is_ok() && answer == AdvanceAnswer::Reserved {
        // The source sends nothing more.
        let _ = timeout(HOLD_TIMEOUT, stream.read_u8()).await;
    }
    if admission::release_advance(scheduler, &request) {
        scheduler.wake();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::{Ref, RefCell};
    use std::collections::BTreeMap;
    use std::pin::Pin;
    use std::rc::Rc;

    use mosix_api::control::Moved;
    use mosix_config::Config;
    use mosix_policy::{Features, Figures, Record, Request, Terms};
    use mosix_protocol::local::{Guest, MoveError, Process};
    use mosix_wire::cluster;
    use tokio::io::DuplexStream;
    use tokio::task::{JoinHandle, LocalSet, spawn_local};

    use super::*;
    use crate::migrator::{GuestFigures, Migration};
    use crate::{Admission, Migrator, Node, Orders, Recorder};

    /// A node without shims and without an event log.
    #[derive(Default)]
    struct Empty(RefCell<BTreeMap<i32, Process>>, RefCell<BTreeMap<u64, Guest>>);

    impl Migrator for Empty {
        fn migrate(&self, _: Migration) -> Pin<Box<dyn Future<Output = Result<Moved, MoveError>> + '_>> {
            Box::pin(async { Err(MoveError::failed("there is no shim")) })
        }
        fn request_hop(&self, _: u64, _: Option<u64>, _: NodeId, _: Request) -> bool {
            false
        }
        fn report(&self, _: u64, _: GuestFigures) {}
        fn processes(&self) -> Ref<'_, BTreeMap<i32, Process>> {
            self.0.borrow()
        }
        fn guests(&self) -> Ref<'_, BTreeMap<u64, Guest>> {
            self.1.borrow()
        }
        fn away(&self) -> usize {
            0
        }
        fn is_stopping(&self) -> bool {
            false
        }
    }

    impl Recorder for Empty {
        fn decided(&self, _: &str, _: Option<i32>, _: Option<u32>, _: &str) {}
        fn because(&self, _: u64, _: String) {}
        fn privately_because(&self, _: u64, _: String) {}
    }

    /// An idle node with one CPU.
    fn target() -> Rc<Scheduler> {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("cluster");
        cluster::init(&dir).unwrap();
        cluster::add(&dir, "target", "127.0.0.1:7660", &[]).unwrap();
        let config =
            Config::parse("name = \"target\"\ncluster_dir = \"/cluster\"\n[node]\ncpus = 1\nspeed = 1.0\n", &dir.join("mosixd.toml"))
                .unwrap();
        let (node, empty) = (Node::new(config, cluster::load(&dir, "target").unwrap()).unwrap(), Rc::new(Empty::default()));
        let scheduler = Scheduler::new(Rc::new(node), empty.clone(), empty, Orders::default()).unwrap();
        scheduler.measured.sample.borrow_mut().memory_total_bytes = 1 << 30;
        Rc::new(scheduler)
    }

    /// From a node with two processes on one CPU.
    fn request_of(home: u32) -> Request {
        let home = NodeId(home);
        Request {
            id: 1,
            source: Figures { node: home, speed: 1.0, cpus: 1, committed: 2, memory_total_bytes: 1 << 30, memory_used_bytes: 0 },
            home,
            cpus: 1,
            memory_bytes: 1 << 20,
            kappa: 0.0,
            manual: false,
            needs: Features::default(),
            apart_here: 0.0,
            apart_there: 0.0,
            terms: Terms::Faster,
        }
    }

    struct Exchange {
        answer: Option<AdvanceAnswer>,
        stream: DuplexStream,
        answering: JoinHandle<Result<()>>,
    }

    impl Exchange {
        async fn begin(target: &Rc<Scheduler>, peer: u32, request: Request) -> Self {
            let ((mut stream, theirs), target) = (tokio::io::duplex(4096), target.clone());
            let answering = spawn_local(async move { answer(&target, NodeId(peer), theirs).await });
            frame::read_frame::<Record>(&mut stream, MAX_MESSAGE_BYTES).await.unwrap();
            frame::write_frame(&mut stream, &AdvanceRequest { request, pid: 7, comm: "job".into() }).await.unwrap();
            Self { answer: frame::read_frame(&mut stream, MAX_MESSAGE_BYTES).await.ok(), stream, answering }
        }

        async fn end(self) {
            drop(self.stream);
            self.answering.await.unwrap().unwrap();
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn an_idle_cpu_is_reserved_for_one_node_until_it_hangs_up() {
        let (target, tasks) = (target(), LocalSet::new());
        let test = async {
            let first = Exchange::begin(&target, 101, request_of(101)).await;
            assert_eq!(first.answer, Some(AdvanceAnswer::Reserved));
            let second = Exchange::begin(&target, 102, request_of(102)).await;
            assert!(matches!(&second.answer, Some(AdvanceAnswer::Refused(why)) if why.contains("not run faster")), "{:?}", second.answer);
            second.end().await;
            assert_eq!(target.figures().committed, 1);
            first.end().await;
            assert_eq!(target.figures().committed, 0);
            assert_eq!(Exchange::begin(&target, 102, request_of(101)).await.answer, None, "for another home");
        };
        tasks.run_until(test).await;
    }

    #[tokio::test(flavor = "current_thread")]
    async fn the_offer_takes_the_room_over_and_keeps_it() {
        let (target, tasks) = (target(), LocalSet::new());
        let test = async {
            let advance = Exchange::begin(&target, 101, request_of(101)).await;
            let reservation = target.admit(&request_of(101), "job", 60.0).unwrap();
            advance.end().await;
            // A request that arrives after its offer changes nothing either.
            Exchange::begin(&target, 101, request_of(101)).await.end().await;
            assert_eq!(target.figures().committed, 1);
            drop(reservation);
            assert_eq!(target.figures().committed, 0);
        };
        tasks.run_until(test).await;
    }
}
