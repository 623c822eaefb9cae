//! Daemons of version 0.1.0 that this one has replaced. They carry their processes themselves until the last of them has ended, and are asked about them here.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_scheduler::{Orders, pace};
use mosix_wire::control::{MAX_LINE_BYTES, ProcessRow, Reply, Request};
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// Between two looks whether one still has processes.
const LOOK: Duration = Duration::from_secs(1);
/// For its answer, which it has in memory.
const ANSWER: Duration = Duration::from_secs(5);

/// How it is reached: it writes this when it is replaced.
#[derive(Debug, Clone, Deserialize)]
struct Record {
    pid: i32,
    /// Where it answers what `mosixctl` asks.
    control: PathBuf,
    #[serde(default)]
    orders: Orders,
    /// Shims write such files, too, for each other.
    #[serde(default)]
    is_shim: bool,
}

/// A daemon that only cares for the processes that it has.
#[derive(Debug)]
struct OldDaemon {
    record: Record,
    /// Its processes that have stubs here, as of the last look.
    processes: BTreeMap<i32, ProcessRow>,
}

/// All of them.
#[derive(Debug, Default)]
pub(crate) struct OldDaemons(RefCell<Vec<OldDaemon>>);

impl OldDaemons {
    /// Those that still live.
    pub(crate) fn find(state_dir: &Path) -> Self {
        let entries = std::fs::read_dir(state_dir.join("predecessors")).into_iter().flatten().flatten();
        let records = entries.filter_map(|entry| serde_json::from_slice::<Record>(&std::fs::read(entry.path()).ok()?).ok());
        let found = records.filter(|record| !record.is_shim && lives(record));
        Self(RefCell::new(found.map(|record| OldDaemon { record, processes: BTreeMap::new() }).collect()))
    }

    /// What was ordered of the one with this number.
    pub(crate) fn orders(&self, pid: i32) -> Option<Orders> {
        self.0.borrow().iter().find(|old| old.record.pid == pid).map(|old| old.record.orders)
    }

    /// Keeps an eye on them until the last has gone.
    pub(crate) async fn watch(&self) {
        while !self.0.borrow().is_empty() {
            self.refresh().await;
            pace::sleep(LOOK).await;
        }
    }

    /// Asks all for their processes. Who does not listen any more has ended; of who is only slow, what was known holds.
    pub(crate) async fn refresh(&self) {
        let records: Vec<Record> = self.0.borrow().iter().map(|old| old.record.clone()).collect();
        for record in records {
            let processes = ask_for_processes(&record.control).await;
            let mut all = self.0.borrow_mut();
            match processes {
                Ok(rows) => {
                    if let Some(known) = all.iter_mut().find(|known| known.record.pid == record.pid) {
                        known.processes = rows.into_iter().map(|row| (row.pid, row)).collect();
                    }
                }
                Err(error) if lives(&record) => tracing::warn!(pid = record.pid, "an old mosixd does not report its processes: {error:#}"),
                Err(_) => {
                    tracing::info!(pid = record.pid, "an old mosixd has ended");
                    all.retain(|known| known.record.pid != record.pid);
                }
            }
        }
    }

    /// Their processes, as of the last look.
    pub(crate) fn processes(&self) -> Vec<ProcessRow> {
        self.0.borrow().iter().flat_map(|old| old.processes.values().cloned()).collect()
    }

    /// How many of these run on other nodes than `own`.
    pub(crate) fn away(&self, own: &str) -> usize {
        self.0.borrow().iter().flat_map(|old| old.processes.values()).filter(|row| row.node != own).count()
    }

    /// Who has this process, if one of them does: the control socket at which to ask about it.
    pub(crate) fn in_charge(&self, pid: i32) -> Option<PathBuf> {
        self.0.borrow().iter().find(|old| old.processes.contains_key(&pid)).map(|old| old.record.control.clone())
    }
}

/// Whether it still listens, however long it may take to answer.
fn lives(record: &Record) -> bool {
    std::os::unix::net::UnixStream::connect(&record.control).is_ok()
}

async fn ask_for_processes(control: &Path) -> Result<Vec<ProcessRow>> {
    let asking = async {
        match pass_on(control, &Request::Ps { all: false }, &mut tokio::io::sink()).await? {
            Reply::Ps { processes } => Ok(processes),
            _ => bail!("unexpected answer from the older mosixd"),
        }
    };
    tokio::time::timeout(ANSWER, asking).await.context("the older mosixd does not answer")?
}

/// Has one answer; what it says meanwhile goes to `writer`.
///
/// # Errors
/// It has just ended.
pub(crate) async fn pass_on(control: &Path, request: &Request, writer: &mut (impl AsyncWriteExt + Unpin)) -> Result<Reply> {
    const ENDED: &str = "the daemon that managed this process has just exited, and so has the process";
    let mut stream = UnixStream::connect(control).await.context(ENDED)?;
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream.write_all(&line).await.context(ENDED)?;
    let mut reader = BufReader::new(stream);
    loop {
        line.clear();
        if (&mut reader).take(MAX_LINE_BYTES as u64).read_until(b'\n', &mut line).await.context(ENDED)? == 0 {
            bail!(ENDED);
        }
        match serde_json::from_slice(&line)? {
            Reply::Progress { .. } => writer.write_all(&line).await?,
            reply => return Ok(reply),
        }
    }
}
