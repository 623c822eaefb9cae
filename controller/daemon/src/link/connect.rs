//! Finds the shims of this node at the start of `mosixd`, starts one if there is none that fits, and another one when it ends.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use mosix_config::Config;
use mosix_protocol::local::{Edition, FromShim, Hello, Receiver, ToShim, guests_dir, pid_of_socket, send, sessions_dir, shim_dir};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio::task::{spawn_blocking, spawn_local};

use super::{Link, messages, socket};
use crate::shims::Shim;

/// For a shim to say who it is, and what it has.
const ANSWER: Duration = Duration::from_secs(10);
/// For a new one to come up; it tries out what the kernel can do, for which a busy machine needs minutes.
const STARTING: Duration = Duration::from_secs(240);
/// For one that is replaced to bring moves to their end.
const RETIRING: Duration = Duration::from_secs(90);
const LOOK: Duration = Duration::from_millis(20);
/// Before another one is started for one that has ended.
const AGAIN: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// A connection that nobody reads yet.
pub(crate) struct Connected {
    pub(super) hello: Hello,
    pub(super) receiver: Receiver,
    pub(super) writer: OwnedWriteHalf,
}

/// Folders in which shims that the node's shim has started are known by their names.
fn marks(config: &Config) -> [PathBuf; 2] {
    [guests_dir(&config.state_dir), sessions_dir(&config.state_dir)]
}

/// Connects with all shims that live, except those that are `known` and those of guests and sessions ([`meet_all`]). The last one has the port.
///
/// # Errors
/// There is none for these, and none can be started.
pub(crate) async fn find_or_start(config: &Config, known: &[i32]) -> Result<Vec<Connected>> {
    let wanted = Edition::of(&config.shim()?, [config.agent()?, config.criu()?], &config.file)
        .context("cannot read mosix-shim and the configuration")?;
    let mut found = Vec::new();
    for entry in std::fs::read_dir(shim_dir(&config.state_dir)).into_iter().flatten().flatten() {
        let path = entry.path();
        // A second connection would end the first.
        let is_marked = marks(config).iter().any(|dir| dir.join(entry.file_name()).exists());
        if is_marked || pid_of_socket(&path).is_some_and(|pid| known.contains(&pid)) {
            continue;
        }
        match greet(config, &path).await {
            Ok(shim) => found.push((path, shim)),
            Err(error) if std::os::unix::net::UnixStream::connect(&path).is_ok() => {
                bail!(
                    "the mosix-shim at {} does not answer ({error:#}), and has processes that would be lost. Try again later",
                    path.display()
                );
            }
            // What a dead one has left.
            Err(_) => drop(std::fs::remove_file(&path)),
        }
    }
    let is_current = |shim: &Connected| !shim.hello.is_retired && shim.hello.edition == wanted && shim.hello.below_floor.is_none();
    // One with another number could exchange no processes with the nodes that this daemon chooses.
    let must_go = |shim: &Connected| shim.hello.protocol != mosix_wire::frame::PROTOCOL_VERSION;
    let is_checked = found.iter().all(|(_, shim)| shim.hello.is_retired || is_current(shim) || must_go(shim)) || is_able(config).await;
    let (mut all, mut newest) = (Vec::new(), None);
    for (path, shim) in found {
        if shim.hello.is_retired {
            all.push(shim);
        } else if newest.is_none() && (is_current(&shim) || !is_checked) {
            newest = Some(shim);
        } else if let Err(error) = retire(shim).await {
            tracing::warn!("the previous mosix-shim remains active, with its program and configuration: {error:#}");
            newest = Some(greet(config, &path).await?);
        } else if let Ok(shim) = greet(config, &path).await {
            // Without processes it has ended.
            all.push(shim);
        }
    }
    all.push(match newest {
        Some(shim) => shim,
        None => start(config).await?,
    });
    Ok(all)
}

/// Whether a new one could take the place of one that works.
async fn is_able(config: &Config) -> bool {
    let (program, file) = (config.shim(), config.file.clone());
    let checking = spawn_blocking(move || {
        Command::new(program?).arg("--check").arg("--config").arg(file).stdin(Stdio::null()).output().map_err(anyhow::Error::from)
    });
    let why = match checking.await.map_err(anyhow::Error::from).flatten() {
        Ok(done) if done.status.success() => return true,
        Ok(done) => String::from_utf8_lossy(&done.stderr).trim().to_owned(),
        Err(error) => format!("{error:#}"),
    };
    tracing::error!("the new mosix-shim would not work, and the previous one remains active: {why}");
    false
}

