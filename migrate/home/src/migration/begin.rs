//! Checks an order, and prepares home for the move before anything is frozen.

use mosix_commit::{Event as On, Input, MigrationId};
use mosix_eligibility::eligible::{Channel, ChannelKind};
use mosix_eligibility::facts::{Sockets, has_arrays, has_semaphores};
use mosix_eligibility::program::Program;
use mosix_protocol::local::{Cause, MoveError};
use mosix_runtime::sys;
use mosix_sys::procfs;
use mosix_transfer::failure::classify;
use mosix_transfer::span;
use tracing::Instrument;

use super::{Migration, MigrationEvent};
use crate::channels::planned::changed;
use crate::deputy::DeputyTask;
use crate::network::{Network, users};
use crate::{Event, MoveOrder};

impl DeputyTask {
    pub(super) async fn begin(&mut self, mut order: MoveOrder) {
        // `mosixd` may not know of the last move yet, and a destination refuses a request that names itself as the source.
        if order.request.manual && !order.is_checkpoint() {
            order.request.source.node = self.info.borrow().node;
        }
        let rebuilds = self.choose_rebuild(&mut order);
        let obstacle = match self.obstacle(&order, rebuilds) {
            None => self.prepare(&order).await.err(),
            obstacle => obstacle,
        };
        if let Some(error) = obstacle {
            order.fail(error);
            self.over = (self.body.is_some() || self.splits.is_splitting()) && self.order().is_none() && self.machine.at_rest();
            return;
        }
        let (target, last) = (self.node.name_of(order.target), self.machine.migration_id());
        if let Some(dir) = order.checkpoint_dir() {
            self.home.saving.borrow_mut().insert(last.group, (order.request.id, dir.to_owned()));
        }
        if let Err(why) = self.watch_body() {
            order.fail(MoveError::failed(why));
            self.over = self.machine.at_rest();
            return;
        }
        let begin = if order.is_checkpoint() { Input::BeginCheckpoint { target } } else { On::Begin { target }.into() };
        let migration_id = MigrationId { epoch: last.epoch + 1, ..last };
        self.migration = Some(Migration::new(order, migration_id).with_rebuild(rebuilds.then(|| self.new_rebuild(migration_id))));
        self.info.borrow_mut().moving = true;
        self.step(migration_id, begin).instrument(span(migration_id)).await;
    }

    /// Why the order cannot be carried out at present.
    fn obstacle(&self, order: &MoveOrder, rebuilds: bool) -> Option<MoveError> {
        Some(if self.members.has_ended() {
            MoveError::failed("the process has just ended")
        } else if self.info.borrow().is_frozen {
            MoveError::transient("the cgroup of the process is frozen; thaw it first")
        } else if self.splits.is_in_progress() {
            MoveError::transient("a process of the group is being moved separately; try again in a moment")
        } else if let Some(why) = self.migration.as_ref().and_then(Migration::stub_error) {
            MoveError::failed(format!("the original process at home cannot become a stub yet (retrying every second): {why}"))
        } else if self.machine.lacks_pages() {
            MoveError::transient("the process is being moved already, and fetches the rest of its memory; try again later")
        } else if self.order().is_some() || !self.machine.at_rest() {
            MoveError::transient("the process is being moved already; try again in a moment")
        } else if self.members.root_ended() {
            MoveError::failed("the first process of the group has exited, and no other has taken its place")
        } else if let Some(why) = self.is_connected().filter(|_| order.is_checkpoint()) {
            MoveError::failed(why)
        } else if order.target == self.info.borrow().node && !order.is_checkpoint() && !rebuilds {
            let why = order.not_rebuilt.as_ref().map(|why| format!(", as a guest: {why}")).unwrap_or_default();
            MoveError::failed(format!("it runs on {} already{why}", self.node.name_of(order.target)))
        } else if self.channels.stdio().is_some_and(|stdio| stdio.writers.is_behind(order.request.manual)) {
            MoveError::transient("the output of the process waits for a slow reader at home; try again later")
        } else {
            return None;
        })
    }

    /// Why a checkpoint could not be restored: the group has connections that cannot be recreated. `None` if it has none.
    fn is_connected(&self) -> Option<String> {
        let is_locked = |channel: &&Channel| matches!(channel.kind, ChannelKind::Served { locks: true, .. });
        if let Some(end) = self.plan.channels.iter().find(is_locked).and_then(|channel| channel.fds.first()) {
            return Some(format!(
                "process {} has locked the file of descriptor {}, and a checkpoint cannot restore locks. `mosixctl park` can save it",
                end.pid, end.fd
            ));
        }
        let what = if self.plan.tty.is_some() {
            "a terminal".to_owned()
        } else if self.plan.has_network {
            "network sockets".to_owned()
        } else {
            let end = self.plan.channels.first()?.fds.first().map(|end| format!(" (descriptor {} of process {})", end.fd, end.pid));
            format!("a pipe, a socket or a shared file{}", end.unwrap_or_default())
        };
        Some(format!(
            "the process has {what}, which could not be recreated. Redirect its input and output to files of its own, e.g. with nohup"
        ))
    }

