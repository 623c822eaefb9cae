//! The phases of a dump: from a running guest to frozen processes and complete images.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use mosix_attributes::stat_times;
use mosix_criu::freezer::Moment;
use mosix_criu::images::renamed::give_names;
use mosix_files::trees::{Misnamed, nameless, reopened};
use mosix_protocol::agent::{Carried, DumpStep, FromAgent, MAX_MESSAGE_BYTES, SkeletonSpec, ToAgent};
use mosix_protocol::local::MoveError;
use mosix_sys::procfs::highest_thread;
use mosix_transfer::failure::classify;

use super::criu_dump;
use crate::init::Agent;
use crate::order::inbound::may_reveal_change;
use crate::processes::Look;
use crate::recall::{self, anchors};

/// Interval at which recalled processes accept connections before a dump.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum unread input that migrates. It must fit into a message.
const MAX_UNREAD_BYTES: usize = MAX_MESSAGE_BYTES - (256 << 10);

/// The objects that CRIU must not dump.
struct External {
    keys: Vec<String>,
    misnamed: Misnamed,
    /// Keep the keys of these files valid.
    _pins: Vec<OwnedFd>,
}

impl Agent {
    /// Dumps the guest into `images_dir`. The shim hears of phases 2 to 4, and can veto; the guest then resumes here.
    ///
    /// 1. **Check.** Init refuses a guest that cannot move now, and lists the objects that CRIU must leave out.
    /// 2. **Announce.** CRIU has started. The guest still runs, and receives the input that is under way.
    /// 3. **Stop.** All threads are stopped. Init stores the state that CRIU does not see.
    /// 4. **Collect.** The images are complete. Init sends the remaining output, and collects unread input and locks.
    /// 5. **Hold.** The guest stays frozen until the shim releases it, or orders [`Self::thaw`].
    pub(crate) fn dump(&mut self, images_dir: &str, skeleton: Option<&SkeletonSpec>) -> Result<()> {
        // 1. Check
        if let Some(error) = self.migration.dump_obstacle(self.has_root()) {
            return self.send(FromAgent::DumpFailed { error });
        }
        let mut absence = self.files.begin_absence();
        let external = match self
            .check_sockets()
            .and_then(|()| criu_dump::drop_io_workers(&self.freezer, images_dir))
            .and_then(|()| self.list_external(Path::new(images_dir)))
        {
            Ok(external) => external,
            Err(error) => return self.send(FromAgent::DumpFailed { error: classify(&error) }),
        };
        let (setup, freezer, kills) = (self.setup.clone(), self.freezer.clone(), self.recalls.kills());
        let result = criu_dump::dump(&setup, &freezer, &external.keys, images_dir, skeleton, kills.as_deref(), &mut |moment| {
            match moment {
                // 2. Announce
                Moment::Before => {
                    drop(absence.take());
                    self.confirm(DumpStep::Before).inspect(|()| absence = self.files.begin_absence())
                }
                // 3. Stop
                Moment::Stopped => self.store_stopped_state(Path::new(images_dir)),
                // 4. Collect
                Moment::Held { since } => self.collect(images_dir, &external, since).or_else(|error| self.files.resume().and(Err(error))),
            }
        });
        // 5. Hold
        if let Err(error) = result {
            self.terminal.put_back_unread()?;
            return self.send(FromAgent::DumpFailed { error: classify(&error) });
        }
        self.migration.hold();
        self.send(FromAgent::Dumped)
    }

    /// Resumes the dumped guest here, because the move was aborted.
    pub(crate) fn thaw(&mut self) -> Result<()> {
        self.files.resume()?;
        self.terminal.put_back_unread()?;
        criu_dump::resume(&self.setup, &self.freezer)?;
        self.migration.thaw();
        Ok(())
    }

    fn check_sockets(&mut self) -> Result<()> {
        self.channels.find_partners(&mut self.listeners)?;
        self.datagrams.check()?;
        self.lookups.check()?;
        self.check_anchors()
    }

    /// A guest at home may have acquired objects that exist only here.
    fn check_anchors(&self) -> Result<()> {
        if !self.recalls.is_home() {
            return Ok(());
        }
        self.channels.check_descriptors()?;
        let relayed = self.relayed_sockets().map(|(_, inode)| u64::from(inode)).collect();
        anchors::check_rings(&self.freezer.members())?;
        anchors::check(&self.freezer.members(), &relayed, self.setup.network.is_some())
    }

    /// ID and inode of each socket of the guest that leads to home.
    fn relayed_sockets(&self) -> impl Iterator<Item = (u16, u32)> {
        let listeners = self.listeners.iter().map(|listener| (listener.id, listener.inode));
        self.channels.sockets().chain(listeners).chain(self.datagrams.sockets())
    }

