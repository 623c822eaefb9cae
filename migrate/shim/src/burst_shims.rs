//! The placed jobs of one user and session of a home share a [guest shim](crate::guest_shim): starting one for each would add a tenth to a placement.
//!
//! The node's shim passes their offers over a socket, and the guest shim runs at least until that is closed. So no offer meets a shim that exits.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use mosix_runtime::Node;
use mosix_wire::transport::pass_descriptor;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::launch;

/// A shim gets no further offer after this time without one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of offers for one shim. It keeps the route of each guest until it exits.
const MAX_OFFERS: usize = 128;
/// Maximum number of shims that get offers, and of the offers that wait for one. Further jobs get a shim each.
const MAX_OPEN: usize = 32;

/// The queues of offers, by the address of a home and its number for the burst.
#[derive(Default)]
pub(crate) struct BurstShims(RefCell<BTreeMap<(IpAddr, u64), mpsc::Sender<TcpStream>>>);

impl BurstShims {
    /// Passes the connection with an offer to the shim of its burst.
    ///
    /// # Errors
    /// As [`launch::start`].
    pub(crate) async fn offer(&self, node: &Rc<Node>, burst: (IpAddr, u64), offer: TcpStream) -> Result<()> {
        match self.queue(node, burst).and_then(|queue| queue.try_reserve_owned().ok()) {
            Some(place) => drop(place.send(offer)),
            None => launch::start(node, offer).await?,
        }
        Ok(())
    }

    fn queue(&self, node: &Rc<Node>, burst: (IpAddr, u64)) -> Option<mpsc::Sender<TcpStream>> {
        let mut open = self.0.borrow_mut();
        open.retain(|_, queue| !queue.is_closed());
        if !open.contains_key(&burst) && open.len() < MAX_OPEN {
            let (queue, offers) = mpsc::channel(MAX_OPEN);
            let passing = pass_offers(node.clone(), offers);
            spawn_local(async { passing.await.inspect_err(|error| tracing::warn!("cannot accept a job of a burst: {error:#}")) });
            open.insert(burst, queue);
        }
        open.get(&burst).cloned()
    }
}

/// Starts a new shim whenever the last one is full or has been killed.
async fn pass_offers(node: Rc<Node>, mut offers: mpsc::Receiver<TcpStream>) -> Result<()> {
    let mut current: Option<(UnixStream, usize)> = None;
    while let Ok(Some(offer)) = timeout(IDLE_TIMEOUT, offers.recv()).await {
        if let Some((shim, passed)) = current.as_mut().filter(|(_, passed)| *passed < MAX_OFFERS)
            && pass_descriptor(shim, &offer).await.is_ok()
        {
            *passed += 1;
        } else {
            let shim = launch::start_for_burst(&node).await?;
            pass_descriptor(&shim, &offer).await?;
            current = Some((shim, 1));
        }
    }
    Ok(())
}
