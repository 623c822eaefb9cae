//! Starts a `mosix-agent` and communicates with it over its socket.

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mosix_commit::MigrationId;
use mosix_protocol::agent::{ENVIRONMENT, FromAgent, Setup, Site, ToAgent, Trees, checked_length, encode};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

use crate::deferred_drop::Shared;

/// Files that a process uses directly after its return home, by their numbers in the group.
pub type OwnFiles = Vec<(u16, Shared<File>)>;

/// Maximum number of orders queued for a busy agent. Data is limited by credit; other orders are rare.
const QUEUE: usize = 256;

/// Time limit for an agent's exit, which takes some milliseconds, or seconds on a busy machine.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Sending half of an agent's socket. Dropping it closes the socket, which ends the agent and everything in its namespaces.
#[derive(Debug)]
pub struct Agent {
    orders: mpsc::Sender<ToAgent>,
    /// Gives the task that writes the orders its next queue.
    queues: mpsc::UnboundedSender<mpsc::Receiver<ToAgent>>,
    ending: Ending,
}

/// The process of an agent.
#[derive(Debug)]
pub struct Ending {
    pid: i32,
    waiting: JoinHandle<()>,
}

impl Ending {
    /// Closes the shim's copies of the descriptors in `command`; otherwise there would be no end-of-file when the agent exits.
    pub(crate) fn spawn(mut command: Command) -> Result<Self> {
        let mut child = command.spawn().with_context(|| format!("cannot start {}", command.get_program().display()))?;
        drop(command);
        // A thread instead of tokio's child handling: the watcher forbids waiting for arbitrary children.
        let pid = i32::try_from(child.id()).context("the agent has no PID")?;
        // If no thread can be started, the socket closes and the agent ends by itself.
        let waiting = std::thread::Builder::new().spawn(move || drop(child.wait())).context("cannot start a thread")?;
        Ok(Self { pid, waiting })
    }

    /// Blocks until the agent's namespaces are empty, so that CRIU writes no more files. Kills an agent that hangs.
    pub fn join(self) {
        let started = Instant::now();
        while !self.waiting.is_finished() && started.elapsed() < EXIT_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
        }
        if !self.waiting.is_finished() {
            tracing::warn!(pid = self.pid, "killing an agent that did not exit");
            // The kernel kills the rest of a PID namespace only after its init has closed its files. Closing a served file waits for
            // the file server, which is a child of that init.
            for pid in mosix_eligibility::facts::descendants(self.pid).unwrap_or_else(|_| vec![self.pid]) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        let _ = self.waiting.join();
    }
}

impl Agent {
    /// Starts an agent. `on_news` receives its messages, and `None` at the end. If files or folders of the guest stay at home, the returned
    /// second socket must be connected to home. If the guest is at home, `own` holds these files. With a `site`, its
    /// calls that need home are held ([`FromAgent::Held`]).
    ///
    /// # Errors
    /// The sockets, the agent's process or the thread that waits for it cannot be created.
    pub fn start<F>(
        site: Option<Site>,
        program: &Path,
        setup: Setup,
        trees: Trees,
        own: &OwnFiles,
        on_news: F,
    ) -> Result<(Self, Option<UnixStream>)>
    where
        F: AsyncFn(Option<FromAgent>) + 'static,
    {
        let mut command = Command::new(program);
        command.args(own.iter().map(|(number, file)| format!("{number}:{}", file.as_raw_fd())));
        mosix_sys::sys::inherit(&mut command, own.iter().map(|(_, file)| file.as_raw_fd()).collect());
        let (agent, files) = Self::spawn(command, !setup.served.is_empty() || !trees.folders.is_empty(), on_news)?;
        agent.begin(site, setup, trees)?;
        Ok((agent, files))
    }

    /// Starts an agent whose directories the [`environment`](crate::environment::Server::connect) serves. [`Self::join`] and [`Self::begin`]
    /// follow. The returned socket must be connected to home.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_in<F>(environment: OwnedFd, program: &Path, on_news: F) -> Result<(Self, Option<UnixStream>)>
    where
        F: AsyncFn(Option<FromAgent>) + 'static,
    {
        let mut command = Command::new(program);
        command.arg(format!("{ENVIRONMENT}={}", environment.as_raw_fd()));
        mosix_sys::sys::inherit(&mut command, vec![environment.as_raw_fd()]);
        Self::spawn(command, true, on_news)
    }

    /// Tells an agent in an environment in which move its next guest was offered.
    ///
    /// # Errors
    /// The agent has ended.
    pub fn join(&self, id: MigrationId) -> Result<()> {
        self.orders.try_send(ToAgent::Joins(id)).context("the agent takes no orders")
    }

