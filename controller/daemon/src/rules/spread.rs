//! Tells the nodes that run processes of this home what their users want: a holder balances its guests itself.
//!
//! Each message has all of a holder's guests for whom any rule holds, and those that a rule draws there. It is repeated now and then, since the holder's `mosixd` forgets it when it is restarted.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use mosix_policy::{Affinity, NodeId};
use mosix_protocol::peer::Opening;
use mosix_wire::frame;
use tokio::task::JoinSet;

use super::Rules;

/// Between two messages with the same content, and after one that did not arrive.
const AGAIN: Duration = Duration::from_secs(10);
/// Guests of which one message tells. Of more on one node some are moved without regard to rules.
const MAX_GUESTS: usize = 4096;
/// Length of the answer `true`.
const ANSWER_BYTES: usize = 1;

type Guests = BTreeMap<u64, Affinity>;

/// What a node was told last.
struct Told {
    /// `None`: it did not answer.
    guests: Option<Guests>,
    at: Instant,
}

/// Goes on as long as the daemon lives.
pub(super) async fn run(rules: Rc<Rules>) {
    let mut told: BTreeMap<NodeId, Told> = BTreeMap::new();
    // Each node has at most one call, so messages keep their order. A node that is down delays no other.
    let (mut calls, mut called) = (JoinSet::new(), BTreeSet::new());
    loop {
        let wanted = rules.away.borrow().clone();
        let all: BTreeSet<NodeId> = wanted.keys().chain(told.keys()).copied().collect();
        for id in all {
            let guests = wanted.get(&id).cloned().unwrap_or_default();
            if is_due(&guests, told.get(&id)) && called.insert(id) {
                let rules = rules.clone();
                calls.spawn_local(async move {
                    let result = tell(&rules, id, &guests).await;
                    (id, guests, result)
                });
            }
        }
        tokio::select! {
            () = tokio::time::sleep(AGAIN) => {}
            () = rules.news.notified() => {}
            Some(Ok((id, guests, result))) = calls.join_next() => {
                if let Err(error) = &result {
                    tracing::debug!("{} does not learn of rules: {error:#}", rules.node.name_of(id));
                }
                called.remove(&id);
                // A node that has confirmed an empty list needs no repetition.
                if result.is_ok() && guests.is_empty() {
                    told.remove(&id);
                } else {
                    told.insert(id, Told { guests: result.is_ok().then_some(guests), at: Instant::now() });
                }
            }
        }
    }
}

fn is_due(wanted: &Guests, told: Option<&Told>) -> bool {
    match told {
        None => !wanted.is_empty(),
        Some(Told { guests: Some(guests), .. }) if guests != wanted => true,
        Some(Told { at, .. }) => at.elapsed() >= AGAIN,
    }
}

async fn tell(rules: &Rules, id: NodeId, guests: &Guests) -> Result<()> {
    let limit = rules.node.config.connect_timeout();
    let mut stream = rules.node.tls.connect(&rules.node.name_of(id), limit).await?;
    let list = guests.iter().take(MAX_GUESTS).map(|(group, affinity)| (*group, affinity.clone())).collect();
    let asking = async {
        frame::write_frame(&mut stream, &Opening::Affinities(list)).await?;
        frame::read_frame(&mut stream, ANSWER_BYTES).await
    };
    if !tokio::time::timeout(limit, asking).await.context("the node does not answer")?? {
        bail!("the node rejected the rules");
    }
    Ok(())
}
