//! How the daemon ends. A service that is restarted leaves its processes to the shims; a daemon that is told to stop for good, or whose machine is shut down, sends guests home first.

use std::time::Duration;

use anyhow::Result;
use mosix_scheduler::Migrator as _;
use mosix_scheduler::migrator::memory_of;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::daemon::Daemon;
use crate::jobs::shutdown;
use crate::link::Link;
use crate::{link, service};

/// For those who end with the shims, and for these themselves.
const LAST_WORDS: Duration = Duration::from_secs(22);
/// A busy machine needs longer for everything.
const SLACK: Duration = Duration::from_secs(30);
/// Guests may take so many times as long as they should: all go at once, perhaps to one home.
const MARGIN: f64 = 4.0;
/// A machine's shutdown is forced after 30 minutes.
const LONGEST: Duration = Duration::from_secs(20 * 60);
/// Signals within this time are one order: a service manager can send them to all processes.
const ONE_ORDER: Duration = Duration::from_secs(1);

/// The signals by which a daemon is told to end.
pub(crate) struct Stops {
    term: Signal,
    int: Signal,
}

/// What is to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    /// Perhaps only this process.
    Daemon,
    /// All that has been moved, too.
    Everything,
}

impl Stops {
    /// From now on they do not end it by themselves.
    pub(crate) fn listen() -> Result<Self> {
        Ok(Self { term: signal(SignalKind::terminate())?, int: signal(SignalKind::interrupt())? })
    }

    /// The next one has come.
    pub(crate) async fn next(&mut self) -> Stop {
        tokio::select! { _ = self.term.recv() => Stop::Daemon, _ = self.int.recv() => Stop::Everything }
    }

    /// Somebody has lost patience since the last one.
    async fn again(&mut self) {
        let _ = tokio::time::timeout(ONE_ORDER, async {
            loop {
                self.next().await;
            }
        })
        .await;
        self.next().await;
    }
}

/// How long guests may take to go home, if they need `expected_s` by the moves so far.
fn patience(expected_s: f64, least: Duration) -> Duration {
    Duration::try_from_secs_f64(MARGIN * expected_s).unwrap_or(LONGEST).clamp(least, LONGEST.max(least))
}

/// Ends what is to end. The next signal ends it all at once.
pub(crate) async fn stop(link: &Link, daemon: &Daemon, what: Stop, stops: &mut Stops) {
    let is_shutdown = service::is_one() && service::is_shutdown().await;
    if what == Stop::Daemon && service::is_one() && !is_shutdown {
        return tracing::info!("mosixd stopped; mosix-shim keeps serving moved processes until mosixd is started again");
    }
    daemon.sleep.wake();
    let least = Duration::from_millis(daemon.node.config.timing.stop_ms);
    let sizes: Vec<u64> = {
        let guests = daemon.shims.guests();
        let foreign = guests.values().filter(|guest| guest.home != daemon.node.identity.name());
        foreign.map(memory_of).collect()
    };
    let for_guests = patience(sizes.iter().map(|bytes| daemon.scheduler.whole_move_s(*bytes)).sum(), least);
    service::extend_timeout(for_guests.max(shutdown::STOP_TIMEOUT) + LAST_WORDS + SLACK);
    let own = daemon.shims.processes().len();
    if !sizes.is_empty() || own > 0 {
        let (guests, mib, seconds) = (sizes.len(), sizes.iter().sum::<u64>() >> 20, for_guests.as_secs());
        tracing::warn!(
            "stopping: guests ({guests}, {mib} MiB) have {seconds} s to go home; moved processes of this node ({own}) are killed unless they exit within {} s. \
             Signal again to stop now",
            least.as_secs()
        );
    }
    let stop_jobs = async {
        if is_shutdown {
            shutdown::stop_running(&daemon.jobs).await;
        }
    };
    tokio::select! {
        _ = async { tokio::join!(stop_jobs, link::stop_all(link, for_guests), shutdown::forget_deleted(&daemon.jobs)) } => {}
        () = async {
            stops.again().await;
            link::stop_all(link, Duration::ZERO).await;
        } => {}
    }
    tracing::info!("stopped");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_have_time_by_their_size() {
        let least = Duration::from_secs(30);
        assert_eq!(patience(0.0, least), least);
        assert_eq!(patience(60.0, least), Duration::from_secs(240));
        for endless in [1e6, f64::INFINITY, f64::NAN] {
            assert_eq!(patience(endless, least), LONGEST);
        }
        assert_eq!(patience(0.0, 2 * LONGEST), 2 * LONGEST);
    }
}