async fn greet(config: &Config, path: &Path) -> Result<Connected> {
    let greeting = async {
        let (reader, mut writer) = UnixStream::connect(path).await?.into_split();
        send(&mut writer, &ToShim::Hello { socket: socket(config) }).await?;
        let mut receiver = Receiver::new(reader);
        match receiver.next().await? {
            FromShim::Hello(hello) => Ok(Connected { hello, receiver, writer }),
            other => bail!("unexpected message from mosix-shim: {other:?}"),
        }
    };
    tokio::time::timeout(ANSWER, greeting).await.context("no greeting from mosix-shim")?
}

/// Has it leave the port to another one.
async fn retire(mut shim: Connected) -> Result<()> {
    send(&mut shim.writer, &ToShim::Retire).await?;
    let answer = async {
        loop {
            match shim.receiver.next().await? {
                FromShim::Retired { error: None } => return Ok(()),
                FromShim::Retired { error: Some(error) } => bail!(error),
                _ => {}
            }
        }
    };
    tokio::time::timeout(RETIRING, answer).await.context("mosix-shim does not answer")?
}

async fn start(config: &Config) -> Result<Connected> {
    let program = config.shim()?;
    let mut command = Command::new(&program);
    command.arg("--config").arg(&config.file).stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = command.spawn().with_context(|| format!("cannot start {}", program.display()))?;
    let path = shim_dir(&config.state_dir).join(format!("{}.sock", child.id()));
    let started = Instant::now();
    let shim = loop {
        if let Ok(shim) = greet(config, &path).await {
            break shim;
        }
        if let Some(status) = child.try_wait()? {
            bail!("{} exited with {status}: the lines above say why", program.display());
        }
        if started.elapsed() > STARTING {
            let _ = child.kill();
            bail!("{} does not answer after {} s", program.display(), STARTING.as_secs());
        }
        tokio::time::sleep(LOOK).await;
    };
    // It stays a child of this process as long as that lives.
    std::thread::Builder::new().name("shim".into()).spawn(move || child.wait()).context("cannot start a thread")?;
    Ok(shim)
}

/// Takes in what they have, and keeps up the last one.
pub(crate) async fn keep(link: &Rc<Link>, all: Vec<Connected>) {
    let newest = all.iter().map(|shim| shim.hello.pid).next_back();
    link.has_port.set(true);
    for connected in all {
        let is_newest = Some(connected.hello.pid) == newest;
        let shim = attach(link, connected, is_newest);
        // One that hangs must not keep this node from working.
        let _ = tokio::time::timeout(ANSWER, shim.ready.subscribe().wait_for(|ready| *ready)).await;
    }
    meet_all(link).await;
}

/// Connects with the shims of guests and sessions that are not known yet, and takes in what they have.
async fn meet_all(link: &Rc<Link>) {
    let sockets = marks(&link.daemon.node.config).into_iter().flat_map(std::fs::read_dir).flatten().flatten();
    let pids = sockets.filter_map(|entry| pid_of_socket(&entry.path()));
    let meetings: Vec<_> = pids.map(|pid| spawn_local(meet(link.clone(), pid))).collect();
    let all = async {
        for meeting in meetings {
            let _ = meeting.await;
        }
    };
    // The others are connected when they answer.
    let _ = tokio::time::timeout(ANSWER, all).await;
}

/// Connects with the shim of a guest or a session, and takes in what it has. Tries again until the node's shim has found that it is dead.
async fn meet(link: Rc<Link>, pid: i32) {
    if link.daemon.shims.pids().contains(&pid) || !link.meeting.borrow_mut().insert(pid) {
        return;
    }
    let (name, mut pause) = (format!("{pid}.sock"), AGAIN);
    let config = &link.daemon.node.config;
    let path = shim_dir(&config.state_dir).join(&name);
    let shim = loop {
        match greet(config, &path).await {
            Ok(connected) => break Some(attach(&link, connected, false)),
            Err(error) => tracing::debug!(pid, "a mosix-shim does not answer: {error:#}"),
        }
        tokio::time::sleep(pause).await;
        if !marks(config).iter().any(|dir| dir.join(&name).exists()) {
            break None;
        }
        pause = (2 * pause).min(LONGEST_PAUSE);
    };
    link.meeting.borrow_mut().remove(&pid);
    if let Some(shim) = shim {
        // A guest goes home, and may come back to a newer one. That of a session keeps what it has.
        if link.daemon.shims.is_stopping.get()
            || link.daemon.shims.newest().is_some_and(|newest| newest.hello.edition != shim.hello.edition)
        {
            shim.tell(ToShim::Retire);
        }
        let _ = shim.ready.subscribe().wait_for(|ready| *ready).await;
    }
}

