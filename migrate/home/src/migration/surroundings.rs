//! What only an agent can recreate, and so only a move can carry: a container, and a polled io_uring.

use mosix_eligibility::{container, io_uring};
use mosix_protocol::agent::container::Container;
use mosix_protocol::local::MoveError;

use crate::MoveOrder;
use crate::deputy::DeputyTask;

impl DeputyTask {
    /// Notes both, or refuses the order.
    pub(super) async fn examine_surroundings(&mut self, order: &MoveOrder) -> Result<(), MoveError> {
        let (pid, goes_home) = (self.plan.root.pid, order.target == self.node.id());
        let stays = |why: &str| MoveError::failed(format!("{} (process {pid}) stays here: {why}", self.plan.root.comm));
        let is_in_container = mosix_sys::container::differs(pid, "mnt");
        self.has_polled_ring |= self.body.is_some() && self.plan.members().any(|member| io_uring::has_polled_ring(member.pid));
        if !is_in_container && !self.has_polled_ring {
            return Ok(());
        }
        let what = if is_in_container { "it runs in a container" } else { "it has an io_uring with a polling thread" };
        if order.is_checkpoint() {
            return Err(MoveError::failed(format!("process {pid} can move, but cannot be saved: {what}")));
        }
        if !is_in_container {
            return Ok(());
        }
        if self.has_polled_ring || !self.node.config.files.serves_all() {
            return Err(stays("a container moves only with the default of `files.home_trees`, and without a polled io_uring"));
        }
        let described = tokio::task::spawn_blocking(move || container::describe(pid)).await.unwrap_or_else(|error| Err(error.to_string()));
        self.container = Some(match described {
            Ok(container) => container,
            // At home the agent takes all from the stub.
            Err(_) if goes_home => Container::default(),
            Err(why) => return Err(stays(&format!("its container cannot move, because {why}"))),
        });
        Ok(())
    }
}
