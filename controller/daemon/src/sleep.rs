//! Guests that cannot leave before the node sleeps are frozen. They run again only when their homes have been heard, because a home may have
//! given its guest up meanwhile, and started the job again.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_config::Config;
use mosix_protocol::peer::Lease;
use mosix_sys::cgroup::Cgroup;
use mosix_sys::guest_tracer;
use mosix_sys::waits::repeat_waits;
use tokio::task::{spawn_blocking, spawn_local};

use crate::shims::Shims;

/// A guest that takes longer waits in the kernel, and stops before it runs its own code again.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Sleep {
    /// `None` if the shims are in the guests' cgroup, too.
    guests: Option<Cgroup>,
    shims: Rc<Shims>,
    /// After this time the guests of a shim that does not answer have lost their leases.
    patience: Duration,
    /// The number of freezes, so that a late thaw does not undo the next one.
    freezes: Cell<u64>,
}

impl Sleep {
    pub(crate) fn new(config: &Config, shims: &Rc<Shims>) -> Self {
        let guests = config.cgroup_roots().ok().filter(|roots| !roots.home.starts_with(&roots.guests));
        let patience = Lease::new(config.timing.lease_ms).home();
        Self { guests: guests.map(|roots| Cgroup::new(roots.guests)), shims: shims.clone(), patience, freezes: Cell::new(0) }
    }

    pub(crate) async fn freeze(&self, uid: u32) -> Result<()> {
        ensure!(uid == 0, "only root may suspend a node");
        let Some(guests) = self.guests.clone() else { return Ok(()) };
        self.freezes.update(|count| count + 1);
        guests.freeze().context("cannot freeze the guests")?;
        Ok(spawn_blocking(move || guests.wait_frozen(FREEZE_TIMEOUT).map(drop)).await??)
    }

    /// Begins to thaw the guests, if they are frozen.
    pub(crate) fn wake(self: &Rc<Self>) {
        let Some(guests) = self.guests.clone().filter(|guests| guests.is_freezing().unwrap_or(false)) else { return };
        let (own, freeze) = (self.clone(), self.freezes.get());
        spawn_local(async move {
            let _ = tokio::time::timeout(own.patience, own.shims.confirm_guests()).await;
            let frozen = guests.clone();
            // The freezer has ended calls such as epoll_wait(2). Without a tracer, they fail as after a sleep of their home.
            let repeat = |pid| drop(repeat_waits(pid, FREEZE_TIMEOUT));
            let _ =
                spawn_blocking(move || frozen.all_processes().into_iter().filter(|pid| guest_tracer::traces(*pid)).for_each(repeat)).await;
            if own.freezes.get() == freeze
                && let Err(error) = guests.thaw()
            {
                tracing::error!("the guests stay frozen until the next `mosixctl node open`: {error}");
            }
        });
    }
}
