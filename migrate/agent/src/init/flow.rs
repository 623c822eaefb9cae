//! What goes in and out: input for the guest, its output, and who of it waits for input.

use mosix_protocol::agent::Direction;

use super::*;

impl Agent {
    pub(super) fn input(&mut self, id: u16, bytes: Vec<u8>) -> Result<()> {
        if let Some(terminal) = self.terminal.as_ref().filter(|terminal| terminal.spec.id == id) {
            // The guest was seen reading and asked for no more than fits into the line discipline's 4 KiB.
            nix::unistd::write(&terminal.master, &bytes).context("cannot deliver terminal input")?;
            return Ok(());
        }
        if let Some(channel) = self.channels.iter_mut().find(|channel| channel.id() == id) {
            channel.deliver(bytes);
        } else if self.datagrams.deliver(id, &bytes) {
            self.datagrams.flush(&|| self.freezer.members());
        }
        Ok(())
    }

    /// At once, if there is room: nothing else may happen for a while that would have us look.
    pub(super) fn ask_for_more(&mut self, id: u16) -> Result<()> {
        if self.phase != Phase::Running {
            return Ok(());
        }
        let channel = self.channels.iter_mut().find(|channel| channel.id() == id);
        channel.and_then(Channel::ask).map_or(Ok(()), |bytes| self.tell(&FromAgent::Wants { id, bytes }))?;
        self.ask_for_datagrams()
    }

    fn ask_for_datagrams(&mut self) -> Result<()> {
        // A letter takes more than that: one comes.
        self.datagrams.ask().into_iter().try_for_each(|id| self.tell(&FromAgent::Wants { id, bytes: 1 }))
    }

    /// Returns whether there was something.
    fn datagram_output(&mut self) -> Result<bool> {
        let Some(output) = self.datagrams.take_output() else { return Ok(false) };
        self.tell_births(Look::Output)?;
        self.tell(&output).map(|()| true)
    }

    pub(super) fn end_of_input(&mut self, id: u16) -> Result<()> {
        if let Some(terminal) = self.terminal.as_ref().filter(|terminal| terminal.spec.id == id) {
            return self.input(id, vec![terminal.end_of_file()?]);
        }
        self.channels.iter_mut().filter(|channel| channel.id() == id).for_each(Channel::finish_input);
        self.tell_closed(id)
    }

    /// No more goes through it if it is a socket of which both directions have ended.
    pub(super) fn tell_closed(&mut self, id: u16) -> Result<()> {
        let is_closed = self.channels.iter_mut().any(|channel| channel.id() == id && channel.was_closed());
        if is_closed { self.tell(&FromAgent::Eof { id }) } else { Ok(()) }
    }

    pub(super) fn credit(&mut self, id: u16, bytes: usize) {
        if self.terminal.as_ref().is_some_and(|terminal| terminal.spec.id == id) {
            self.terminal_credit.grant(bytes);
        }
        self.channels.iter_mut().filter(|channel| channel.id() == id).for_each(|channel| channel.grant(bytes));
        self.datagrams.grant(id, bytes);
    }

    /// What was in pipes is there before anything runs: some of the guest may write there, too.
    pub(super) fn fill_pipes(&mut self) -> Result<()> {
        let is_pipe = |id: u16| self.channels.iter().any(|channel| channel.id() == id && channel.spec.direction == Direction::Input);
        let unread: Vec<_> = self.carried.unread.extract_if(.., |(id, _)| is_pipe(*id)).collect();
        unread.into_iter().try_for_each(|(id, bytes)| self.bring(id, bytes))
    }

    pub(super) fn deliver_unread(&mut self) -> Result<()> {
        std::mem::take(&mut self.carried.unread).into_iter().try_for_each(|(id, bytes)| self.bring(id, bytes))
    }

    fn bring(&mut self, id: u16, bytes: Vec<u8>) -> Result<()> {
        match self.channels.iter_mut().find(|channel| channel.id() == id) {
            Some(channel) => channel.bring(bytes),
            None => self.input(id, bytes)?,
        }
        Ok(())
    }

