//! The dump for the next hop, and what goes along with it.

use std::collections::BTreeSet;

use mosix_criu::images::renamed::give_names;
use mosix_protocol::agent::Direction;
use mosix_sys::procfs::highest_thread;

use super::*;
use crate::recall::{anchors, is_wanted};

/// Interval at which parked processes accept connections before a dump.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(20);
/// Unread input that a hop takes along: it must fit into a message.
const MAX_UNREAD_BYTES: usize = mosix_protocol::agent::MAX_MESSAGE_BYTES - (256 << 10);

impl Agent {
    pub(super) fn dump(&mut self, images_dir: &str, skeleton: Option<&SkeletonSpec>) -> Result<()> {
        if self.phase != Phase::Running || self.ended.is_some() || self.setup.pid == 0 {
            let why = "the process with which it began has ended: what that left behind stays where it is".into();
            return self.tell(&FromAgent::DumpFailed { why });
        }
        if self.rest.is_some() {
            return self.tell(&FromAgent::DumpFailed { why: "its memory has not come in yet: try again in a moment".into() });
        }
        self.recall_outputs()?;
        let (setup, freezer) = (self.setup.clone(), self.freezer.clone());
        if let Err(error) = self.find_partners().and_then(|()| self.datagrams.check()).and_then(|()| self.check_anchors()) {
            return self.tell(&FromAgent::DumpFailed { why: format!("{error:#}") });
        }
        let mut external = self.files.as_ref().map(Files::external).unwrap_or_default();
        let renamed = self.files.as_ref().map(|files| files.renamed(&freezer.members())).unwrap_or_default();
        external.extend(renamed.keys().cloned());
        let sockets = self.channels.iter().filter_map(Channel::open_socket).chain(self.datagrams.sockets().map(|(_, inode)| inode));
        external.extend(sockets.map(|inode| format!("unix[{inode}]")));
        match self.external_terminals() {
            Ok(terminals) => external.extend(terminals),
            Err(error) => return self.tell(&FromAgent::DumpFailed { why: format!("{error:#}") }),
        }
        let mut beside = |moment: Moment| {
            let named = if matches!(moment, Moment::Held { .. }) { give_names(Path::new(images_dir), &renamed) } else { Ok(()) };
            let agreed = named.map_err(|error| error.to_string()).and_then(|()| self.beside(moment, images_dir));
            if agreed.is_err() && matches!(moment, Moment::Held { .. }) {
                // It goes on here, and stands still for a last moment.
                self.files.as_mut().map_or(Ok(()), Files::resume).map_err(|error| format!("{error:#}"))?;
            }
            agreed
        };
        match criu_dump::dump(&setup, &freezer, &external, images_dir, skeleton, &mut beside) {
            Ok(_) => {
                self.phase = Phase::Held;
                self.tell(&FromAgent::Dumped)
            }
            Err(error) => {
                self.give_back_typed()?;
                self.tell(&FromAgent::DumpFailed { why: format!("{error:#}") })
            }
        }
    }

    /// A guest at home may have acquired objects that exist only here.
    fn check_anchors(&self) -> Result<()> {
        if !self.recalls.is_home() {
            return Ok(());
        }
        let sockets = self.channels.iter().filter_map(Channel::open_socket).chain(self.listeners.iter().map(|listener| listener.inode));
        let relayed = sockets.chain(self.datagrams.sockets().map(|(_, inode)| inode)).map(u64::from).collect();
        anchors::check(&self.freezer.members(), &relayed, self.setup.network.is_some())
    }

    /// Has the shim bring the guest home if one of its calls is held.
    pub(super) fn ask_for_recall(&mut self) -> Result<()> {
        let Some(call) = self.recalls.next() else { return Ok(()) };
        // Home finds the orphans among its stubs.
        self.tell_births(Look::Everything)?;
        self.tell(&FromAgent::Held(call))
    }

    /// The guest cannot go home.
    pub(super) fn fail_held_calls(&mut self) -> Result<()> {
        // The images of a frozen guest have these calls already.
        if self.phase == Phase::Running {
            self.recalls.fail();
        } else {
            self.recalls.ask_again();
        }
        self.ask_for_recall()
    }

    /// What was taken for the next node, and is still wanted here.
    fn give_back_typed(&mut self) -> Result<()> {
        let typed = std::mem::take(&mut self.typed);
        match &self.terminal {
            Some(terminal) if !typed.is_empty() => self.input(terminal.spec.id, typed),
            _ => Ok(()),
        }
    }