    /// Watches the body: if it is killed while frozen, no copy may live on elsewhere.
    ///
    /// # Errors
    /// The body cannot be watched because no descriptor is free.
    fn watch_body(&self) -> Result<(), String> {
        if self.body.is_none() {
            return Ok(());
        }
        let pidfd = match sys::process_descriptor(self.plan.root.pid) {
            Ok(pidfd) => Some(pidfd),
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => None,
            Err(error) => return Err(format!("this shim cannot watch the process: {error}")),
        };
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            if let Some(pidfd) = pidfd {
                tokio::select! { _ = pidfd.readable() => {}, () = events.closed() => return }
            }
            let _ = events.send(Event::Migration(MigrationEvent::BodyGone)).await;
        });
        Ok(())
    }

    /// A holder can act at home as each user ID of its guest.
    fn check_roles(&self, order: &MoveOrder) -> Result<(), MoveError> {
        let (members, target) = (self.node.identity.members(), self.node.name_of(order.target));
        if !members.has_roles() {
            return Ok(());
        }
        let statuses = self.plan.members().filter_map(|member| procfs::leader_text(member.pid, "status").ok());
        let uids = statuses.flat_map(|status| procfs::list::<u32>(procfs::field(&status, "Uid").unwrap_or_default()).collect::<Vec<_>>());
        let permit = |uid| members.permit(self.node.identity.name(), &target, uid);
        uids.chain([self.plan.root.uid]).try_for_each(permit).map_err(|why| MoveError::new(Cause::Unfit, why))
    }

    /// Opens home's ends of the channels, before anything is frozen.
    async fn prepare(&mut self, order: &MoveOrder) -> Result<(), MoveError> {
        self.check_roles(order)?;
        self.examine_surroundings(order).await?;
        let is_first_move = self.body.is_some() || self.splits.is_splitting();
        // A guest cannot have both the network and the copy of an array.
        let may_get_network = || !self.plan.members().any(|member| has_arrays(member.pid));
        let is_configured = is_first_move && self.node.config.moving.home_network && may_get_network();
        // Without the network, the first socket is a recall.
        let (root, state_dir) = (&self.plan.root, &self.node.config.state_dir);
        let expects_socket = || {
            users::contains(state_dir, &Program::of(root.pid.cast_unsigned(), &root.comm))
                || is_pool_with_sockets(root.ppid)
                || root.comm == mosix_sys::programs::JULIA
        };
        let is_useful = self.body.is_some() && !order.is_checkpoint() && expects_socket() && may_get_network();
        let filter = self.apply_site_rules(order, self.plan.has_network || is_configured || is_useful).await?;
        if self.channels.stdio().is_none() {
            let failed = |error: anyhow::Error| {
                if is_closed(&error) { changed() } else { classify(&error).context("cannot open the file descriptors of the process") }
            };
            // A container may lack these sockets of home.
            let sockets = if self.container.is_some() { &[][..] } else { &self.node.config.moving.sockets };
            self.channels.open(&self.plan, sockets, self.events.clone()).map_err(failed)?;
            self.files.open(&self.plan, &self.node, self.events.clone(), self.collector.clone()).map_err(failed)?;
            self.splits.channels_are_open(&mut self.plan, self.channels.stdio_mut());
        }
        if self.network.is_none() && (self.plan.has_network || is_configured && !filter.drops_outgoing) {
            let network = Network::open(&self.node, self.events.clone()).await;
            self.network = Some(network.map_err(|error| classify(&error).context("cannot prepare the network of the process"))?);
        } else if self.network.is_none() && is_useful && !filter.drops_outgoing {
            self.network = Network::open(&self.node, self.events.clone()).await.ok();
        } else if let Some(network) = &mut self.network {
            network.refresh_identity().await.map_err(|error| classify(&error).context("cannot read the addresses of home"))?;
        }
        if self.network.is_some() {
            self.info.borrow_mut().packet_filter.get_or_insert(filter);
        }
        Ok(())
    }
}

/// Whether the children of this process are workers that will probably open sockets, as those of dask do.
fn is_pool_with_sockets(pid: i32) -> bool {
    has_semaphores(pid) && Sockets::of(&[pid]).is_ok_and(|sockets| !sockets.own.is_empty())
}

/// Whether the process has just closed the descriptor that was to be duplicated, or has exited.
fn is_closed(error: &anyhow::Error) -> bool {
    let errors = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>()?.raw_os_error());
    errors.into_iter().any(|errno| [libc::ENOENT, libc::EBADF, libc::ESRCH].contains(&errno))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_child_that_has_exited_has_closed_its_descriptors() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        assert!(super::is_closed(&mosix_sys::sys::fd_of(child.id().cast_signed(), 2).unwrap_err().into()));
    }
}