fn attach(link: &Rc<Link>, connected: Connected, is_newest: bool) -> Rc<Shim> {
    let Connected { hello, receiver, mut writer } = connected;
    if is_newest {
        link.daemon.scheduler.set_below_floor(hello.below_floor.clone());
    }
    let (orders, mut queue) = mpsc::unbounded_channel::<ToShim>();
    let shim = Rc::new(Shim::new(hello, orders));
    link.daemon.shims.add(shim.clone());
    spawn_local(async move {
        while let Some(order) = queue.recv().await {
            if send(&mut writer, &order).await.is_err() {
                return;
            }
        }
    });
    let (link, own) = (link.clone(), shim.clone());
    spawn_local(async move {
        let why = listen(&link, &own, receiver).await;
        messages::forget(&link.daemon, &own);
        if own.hello.is_for_guest || own.hello.is_for_network || own.hello.session.is_some() {
            return tracing::debug!(pid = own.hello.pid, "the mosix-shim of a guest, a session or of network connections has ended");
        }
        if !is_newest {
            return tracing::info!(pid = own.hello.pid, "a mosix-shim that was replaced has ended");
        }
        if link.daemon.shims.is_stopping.get() {
            return;
        }
        tracing::error!(pid = own.hello.pid, "the mosix-shim that owned the node's port has exited ({why}). Starting a new one");
        restart(&link).await;
    });
    shim
}

/// Hands on what it tells until the connection ends; returns why.
async fn listen(link: &Rc<Link>, shim: &Rc<Shim>, mut receiver: Receiver) -> std::io::Error {
    loop {
        match receiver.next().await {
            Ok(FromShim::Started { pid }) => drop(spawn_local(meet(link.clone(), pid))),
            Ok(FromShim::SessionStarted { id, pid }) => {
                let link = link.clone();
                spawn_local(async move {
                    if let Some(pid) = pid {
                        meet(link.clone(), pid).await;
                    }
                    link.daemon.shims.session_has_started(id, pid);
                });
            }
            Ok(FromShim::Retired { error }) => {
                if let Some(error) = error {
                    tracing::warn!("mosix-shim keeps the port: {error}");
                }
                link.has_port.set(false);
            }
            Ok(message) => messages::take(&link.daemon, shim, message),
            Err(error) => return error,
        }
    }
}

async fn restart(link: &Rc<Link>) {
    let mut pause = AGAIN;
    loop {
        tokio::time::sleep(pause).await;
        match find_or_start(&link.daemon.node.config, &link.daemon.shims.pids()).await {
            Ok(all) => {
                for (at, connected) in all.into_iter().rev().enumerate() {
                    attach(link, connected, at == 0);
                }
                return meet_all(link).await;
            }
            Err(error) => tracing::error!("no process can be moved: {error:#}"),
        }
        pause = (2 * pause).min(LONGEST_PAUSE);
    }
}

/// This node needs no port any more. The shims end with their last processes.
pub(crate) async fn retire_all(link: &Link) {
    link.daemon.shims.is_stopping.set(true);
    link.daemon.shims.all().iter().for_each(|shim| shim.tell(ToShim::Retire));
    let retired = async {
        while link.daemon.shims.newest().is_some_and(|shim| shim.listens()) && link.has_port.get() {
            tokio::time::sleep(LOOK).await;
        }
    };
    let _ = tokio::time::timeout(RETIRING, retired).await;
}

/// Ends all, and resolves when they have ended. Guests have so long.
pub(crate) async fn stop_all(link: &Link, for_guests: Duration) {
    link.daemon.shims.is_stopping.set(true);
    let guests_ms = u64::try_from(for_guests.as_millis()).unwrap_or(u64::MAX);
    link.daemon.shims.all().iter().for_each(|shim| shim.tell(ToShim::Stop { guests_ms }));
    while !link.daemon.shims.all().is_empty() {
        tokio::time::sleep(LOOK).await;
    }
}