    fn list_external(&mut self, images_dir: &Path) -> Result<External> {
        // A cached name still leads to a file that has just been renamed at home.
        self.files.refresh(&mut self.control)?;
        let mut keys = self.files.external();
        let (misnamed, _pins) = self.files.misnamed(|| self.freezer.members());
        reopened::record_renamed(&misnamed, images_dir)?;
        keys.extend(misnamed.renamed.keys().chain(misnamed.unlinked.iter().flat_map(|file| &file.key)).cloned());
        keys.extend(self.channels.sockets().chain(self.datagrams.sockets()).map(|(_, inode)| format!("unix[{inode}]")));
        keys.extend(self.terminal.external(&self.setup, &self.freezer)?);
        Ok(External { keys, misnamed, _pins })
    }

    fn store_stopped_state(&mut self, images_dir: &Path) -> Result<()> {
        self.report_processes(Look::Forks)?;
        self.lookups.check()?;
        self.recalls.store_backlog(images_dir)?;
        // Only a guest whose paths are checked has seen the start times of the stubs.
        let starts = if self.recalls.checks_paths() { self.processes.starts() } else { &Default::default() };
        stat_times::store(&self.freezer.members(), starts, images_dir).context("cannot store its start times")?;
        let waits = self.setup.network.is_some();
        let step = DumpStep::Stopped { waits };
        if waits { self.confirm(step) } else { self.send(FromAgent::Step(step)) }
    }

    fn collect(&mut self, images_dir: &str, external: &External, frozen_since: Instant) -> Result<()> {
        give_names(Path::new(images_dir), &external.misnamed.renamed).map_err(|error| anyhow!("{error}"))?;
        nameless::record_unlinked(&external.misnamed.unlinked, Path::new(images_dir))?;
        criu_dump::all_are_dumped(&self.freezer, images_dir)?;
        self.check_anchors()?;
        self.files.hand_over_locks(|| self.freezer.members())?;
        let carried = self.carried()?;
        self.confirm(DumpStep::Held { carried, frozen_us: u64::try_from(frozen_since.elapsed().as_micros()).unwrap_or(u64::MAX) })
    }

    /// Sends home all that it must know of the frozen guest, and returns the state that migrates beside the images.
    fn carried(&mut self) -> Result<Carried> {
        self.report_processes(Look::Everything)?;
        let known: BTreeSet<i32> = self.processes.with_root(self.setup.pid).collect();
        if let Some(pid) = self.freezer.members().into_iter().find(|pid| !known.contains(pid)) {
            bail!(
                "its process {pid} was started beside a debugger or under strict seccomp, and has no stub: the tree can move when that has exited"
            );
        }
        if !self.relay().drain_with_overdraft()? {
            bail!(MoveError::transient("the output of the process waits for a slow reader at home; try again later"));
        }
        // The destination does not know the exited ones.
        self.report_descendant_exits(&self.processes.exited())?;
        let (pids, leads) = (self.freezer.members(), self.setup.sid == 1);
        let callers = self.channels.renew_unaccepted(&mut self.listeners, &pids)?;
        let unread = self.relay().unread(&pids, leads)?;
        if unread.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() > MAX_UNREAD_BYTES {
            bail!(MoveError::transient("the process has too much unread input; try again later"));
        }
        let sockets = self.relayed_sockets().collect();
        self.files.store_all()?;
        let served = self.files.list()?;
        Ok(Carried { max_tid: highest_thread(&pids), unread, sockets, callers, served, placeholders: Vec::new() })
    }

    /// Reports `step` to the shim, and waits for its permission to continue. A veto is an error.
    fn confirm(&mut self, step: DumpStep) -> Result<()> {
        let (guest_runs, is_held) = (step == DumpStep::Before, matches!(step, DumpStep::Held { .. }));
        self.send(FromAgent::Step(step))?;
        while self.migration.can_postpone() {
            // Meanwhile home holds back new connections, and the shim waits until the others are accepted.
            while guest_runs
                && self.setup.network.is_some()
                && (self.recalls.is_overdue() || recall::is_wanted())
                && !self.control.has_order_within(ACCEPT_INTERVAL)
            {
                self.recalls.accept_backlog(&self.freezer.members());
                self.report_processes(Look::Forks)?;
            }
            if guest_runs {
                self.serve_calls_until_order()?;
            }
            match self.control.hear() {
                Err(_) if is_held => criu_dump::end_held(),
                Err(error) => bail!("mosix-shim has disconnected: {error}"),
                Ok(ToAgent::GoOn { veto }) => return veto.map_or(Ok(()), |why| Err(anyhow!(why))),
                // These do not touch the guest.
                Ok(order @ (ToAgent::Beat | ToAgent::Echo(_) | ToAgent::Processes(_))) => self.execute(order)?,
                Ok(order @ (ToAgent::Kill | ToAgent::Abort)) => {
                    self.migration.postpone(order);
                    bail!("the guest is being terminated");
                }
                // Input and signals that are under way must reach the guest before it is stopped.
                Ok(order) if guest_runs && order.is_daily() => {
                    if may_reveal_change(&order) {
                        self.files.refresh(&mut self.control)?;
                    }
                    self.execute(order)?;
                }
                Ok(order) => self.migration.postpone(order),
            }
        }
        bail!("mosix-shim sends orders while the guest is being dumped")
    }
}
