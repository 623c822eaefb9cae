//! Moves that the holder requests: its policy prefers another node for the guest, or it evicts the guest.

use mosix_model::NodeId;
use mosix_protocol::local::Cause;
use mosix_protocol::peer::ToHolder;

use super::order::Goal;
use crate::deputy::DeputyTask;
use crate::{MoveOrder, request_to_come_home};

impl DeputyTask {
    /// The holder's policy wants the guest on another node: home moves it, and reports a failure.
    pub(crate) async fn wish(&mut self, target: NodeId, request: mosix_model::Request) {
        let (reply, answer) = tokio::sync::oneshot::channel();
        self.begin(MoveOrder::new(target, request, Goal::Move(reply))).await;
        let Some(holder) = self.holder.link() else { return };
        let messages = holder.sender();
        let (node, from, pid) = (self.node.clone(), self.info.borrow().node, self.plan.root.pid as u64);
        tokio::task::spawn_local(async move {
            let error = match answer.await {
                // The former holder learns of a success by the release.
                Ok(Ok(_)) | Err(_) => return,
                Ok(Err(error)) => error,
            };
            let refused = error.cause == Cause::Refused;
            let why = format!("{} requested a move to {}: {}", node.name_of(from), node.name_of(target), error.why);
            node.scheduler.note(if refused { "refused" } else { "stays" }, pid, why);
            messages.send(&ToHolder::WishDone { key: None, target: target.0, error });
        });
    }

    /// The holder evicts the guest, which returns home.
    pub(crate) async fn evict(&mut self, why: String) {
        tracing::info!(pid = self.plan.root.pid, "comes home: {why}");
        let request = request_to_come_home(&self.node, &self.info.borrow(), self.machine.migration_id().epoch);
        self.wish(self.node.id(), request).await;
    }
}
