//! The keeper's loop. While the disk or the log is full, it reads no output, so that the job waits as for any slow reader.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mosix_api::jobs::{Input, Stream};
use mosix_api::stored::job::{Launch, Progress};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::process::{WaitOptions, wait};
use rustix::termios::{Winsize, tcsetwinsize};

use super::signals::Signals;
use super::streams::Streams;
use super::{Reply, Request};
use crate::Site;
use crate::launch;
use crate::store::Folder;
use crate::store::output::{Log, RECORD_BYTES};

/// Between attempts to write to a full log or disk.
const RETRY_MS: u16 = 200;
/// Between checks whether a shell has finished.
const SHELL_POLL_MS: u16 = 1000;
/// Ctrl-D.
const END_OF_FILE: &[u8] = b"\x04";
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// With more of them, the oldest is answered. Its client has usually given up.
const MAX_WAITERS: usize = 64;
/// Reads that empty a stream: the largest pipe, or a terminal, which returns 4 KiB each time.
const DRAIN_READS: usize = 32;

pub(super) struct Keeper {
    folder: Folder,
    epoch: u32,
    /// Each with its PID in the record, which differs after a retry.
    roots: BTreeMap<i32, i32>,
    /// Set if the job may be started again, in these cgroups.
    launch: Option<(Launch, Vec<PathBuf>)>,
    limit: u64,
    log: Log,
    /// Output that has been read, and is not in the log yet.
    unwritten: VecDeque<(Stream, Vec<u8>)>,
    progress: Progress,
    /// The number of its statuses on disk.
    stored: usize,
    listener: UnixListener,
    signals: Signals,
    /// Clients with their [`Request::Await`].
    waiters: VecDeque<(UnixStream, u64, usize)>,
}

impl Keeper {
    pub(super) fn new(site: &Site, folder: &Folder, epoch: u32) -> Result<Self> {
        let listener = folder.with_socket(|path| {
            let _ = std::fs::remove_file(&path);
            UnixListener::bind(path)
        })?;
        listener.set_nonblocking(true)?;
        let progress = folder.progress()?;
        let mut launch = launch::load(folder)?.filter(|launch| launch.start.retries > 0);
        launch.iter_mut().filter(|launch| launch::has_rebooted(launch)).try_for_each(|launch| launch::store(launch, folder))?;
        Ok(Self {
            folder: folder.clone(),
            launch: launch.map(|launch| (launch, site.limits.clone())),
            epoch,
            roots: folder.record()?.context("the job has been removed")?.roots.into_iter().map(|pid| (pid, pid)).collect(),
            limit: site.output_bytes,
            log: Log::open(folder)?,
            unwritten: VecDeque::new(),
            stored: progress.statuses.len(),
            progress,
            listener,
            signals: Signals::new()?,
            waiters: VecDeque::new(),
        })
    }

    /// `shell` is an interactive shell whose terminal has gone. It gets end-of-file when it has run all its commands.
    pub(super) fn serve(mut self, mut streams: Streams, shell: Option<i32>) {
        let mut checked = Instant::now();
        loop {
            let has_children = self.reap(&mut streams);
            let has_room = self.write_out().is_ok() && self.log.make_room(self.limit).unwrap_or(false);
            if has_room {
                self.read(&mut streams, 1);
            }
            let is_stored = self.write_out().is_ok() && (self.stored == self.progress.statuses.len() || self.store().is_ok());
            if !has_children && is_stored {
                return;
            }
            while let Ok((client, _)) = self.listener.accept() {
                let _ = self.answer(client, &mut streams);
            }
            let excess = self.waiters.len().saturating_sub(MAX_WAITERS);
            self.waiters.drain(..excess);
            self.waiters.retain(|(_, offset, ended)| self.log.end <= *offset && self.stored == *ended);
            let flows = has_room && is_stored;
            let outputs = streams.own.iter().filter(|(stream, _)| flows && **stream != Stream::Stdin).map(|(_, file)| file.as_fd());
            let mut all: Vec<_> = outputs
                .chain([self.listener.as_fd()])
                .chain(self.signals.descriptors())
                .map(|fd| PollFd::new(fd, PollFlags::POLLIN))
                .collect();
            let timeout = if flows { shell.map(|_| SHELL_POLL_MS) } else { Some(RETRY_MS) };
            let _ = poll(&mut all, PollTimeout::from(timeout));
            if let Some(shell) = shell.filter(|_| checked.elapsed() >= Duration::from_millis(SHELL_POLL_MS.into())) {
                checked = Instant::now();
                if crate::shell::has_finished(shell) {
                    let _ = streams.type_keys(END_OF_FILE);
                }
            }
        }
    }

    /// Returns whether children are left.
    fn reap(&mut self, streams: &mut Streams) -> bool {
        self.take_signals(streams);
        loop {
            let exit = wait(WaitOptions::NOHANG);
            // A loss is reported before the exit that it causes.
            if matches!(exit, Ok(Some(_))) && self.take_signals(streams) {
                continue;
            }
            match exit {
                // Without a status the job starts again after the boot.
                Ok(Some((_, status))) if self.signals.is_shutdown && status.as_raw() != 0 && self.may_retry() => {}
                Ok(Some((pid, status))) if self.roots.contains_key(&pid.as_raw_pid()) && !self.is_superseded() => {
                    self.read(streams, DRAIN_READS);
                    self.progress.statuses.entry(self.roots[&pid.as_raw_pid()]).or_insert(status.as_raw());
                }
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(_) => {
                    self.read(streams, DRAIN_READS);
                    return false;
                }
            }
        }
    }