    fn spawn<F>(mut command: Command, has_files: bool, on_news: F) -> Result<(Self, Option<UnixStream>)>
    where
        F: AsyncFn(Option<FromAgent>) + 'static,
    {
        let (ours, theirs) = StdUnixStream::pair().context("cannot create a socket pair")?;
        command.stdin(Stdio::from(OwnedFd::from(theirs)));
        let mut files = None;
        if has_files {
            let (ours, theirs) = StdUnixStream::pair().context("cannot create a socket pair")?;
            ours.set_nonblocking(true)?;
            files = Some(UnixStream::from_std(ours)?);
            command.stdout(Stdio::from(OwnedFd::from(theirs)));
        }
        let ending = Ending::spawn(command)?;
        ours.set_nonblocking(true)?;
        let (reader, writer) = UnixStream::from_std(ours)?.into_split();
        let ((orders, queue), (queues, later)) = (mpsc::channel(QUEUE), mpsc::unbounded_channel());
        tokio::task::spawn_local(write_orders(writer, queue, later));
        tokio::task::spawn_local(listen(reader, on_news));
        Ok((Self { orders, queues, ending }, files))
    }

    /// Sends the first orders for a guest. Only an agent that has kept its seat takes another one.
    ///
    /// # Errors
    /// The agent has ended.
    pub fn begin(&self, site: Option<Site>, setup: Setup, trees: Trees) -> Result<()> {
        site.map(ToAgent::Site)
            .into_iter()
            .chain([ToAgent::Setup(Box::new(setup), trees)])
            .try_for_each(|order| self.orders.try_send(order).context("the agent takes no orders"))
    }

    /// Disconnects all [senders](Self::sender), so that no late order for a guest reaches the next one.
    pub fn disconnect_senders(&mut self) {
        let (orders, queue) = mpsc::channel(QUEUE);
        // If the agent has ended, the new queue is closed.
        let _ = self.queues.send(queue);
        self.orders = orders;
    }

    /// PID of the agent.
    pub fn pid(&self) -> i32 {
        self.ending.pid
    }

    /// The agent's only child, which holds the guest's ends of the channels.
    pub fn init(&self) -> Option<i32> {
        init_of(self.ending.pid)
    }

    /// Closes the socket, which ends the agent.
    pub fn end(self) -> Ending {
        self.ending
    }

    /// A sender for orders from other tasks and threads. The agent does not end before all senders are dropped.
    pub fn sender(&self) -> mpsc::Sender<ToAgent> {
        self.orders.clone()
    }

    /// Queues an order. The agent's exit is reported through `on_news`.
    pub async fn tell(&self, order: ToAgent) {
        let _ = self.orders.send(order).await;
    }
}

/// The first process in the namespaces of an agent's guest.
pub(crate) fn init_of(agent: i32) -> Option<i32> {
    let [init] = mosix_sys::procfs::children(agent, agent).ok()?[..] else { return None };
    Some(init)
}

async fn write_orders(
    mut writer: OwnedWriteHalf,
    mut queue: mpsc::Receiver<ToAgent>,
    mut later: mpsc::UnboundedReceiver<mpsc::Receiver<ToAgent>>,
) {
    let mut orders = Vec::new();
    loop {
        tokio::select! {
            biased;
            Some(next) = later.recv() => queue = next,
            // Two at a time, so that an input and its stamp wake the agent once.
            count = queue.recv_many(&mut orders, 2) => {
                let bytes = orders.drain(..).filter_map(|order| encode(&order).ok()).collect::<Vec<_>>().concat();
                if count == 0 || writer.write_all(&bytes).await.is_err() {
                    return;
                }
            }
        }
    }
}

async fn listen<F>(reader: OwnedReadHalf, on_news: F)
where
    F: AsyncFn(Option<FromAgent>),
{
    // Most messages are small: with a buffer, one read(2) is enough.
    let mut reader = BufReader::new(reader);
    loop {
        match receive(&mut reader).await {
            Ok(news) => on_news(Some(news)).await,
            Err(_) => return on_news(None).await,
        }
    }
}

async fn receive(reader: &mut BufReader<OwnedReadHalf>) -> Result<FromAgent> {
    let mut length = [0; 4];
    reader.read_exact(&mut length).await?;
    let mut bytes = vec![0; checked_length(length)?];
    reader.read_exact(&mut bytes).await?;
    Ok(postcard::from_bytes(&bytes)?)
}
