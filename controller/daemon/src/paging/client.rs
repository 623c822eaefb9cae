//! Connections to the pagers and the lender of this node, which outlive `mosixd`.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use mosix_config::Config;
use mosix_protocol::local::{Receiver, send};
use mosix_protocol::paging::{Answer, Order, Role};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::time::timeout;

/// Time limit for a start, and for an answer that needs no other node.
const TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct Client {
    answers: Receiver,
    orders: OwnedWriteHalf,
}

impl Client {
    /// `NotFound`: the process does not run. `ConnectionRefused`: it has been killed.
    pub(super) async fn connect(state_dir: &Path, role: Role) -> io::Result<Self> {
        let (reader, orders) = UnixStream::connect(role.socket(state_dir)).await?.into_split();
        Ok(Self { answers: Receiver::new(reader), orders })
    }

    pub(super) async fn start(config: &Config, role: Role) -> Result<Self> {
        let argument = match role {
            Role::Lender => "--lender".into(),
            Role::Pager(uid) => format!("--pager={uid}"),
        };
        let mut command = Command::new(config.shim()?);
        command.arg(&argument).arg("--config").arg(&config.file).stdin(Stdio::null()).stdout(Stdio::null());
        let (mut child, begun) = (command.spawn().context("cannot start mosix-shim")?, Instant::now());
        let reaper = std::thread::Builder::new().name("paging".into()).spawn(move || child.wait())?;
        loop {
            if let Ok(client) = Self::connect(&config.state_dir, role).await {
                return Ok(client);
            }
            ensure!(!reaper.is_finished() && begun.elapsed() < TIMEOUT, "mosix-shim {argument} has not started: see the log of mosixd");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn ask(&mut self, order: &Order) -> Result<Answer> {
        self.ask_within(order, TIMEOUT).await
    }

    async fn ask_within(&mut self, order: &Order, limit: Duration) -> Result<Answer> {
        send(&mut self.orders, order).await?;
        match timeout(limit, self.answers.next()).await.context("the memory server does not answer")?? {
            Answer::Failed(why) => bail!(why),
            answer => Ok(answer),
        }
    }
}

/// Keeps the pagers from a process and its descendants, so that these can be dumped.
#[derive(Default)]
pub(crate) struct Hold {
    /// Their far pages that do not fit into this node.
    pub(crate) far_bytes: u64,
    clients: Vec<Client>,
}

impl Hold {
    /// Adds a process. If this fails for one that has far pages, its dump is refused.
    pub(crate) async fn and(mut self, config: &Config, pid: i32) -> Self {
        let Some(uid) = mosix_scheduler::process::uid(pid) else { return self };
        if let Ok(mut client) = Client::connect(&config.state_dir, Role::Pager(uid)).await
            && let Ok(Answer::Held { far_bytes }) = client.ask_within(&Order::Hold { pid }, config.copy_timeout()).await
        {
            self.far_bytes += far_bytes;
            self.clients.push(client);
        }
        self
    }
}