    /// `ready`: the channels where something has happened.
    pub(super) fn move_data(&mut self, terminal_ready: bool, ready: &[usize]) -> Result<()> {
        if self.phase != Phase::Running {
            return Ok(());
        }
        while terminal_ready && self.terminal_output()? {}
        for index in ready {
            self.channel_output(*index)?;
            let Some(channel) = self.channels.get_mut(*index) else { continue };
            channel.has_room(|| self.freezer.members());
            channel.flush();
            let id = channel.id();
            self.tell_closed(id)?;
        }
        let now = Instant::now();
        self.channels.iter_mut().for_each(|channel| channel.end_pause_if_due(now));
        let asked: Vec<(u16, u32)> = self.channels.iter_mut().filter_map(|channel| Some((channel.id(), channel.ask()?))).collect();
        asked.into_iter().try_for_each(|(id, bytes)| self.tell(&FromAgent::Wants { id, bytes }))?;
        while self.datagram_output()? {}
        self.datagrams.flush(&|| self.freezer.members());
        self.ask_for_datagrams()
    }

    /// Returns whether there was something.
    pub(super) fn channel_output(&mut self, index: usize) -> Result<bool> {
        let Some(channel) = self.channels.get_mut(index) else { return Ok(false) };
        let id = channel.id();
        match channel.take_output() {
            Output::Bytes(bytes) => {
                let length = bytes.len();
                self.tell_output(id, bytes)?;
                self.has_gone_out(id, length).map(|()| true)
            }
            Output::WroteAll => self.tell(&FromAgent::WroteAll { id }).map(|()| false),
            Output::Eof => {
                self.has_gone_out(id, usize::MAX)?;
                self.tell(&FromAgent::Eof { id }).map(|()| false)
            }
            Output::Uncarried(what) => self.tell(&FromAgent::Uncarried { id, what: what.to_owned() }).map(|()| false),
            Output::Nothing => Ok(false),
        }
    }

    /// Whoever reads it may learn numbers of processes from it: home is told of those first.
    pub(super) fn tell_output(&mut self, id: u16, bytes: Vec<u8>) -> Result<()> {
        self.tell_births(Look::Output)?;
        self.tell(&FromAgent::Data { id, bytes })
    }

    pub(super) fn terminal_output(&mut self) -> Result<bool> {
        /// A carriage return at the end may bring its newline with it.
        const ROOM_BYTES: usize = 2;
        let Some(terminal) = self.terminal.as_mut() else { return Ok(false) };
        let id = terminal.spec.id;
        let most = self.terminal_credit.left().min(mosix_protocol::agent::CHUNK_BYTES - ROOM_BYTES);
        if most == 0 {
            return Ok(false);
        }
        match terminal.hear(most)? {
            Heard::Output(bytes) => {
                self.terminal_credit.spend(bytes.len());
                self.tell_output(id, bytes)?;
            }
            Heard::Modes(modes) => {
                self.terminal_credit.spend(0);
                self.tell(&FromAgent::Modes(modes))?;
            }
            Heard::InputFlushed => self.tell(&FromAgent::InputFlushed)?,
            Heard::Nothing => return Ok(false),
        }
        Ok(true)
    }

    /// A process has gone on by itself. Home must have all that it wrote here before it takes more from where that is now.
    pub(super) fn await_last_words(&mut self, pid: i32, outputs: &[u16]) -> Result<()> {
        for id in outputs.iter().copied() {
            let bytes = self.channels.iter().find(|channel| channel.id() == id).map_or(0, Channel::waiting_bytes);
            self.last_words.push(LastWords { pid, id, bytes });
            self.has_gone_out(id, 0)?;
        }
        Ok(())
    }

    /// So many bytes of an output.
    pub(super) fn has_gone_out(&mut self, id: u16, bytes: usize) -> Result<()> {
        let is_of_it = |words: &&mut LastWords| words.id == id;
        self.last_words.iter_mut().filter(is_of_it).for_each(|words| words.bytes = words.bytes.saturating_sub(bytes));
        let said: Vec<LastWords> = self.last_words.extract_if(.., |words| words.bytes == 0).collect();
        said.into_iter().try_for_each(|LastWords { pid, id, .. }| self.tell(&FromAgent::Emptied { pid, id }))
    }

