//! Initial placement of new programs.
//!
//! The gossip window decides ([`mosix_policy::place`]). If no node in it has a free CPU, members outside of it are queried one at a time: a burst of new
//! programs fills all known nodes before gossip brings records of others.

use std::time::Instant;

use anyhow::Result;
use mosix_policy::{Affinity, Birthplace, Newborn, NodeId, Record, place_wanted};
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, Opening};
use mosix_wire::frame;
use mosix_wire::tls::Stream;

use super::Scheduler;

/// Maximum number of members queried for one program.
const MAX_QUERIES: usize = 8;

/// Chooses the node for a new program whose user wants `affinity`; the program counts there from now on. Programs that are excluded from automatic moves stay
/// here: a shell or `make` needs no CPU itself, and its children would be stuck wherever it is placed.
pub async fn birthplace(scheduler: &Scheduler, pid: i32, affinity: impl FnOnce() -> Affinity) -> NodeId {
    let exe = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let comm = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    if scheduler.node.config.automatic.left_alone(comm.trim_end(), &exe).is_some() {
        return scheduler.node.id();
    }
    let own = || Birthplace { figures: scheduler.figures(), stance: scheduler.constraints.stance.get() };
    let members: Vec<NodeId> = scheduler.node.identity.members().iter().map(|member| NodeId(member.id)).collect();
    for _ in 0..MAX_QUERIES {
        let unknown = {
            let (mut explorer, window, rng) =
                (scheduler.peers.explorer.borrow_mut(), scheduler.peers.window.borrow(), &mut *scheduler.node.rng.borrow_mut());
            explorer.next(&scheduler.params, &own(), &window, &members, scheduler.node.now_s(), rng)
        };
        let Some(unknown) = unknown else { break };
        match ask(scheduler, unknown).await {
            Ok(record) => scheduler.learn(record),
            Err(error) => tracing::debug!("{} does not tell how loaded it is: {error:#}", scheduler.node.name_of(unknown)),
        }
    }
    let own = own();
    let (affinity, newborn) = (crate::shares::with_roles(scheduler, pid, affinity()), Newborn::default());
    let (mut window, rng) = (scheduler.peers.window.borrow_mut(), &mut *scheduler.node.rng.borrow_mut());
    let chosen = place_wanted(&scheduler.params, &own, newborn, &affinity, &mut window, scheduler.node.now_s(), rng);
    if chosen == scheduler.node.id() {
        scheduler.ledger.borrow_mut().born(scheduler.node.now_s());
    }
    chosen
}

/// Queries a member for its current record, and notes the round-trip time.
///
/// # Errors
/// The member cannot be reached, or does not know this node.
pub async fn ask(scheduler: &Scheduler, member: NodeId) -> Result<Record> {
    Ok(query(scheduler, member).await?.0)
}

/// The same, and returns the open stream.
pub(crate) async fn query(scheduler: &Scheduler, member: NodeId) -> Result<(Record, Stream)> {
    let limit = scheduler.node.config.connect_timeout();
    let mut stream = scheduler.node.tls.connect(&scheduler.node.name_of(member), limit).await?;
    let asked = Instant::now();
    frame::write_frame(&mut stream, &Opening::Record).await?;
    let record = tokio::time::timeout(limit, frame::read_frame(&mut stream, MAX_MESSAGE_BYTES)).await??;
    let mut trips = scheduler.peers.trips.borrow_mut();
    trips.note(member, asked.elapsed(), Instant::now());
    stream.get_ref().0.shortest_round_trip().into_iter().for_each(|trip| trips.note_network(trip));
    Ok((record, stream))
}
