//! Asks this node's policy whether it takes a guest, and holds the reservation until the guest runs with all its memory.

use std::time::{Duration, Instant};

use mosix_api::control::MemoryMode;
use mosix_model::Record;
use mosix_protocol::local::{Cause, MoveError};
use mosix_runtime::Node;
use mosix_runtime::scheduler::{Refusal, Reservation, closed_record};
use mosix_transfer::room;

use crate::processes::group::GuestGroup;

/// Added to the longest duration of a move for the lease of its reservation.
const LEASE_SLACK: Duration = Duration::from_secs(5);

/// The policy's answer to one offer.
#[derive(Default)]
pub(super) struct Admission {
    /// With the time of the offer.
    reservation: Option<(Reservation, Instant)>,
    /// This node's load record at the admission or refusal.
    record: Option<Record>,
}

impl Admission {
    /// Reserves room for the group, or returns the reason for the refusal.
    pub(super) async fn reserve(&mut self, group: &GuestGroup, takes: MemoryMode) -> Result<(), MoveError> {
        let node = group.node();
        let (name, offered) = (node.identity.name(), Instant::now());
        if node.closing.get() && !group.is_at_home() {
            return Err(MoveError::new(Cause::Refused, "the node takes no guests at present").context(name));
        }
        super::roles::check_offer(group).map_err(|error| error.context(name))?;
        room::expect(&node.config.state_dir, room::of_memory(takes, group.request.memory_bytes))
            .map_err(|why| MoveError::new(Cause::NoRoom, why).context(name))?;
        let lease = node.config.move_timeout() + node.config.copy_timeout() + LEASE_SLACK;
        let what = format!("{} (process {} of {})", group.process.comm, group.process.pid, group.home);
        match node.scheduler.admit(&group.request, what, lease).await {
            Ok((reservation, record)) => {
                self.reservation = Some((reservation, offered));
                self.record = Some(record);
                Ok(())
            }
            Err(Refusal { error, record }) => {
                self.record = record;
                Err(error.context(name))
            }
        }
    }

    /// This node's load record, for home.
    pub(super) fn record(&self, node: &Node) -> Record {
        self.record.clone().unwrap_or_else(|| closed_record(node.id(), node.features))
    }

    /// The guest runs: its reservation becomes load.
    pub(super) fn confirm(&mut self, memory_bytes: u64) {
        if let Some((reservation, offered)) = self.reservation.take() {
            reservation.arrived(memory_bytes, offered.elapsed().as_secs_f64());
        }
    }

    pub(super) fn cancel(&mut self) {
        self.reservation = None;
    }
}