    /// Sends all output that is there; false if home must grant credit first.
    pub(super) fn drain(&mut self) -> Result<bool> {
        self.recall_outputs()?;
        while self.terminal_output()? {}
        for index in 0..self.channels.len() {
            while self.channel_output(index)? {}
        }
        while self.datagram_output()? {}
        let waits_for_credit = self.channels.iter().any(Channel::waits_for_credit) || self.datagrams.waits_for_credit();
        Ok(!waits_for_credit && (self.terminal.is_none() || self.terminal_credit.left() > 0))
    }

    /// The images are complete: CRIU will make the pseudo-terminals whose programs are in the guest.
    pub(super) fn prepare_terminals(&mut self) -> Result<()> {
        let setup = &self.setup;
        let mut numbers = mosix_criu::images::terminals::prepare(Path::new(&setup.images_dir), setup.sid != setup.pid)?;
        numbers.retain(|number| setup.tty.as_ref().is_none_or(|tty| tty.number != *number));
        self.places = pty::keep_free(&numbers)?;
        Ok(())
    }

    /// What CRIU must be told of the terminal when the guest is dumped.
    pub(super) fn external_terminals(&self) -> Result<Vec<String>> {
        let Some(terminal) = &self.terminal else { return Ok(Vec::new()) };
        match pty::general_ones(&self.freezer.members(), Some(terminal.spec.number)) {
            (true, true) => bail!(
                "its processes have /dev/tty open on several terminals, which CRIU cannot tell apart: try again when they have closed it"
            ),
            (false, true) => {
                Ok(terminal.keys(self.setup.sid == self.setup.pid)?.into_iter().filter(|key| !key.starts_with("tty[500:")).collect())
            }
            _ => terminal.keys(self.setup.sid == self.setup.pid),
        }
    }

    /// It did something that the poll does not show.
    pub(super) fn has_terminal_news(&self) -> bool {
        self.phase == Phase::Running && self.terminal_credit.left() > 0 && self.terminal.as_ref().is_some_and(Terminal::has_news)
    }

    /// Home's word on the terminal.
    pub(super) fn terminal_changed(&mut self, window: Window, modes: Option<Modes>) -> Result<()> {
        let Some(terminal) = &mut self.terminal else { return Ok(()) };
        if let Some(group) = terminal.change(window, modes)? {
            // The kernel takes this only from a process of the terminal's session.
            if self.setup.sid == 1 {
                pty::give_to(&terminal.slave, group, 1);
            } else if let Some(parent) = &self.link {
                // It has ended if the guest has no parent at home: such an orphan is never stopped for reading.
                let _ = parent.send(&ParentOrder::Foreground { group });
                await_foreground(terminal, group);
            }
        }
        Ok(())
    }

    /// Asks for what home's terminal has if the guest waits for it.
    pub(super) fn look_for_readers(&mut self) -> Result<()> {
        let now = Instant::now();
        let due = self.watch.as_mut().filter(|watch| watch.due() <= now && self.phase == Phase::Running);
        let (Some(watch), Some(terminal)) = (due, &self.terminal) else { return Ok(()) };
        let wanted = match (terminal.has_unread(), terminal.never_waits()) {
            (true, _) => None,
            (_, true) => Some(1),
            _ => terminal_readers::wanted(&self.freezer.members(), nix::sys::stat::fstat(&terminal.slave)?.st_rdev),
        };
        let Some(bytes) = wanted else {
            watch.postpone(now);
            return Ok(());
        };
        let id = terminal.spec.id;
        self.watch = None;
        self.tell(&FromAgent::Wants { id, bytes })
    }
}

/// What home sends next is often SIGCONT: a job that runs before it has the terminal would be stopped again for reading.
fn await_foreground(terminal: &Terminal, group: i32) {
    const PATIENCE: Duration = Duration::from_millis(200);
    let group = Pid::from_raw(group);
    let started = Instant::now();
    while killpg(group, None).is_ok() && terminal.foreground() != Some(group) && started.elapsed() < PATIENCE {
        std::thread::sleep(Duration::from_micros(100));
    }
}