    /// Returns whether a loss has ended the job's processes.
    fn take_signals(&mut self, streams: &mut Streams) -> bool {
        if !self.signals.take_loss() || self.signals.is_shutdown || !self.may_retry() {
            return false;
        }
        super::kill_descendants();
        // Other processes of this attempt may have been lost with the same node.
        self.signals.take_loss();
        self.read(streams, DRAIN_READS);
        if let Err(error) = self.retry(streams) {
            self.unwritten.push_back((Stream::Stderr, format!("mosix: the job cannot start again: {error:#}\n").into()));
            self.progress.statuses.extend(self.roots.values().map(|root| (*root, libc::SIGKILL)));
        }
        true
    }

    fn may_retry(&self) -> bool {
        self.launch.as_ref().is_some_and(|(launch, _)| launch.start.retries > 0)
            && self.progress.statuses.is_empty()
            && !self.is_superseded()
    }

    fn retry(&mut self, streams: &mut Streams) -> Result<()> {
        let (launch, cgroups) = self.launch.as_mut().context("it has no command")?;
        let line = launch::take_retry(launch, &self.folder, "a process was lost with its node")?;
        self.unwritten.push_back((Stream::Stderr, line.into()));
        let (pid, outputs) = launch::spawn(launch, cgroups)?;
        *streams = Streams::of_outputs(outputs).inspect_err(|_| super::kill_descendants())?;
        // After a resume the record may have several.
        let mut recorded = std::mem::take(&mut self.roots).into_values();
        self.roots.extend(recorded.next_back().map(|root| (pid, root)));
        self.progress.statuses.extend(recorded.map(|root| (root, libc::SIGKILL)));
        Ok(())
    }

    /// Whether the job has been saved again, so that the death of these processes is not its end.
    fn is_superseded(&self) -> bool {
        self.folder.record().is_ok_and(|record| record.is_some_and(|record| record.ledger.supersedes(self.epoch)))
    }

    /// Reads each output at most so many times, and closes those that have ended.
    fn read(&mut self, streams: &mut Streams, times: usize) {
        let mut bytes = [0; RECORD_BYTES];
        streams.own.retain(|stream, file| {
            for _ in (0..times).filter(|_| *stream != Stream::Stdin) {
                match file.read(&mut bytes) {
                    Ok(0) => return false,
                    Ok(length) => self.unwritten.push_back((*stream, bytes[..length].to_vec())),
                    Err(error) => return error.kind() == ErrorKind::WouldBlock,
                }
            }
            true
        });
    }

    fn write_out(&mut self) -> Result<()> {
        while let Some((stream, bytes)) = self.unwritten.front() {
            self.log.append(*stream, bytes).context("cannot write the job's output")?;
            self.unwritten.pop_front();
        }
        Ok(())
    }

    /// A status reaches the disk after the output before it.
    fn store(&mut self) -> Result<()> {
        self.log.sync()?;
        self.folder.set_progress(&self.progress)?;
        self.stored = self.progress.statuses.len();
        Ok(())
    }

    fn answer(&mut self, mut client: UnixStream, streams: &mut Streams) -> Result<()> {
        let mut line = String::new();
        client.set_read_timeout(Some(CLIENT_TIMEOUT))?;
        BufReader::new(&client).read_line(&mut line)?;
        let result = match serde_json::from_str(&line)? {
            Request::Await(offset, ended) => {
                self.waiters.push_back((client, offset, ended));
                return Ok(());
            }
            Request::Write(input) => Ok(self.write(streams, &input)),
            Request::Resize(ws_row, ws_col) => {
                let size = Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 };
                streams.terminal().map_or(Ok(()), |terminal| tcsetwinsize(terminal, size)).map(|()| None).map_err(Into::into)
            }
            Request::Flush => {
                self.reap(streams);
                self.read(streams, DRAIN_READS);
                self.write_out().and_then(|()| self.store()).map(|()| None)
            }
        };
        let reply: Reply = result.map_err(|error| format!("{error:#}"));
        Ok(writeln!(client, "{}", serde_json::to_string(&reply)?)?)
    }

    /// Input that the job can no longer read counts as written.
    fn write(&mut self, streams: &mut Streams, Input { stream, bytes, token }: &Input) -> Option<usize> {
        if self.progress.last_input.0 != *token {
            let written = match streams.own.get(stream).map(|mut file| file.write(&bytes.0)) {
                Some(Ok(length)) => length,
                Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => return None,
                _ => bytes.0.len(),
            };
            self.progress.last_input = (*token, written);
        }
        if bytes.0.is_empty() && *stream == Stream::Stdin {
            streams.own.remove(stream);
        }
        Some(self.progress.last_input.1)
    }
}
