//! The guest's processes one by one: what it starts, what ends, and signals for one or a group.

use super::*;

impl Agent {
    /// The processes of its group of which there is no stub at home that gets what is sent to the group.
    pub(super) fn born_here_in_group_of(&self, member: Pid) -> Vec<Pid> {
        let Ok(group) = nix::unistd::getpgid(Some(member)) else { return Vec::new() };
        let unknown = self.freezer.members().into_iter().filter(|pid| *pid != self.setup.pid && !self.census.is_seen(*pid));
        unknown.map(Pid::from_raw).filter(|pid| nix::unistd::getpgid(Some(*pid)) == Ok(group)).collect()
    }

    /// Takes a look at what the guest has started, if it is time for one.
    pub(super) fn look_around(&mut self) -> Result<()> {
        if self.phase == Phase::Running && self.look_due <= Instant::now() {
            self.tell_listeners()?;
            self.recalls.close_backlog();
            self.datagrams.take_closed().into_iter().try_for_each(|id| self.tell(&FromAgent::Eof { id }))?;
            if let Some(limits) = &mut self.limits {
                limits.look(|| self.freezer.members());
            }
            let before = self.look_pause;
            let found = self.tell_births(Look::Now)?;
            self.look_pause = if found { LEAST_PAUSE } else { (before * 2).min(MOST_PAUSE) };
            self.look_due = Instant::now() + self.look_pause;
            self.lend_outputs()?;
        }
        Ok(())
    }

    /// Tells which processes were started, and which have another group or name. Returns whether something has happened.
    pub(super) fn tell_births(&mut self, look: Look) -> Result<bool> {
        let has_moved = self.cursor.as_mut().is_some_and(Cursor::has_moved);
        // Who was in another group while a number was used up, to be sent on, may be back.
        let has_new = has_moved || self.census.has_noticed() || look != Look::Output;
        if self.phase != Phase::Running || !(has_new || look == Look::Now || self.census.has_young()) {
            return Ok(false);
        }
        let here = if has_new { self.freezer.members() } else { Vec::new() };
        let mut news = self.census.look(&here, look);
        news.retain(|news| match news {
            FromAgent::Born(kin) => {
                let watched = self.tree.len() < MAX_TOLD && self.tree.add(kin.pid);
                if !watched {
                    self.census.forget(kin.pid);
                }
                watched
            }
            _ => true,
        });
        news.iter().try_for_each(|news| self.tell(news))?;
        let found = has_moved || !news.is_empty();
        if found {
            self.look_pause = LEAST_PAUSE;
            self.look_due = self.look_due.min(Instant::now() + LEAST_PAUSE);
        }
        Ok(found)
    }

    /// Who gets what a key sends. A shell among the guest's processes may have given the terminal to a job of its own, of which home's terminal does not know.
    fn group_for_keys(&self, told: Pid) -> nix::Result<Pid> {
        let is_here =
            |group: &Pid| self.freezer.members().into_iter().any(|pid| nix::unistd::getpgid(Some(Pid::from_raw(pid))) == Ok(*group));
        self.terminal.as_ref().and_then(Terminal::foreground).filter(is_here).map_or_else(|| nix::unistd::getpgid(Some(told)), Ok)
    }

    pub(super) fn signal(&mut self, pid: i32, signo: i32, value: Option<i64>, reach: Reach) -> Result<()> {
        let is_root = pid == self.setup.pid && self.ended.is_none();
        if self.phase != Phase::Running || !(is_root || self.tree.has(pid)) {
            return Ok(());
        }
        let guest = Pid::from_raw(pid);
        // A shell must have its own before it learns what has become of its children.
        if reach == Reach::Group
            && let (Ok(group), Ok(signal)) = (self.group_for_keys(guest), Signal::try_from(signo))
        {
            let _ = killpg(group, signal);
            return Ok(());
        }
        // Looked up first: the signal may end it.
        let born_here = if reach == Reach::Unseen { self.born_here_in_group_of(guest) } else { Vec::new() };
        // An error means that the guest has just ended; its status is on the way.
        let _ = match (value, Signal::try_from(signo)) {
            (None, Ok(signal)) => kill(guest, signal).map_err(std::io::Error::from),
            _ => sys::queue_signal(guest, signo, value.unwrap_or(0)),
        };
        if let Ok(signal) = Signal::try_from(signo) {
            for pid in born_here {
                let _ = kill(pid, signal);
            }
        }
        Ok(())
    }
}