    /// Tells mosix-shim how far the dump is, and hears whether it shall go on.
    pub(super) fn beside(&mut self, moment: Moment, images_dir: &str) -> std::result::Result<(), String> {
        let text = |error: anyhow::Error| format!("{error:#}");
        let step = match moment {
            Moment::Before => DumpStep::Before,
            Moment::Stopped => DumpStep::Stopped { waits: self.setup.network.is_some() },
            Moment::Held { since } => {
                criu_dump::all_are_dumped(&self.freezer, images_dir).map_err(text)?;
                self.check_anchors().map_err(text)?;
                self.files.as_mut().map_or(Ok(()), |files| files.hand_over_locks(&self.freezer.members())).map_err(text)?;
                let carried = self.carried().map_err(text)?;
                DumpStep::Held { carried, frozen_us: u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX) }
            }
        };
        if moment == Moment::Stopped {
            self.recalls.store_backlog(Path::new(images_dir)).map_err(text)?;
            self.limits.iter().try_for_each(|limits| limits.store(Path::new(images_dir))).map_err(|error| error.to_string())?;
        }
        let goes_on = step == DumpStep::Stopped { waits: false };
        self.tell(&FromAgent::Step(step)).map_err(text)?;
        if goes_on {
            return Ok(());
        }
        loop {
            if self.postponed.len() >= MAX_POSTPONED {
                return Err("mosix-shim sends orders while the guest is being dumped".into());
            }
            // Meanwhile home holds back new connections, and the shim waits until the others are accepted.
            while moment == Moment::Before && self.setup.network.is_some() && is_wanted() && !self.control.has_order_within(ACCEPT_INTERVAL)
            {
                self.recalls.accept_backlog(&self.freezer.members());
            }
            let order = self.control.hear().map_err(|error: ProtocolError| format!("mosix-shim has gone: {error}"));
            if order.is_err() && matches!(moment, Moment::Held { .. }) {
                criu_dump::end_held();
            }
            match order? {
                ToAgent::GoOn { veto: None } => return Ok(()),
                ToAgent::GoOn { veto: Some(why) } => return Err(why),
                ToAgent::Beat => {}
                // The guest itself is not touched by that.
                ToAgent::Processes(news) => self.processes(news).map_err(text)?,
                order @ (ToAgent::Kill | ToAgent::Abort) => {
                    self.postponed.push_back(order);
                    return Err("the guest is to end".into());
                }
                // The guest still runs, and what was sent to it before must reach it before it is stopped.
                other if moment == Moment::Before && other.is_daily() => {
                    let refreshed = if news::tells_something(&other) { self.refresh_files() } else { Ok(()) };
                    refreshed.and_then(|()| self.obey(other)).map_err(text)?;
                }
                other => self.postponed.push_back(other),
            }
        }
    }

    /// Sends all output of the frozen guest, also beyond home's credit; false if there is too much even for that.
    fn drain_frozen(&mut self) -> Result<bool> {
        self.recall_outputs()?;
        self.credits().for_each(Credit::overdraw);
        let drained = self.drain();
        self.credits().for_each(Credit::repay);
        drained
    }

    fn credits(&mut self) -> impl Iterator<Item = &mut Credit> {
        self.channels.iter_mut().map(Channel::credit).chain([&mut self.terminal_credit])
    }

    /// What the frozen guest was given and has not read.
    pub(super) fn carried(&mut self) -> Result<Carried> {
        // The next node takes it that home knows them all.
        self.tell_births(Look::Everything)?;
        if !self.drain_frozen()? {
            bail!("its output waits for a slow reader at home; try again later");
        }
        // The next node does not know them.
        self.others_ended(&self.tree.ended())?;
        let pids = self.freezer.members();
        let callers = self.renew_callers(&pids)?;
        let mut unread = Vec::new();
        let mut pipes = BTreeSet::new();
        for channel in &mut self.channels {
            let id = channel.id();
            let is_first = channel.spec.direction != Direction::Input || pipes.insert(channel.key().to_owned());
            unread.extend(channel.unread(&pids, is_first)?.into_iter().map(|bytes| (id, bytes)));
        }
        unread.extend(self.datagrams.unread(&pids));
        if let Some(terminal) = &self.terminal {
            self.typed = terminal.take_unread(self.setup.sid == 1)?;
            unread.extend((!self.typed.is_empty()).then(|| (terminal.spec.id, self.typed.clone())));
        }
        if unread.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() > MAX_UNREAD_BYTES {
            bail!("it has too much input that it has not read; try again later");
        }
        let sockets = self.channels.iter().filter_map(|channel| Some((channel.id(), channel.open_socket()?)));
        let sockets =
            sockets.chain(self.listeners.iter().map(|listener| (listener.id, listener.inode))).chain(self.datagrams.sockets()).collect();
        let patience = Duration::from_millis(self.setup.silence_ms);
        self.files.as_mut().map_or(Ok(()), |files| files.store_all(patience))?;
        let served = self.files.as_mut().map_or(Ok(Vec::new()), Files::list)?;
        Ok(Carried { max_tid: highest_thread(&pids), unread, sockets, callers, served, placeholders: Vec::new() })
    }

    pub(super) fn thaw(&mut self) -> Result<()> {
        self.files.as_mut().map_or(Ok(()), Files::resume)?;
        self.give_back_typed()?;
        criu_dump::resume(&self.setup, &self.freezer)?;
        self.phase = Phase::Running;
        Ok(())
    }
}
