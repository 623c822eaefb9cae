//! The shim's control socket: it receives the orders of `mosixd`, and sends it the state to mirror. A new connection replaces the previous one.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_holder::{Event, Host, evict_all};
use mosix_home::Spent;
use mosix_protocol::local::{FromShim, Guest, Hello, Process, Receiver, ToShim, send, shim_dir};
use mosix_sys::procfs::innermost_pid;
use mosix_transfer::failure::classify;
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::Instant;

use crate::shutdown::Command;
use crate::{examine, launch};

/// Time for `mosixd` to send its hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between state updates while the state changes continuously.
const UPDATE_INTERVAL: Duration = Duration::from_millis(5);

/// The control socket of this process.
pub(crate) struct Control {
    pub(crate) path: PathBuf,
    listener: UnixListener,
    hello: Hello,
    commands: mpsc::UnboundedSender<Command>,
}

impl Control {
    /// Creates the socket.
    ///
    /// # Errors
    /// The state directory cannot be written.
    pub(crate) fn bind(state_dir: &Path, hello: Hello, commands: mpsc::UnboundedSender<Command>) -> Result<Self> {
        let dir = shim_dir(state_dir);
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700))?;
        let path = dir.join(format!("{}.sock", hello.pid));
        // Remove the stale socket of an earlier process with the same pid.
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).with_context(|| format!("cannot create the socket {}", path.display()))?;
        Ok(Self { path, listener, hello, commands })
    }

    /// Serves successive `mosixd` connections.
    pub(crate) async fn serve(self, host: Rc<Host>) {
        let control = Rc::new(self);
        loop {
            let stream = mosix_protocol::streams::accept(&control.listener).await;
            let (host, control) = (host.clone(), control.clone());
            spawn_local(async move {
                if let Err(error) = control.serve_connection(&host, stream).await {
                    tracing::debug!("mosixd: {error:#}");
                }
            });
        }
    }

    async fn serve_connection(&self, host: &Rc<Host>, stream: UnixStream) -> Result<()> {
        let (reader, mut writer) = stream.into_split();
        let mut receiver = Receiver::new(reader);
        let first = tokio::time::timeout(HELLO_TIMEOUT, receiver.next()).await.context("the client sent no greeting")??;
        let ToShim::Hello { socket } = first else { bail!("the client did not identify itself") };
        let is_retired = host.node.is_retired.get();
        let hello = Hello {
            is_retired: self.hello.is_retired || is_retired,
            session: self.hello.session.filter(|_| !is_retired),
            ..self.hello.clone()
        };
        send(&mut writer, &FromShim::Hello(hello)).await?;
        let mut messages = host.node.scheduler.connect(socket);
        let result = tokio::select! {
            result = send_messages(host, writer, &mut messages) => result,
            result = self.receive_orders(host, receiver) => result,
        };
        host.node.scheduler.disconnect(messages);
        result
    }

    async fn receive_orders(&self, host: &Rc<Host>, mut receiver: Receiver) -> Result<()> {
        loop {
            handle_order(host, receiver.next().await?, &self.commands);
        }
    }
}

/// The state as last sent to `mosixd`.
#[derive(Default)]
struct SentState {
    processes: BTreeMap<i32, Process>,
    guests: BTreeMap<u64, Guest>,
}

/// Sends messages in order, each after the state changes that it may refer to.
async fn send_messages(host: &Host, mut writer: OwnedWriteHalf, messages: &mut mpsc::UnboundedReceiver<FromShim>) -> Result<()> {
    let (mut sent, mut last) = (SentState::default(), Instant::now());
    loop {
        let changed = async {
            host.node.changed.notified().await;
            tokio::time::sleep_until(last + UPDATE_INTERVAL).await;
        };
        let message = tokio::select! {
            biased;
            message = messages.recv() => match message {
                Some(message) => Some(message),
                None => bail!("another mosixd has connected"),
            },
            () = changed => None,
        };
        for change in sent.update(host) {
            send(&mut writer, &change).await?;
        }
        last = Instant::now();
        if let Some(message) = message {
            send(&mut writer, &message).await?;
        }
    }
}

impl SentState {
    /// Returns the changes since the last call.
    fn update(&mut self, host: &Host) -> Vec<FromShim> {
        let processes: BTreeMap<i32, Process> =
            host.home.deputies.borrow().iter().map(|(pid, deputy)| (*pid, deputy.state_of(*pid))).collect();
        let guests: BTreeMap<u64, Guest> = host.guests.borrow().iter().map(|(group, guest)| (*group, guest.state())).collect();
        let mut changes = Vec::new();
        diff(&self.processes, &processes, |pid, state| changes.push(FromShim::Process { pid, state: state.cloned().map(Box::new) }));
        diff(&self.guests, &guests, |group, state| changes.push(FromShim::Guest { group, state: state.cloned().map(Box::new) }));
        (self.processes, self.guests) = (processes, guests);
        changes
    }
}

fn diff<K: Ord + Copy, V: PartialEq>(before: &BTreeMap<K, V>, now: &BTreeMap<K, V>, mut tell: impl FnMut(K, Option<&V>)) {
    before.keys().filter(|key| !now.contains_key(key)).for_each(|key| tell(*key, None));
    now.iter().filter(|(key, value)| before.get(key) != Some(value)).for_each(|(key, value)| tell(*key, Some(value)));
}

fn handle_order(host: &Rc<Host>, order: ToShim, commands: &mpsc::UnboundedSender<Command>) {
    let scheduler = &host.node.scheduler;
    match order {
        ToShim::Hello { .. } => tracing::debug!("mosixd introduces itself again"),
        ToShim::Migrate { id, pid, target, request, work_s, lag_s } => {
            let order = mosix_home::Wanted { pid, target, request, spent: Spent { work_s, lag_s } };
            let (host, needed) = (host.clone(), host.node.needed.clone());
            spawn_local(async move {
                let _needed = needed;
                migrate(host, id, order).await;
            });
        }
        ToShim::Checkpoint { id, pid, dir, request } => {
            let (host, needed) = (host.clone(), host.node.needed.clone());
            spawn_local(async move {
                let _needed = needed;
                let result = mosix_home::checkpoint::save(&host.home, pid, &dir, request).await.map_err(|error| classify(&error));
                host.node.scheduler.tell(FromShim::Saved { id, result });
            });
        }
        ToShim::Wish { group, target, request } => {
            if !tell_guest(host, group, Event::Wish { target: target.0, request }) {
                scheduler.wish_is_answered(group);
            }
        }
        ToShim::WishPart { group, key, target, request } => {
            let pid = i32::try_from(key).ok().and_then(innermost_pid);
            if !pid.is_some_and(|pid| tell_guest(host, group, Event::WishPart { key, pid, target: target.0, request })) {
                scheduler.wish_is_answered(key);
            }
        }
        ToShim::Evict { group: Some(group), why } => drop(tell_guest(host, group, Event::Evict { why })),
        ToShim::Evict { group: None, why } => evict_all(host, &why),
        // If the guest's task is busy, it gets the next figures instead.
        ToShim::Figures { group, work_s, traced_s, rss_bytes, lag_s } => {
            tell_guest(host, group, Event::Figures { work_s, traced_s, rss_bytes, lag_s });
        }
        ToShim::Admitted { id, record } => scheduler.answered(id, Ok(record)),
        ToShim::Refused { id, error, record } => scheduler.answered(id, Err((error, record))),
        ToShim::Hurry { urgency } => host.node.haste.set(urgency),
        ToShim::LimitDowntime { pid, limit } => host.node.downtime_limits.set(pid, limit),
        ToShim::Members => host.node.list_changed.notify_one(),
        ToShim::Confirm { id } => {
            let host = host.clone();
            spawn_local(async move {
                host.await_heartbeats().await;
                host.node.scheduler.tell(FromShim::Confirmed { id });
            });
        }
        ToShim::Examine { id } => {
            let host = host.clone();
            spawn_local(async move {
                let checks = examine::examine(&host.node).await;
                host.node.scheduler.tell(FromShim::Examined { id, checks });
            });
        }
        ToShim::StartSession { id, session } => {
            let host = host.clone();
            spawn_local(async move {
                let pid = launch::start_session(&host.node, session).await;
                host.node.scheduler.tell(FromShim::SessionStarted { id, pid });
            });
        }
        // Sending fails only if the shim is exiting.
        ToShim::Retire => drop(commands.send(Command::Retire)),
        ToShim::Stop { guests_ms } => drop(commands.send(Command::Stop(Duration::from_millis(guests_ms)))),
    }
}

/// Sends an event to a guest's task. Returns false if the guest is not here, or the task's queue is full.
fn tell_guest(host: &Host, group: u64, event: Event) -> bool {
    host.guests.borrow().get(&group).is_some_and(|guest| guest.events.try_send(event).is_ok())
}

/// Moves a process of this home, and reports progress and outcome to `mosixd`.
async fn migrate(host: Rc<Host>, id: u64, order: mosix_home::Wanted) {
    let (progress, mut stages) = mpsc::unbounded_channel();
    let moving = mosix_home::move_process(&host.home, order, Some(progress));
    tokio::pin!(moving);
    let result = loop {
        tokio::select! {
            biased;
            Some(stage) = stages.recv() => host.node.scheduler.tell(FromShim::Progress { id, stage }),
            result = &mut moving => break result,
        }
    };
    host.node.scheduler.tell(match result {
        Ok(moved) => FromShim::Moved { id, moved: Box::new(moved) },
        Err(error) => FromShim::Stayed { id, error },
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_are_sent() {
        let before = BTreeMap::from([(1, 'a'), (2, 'b'), (3, 'c')]);
        let now = BTreeMap::from([(2, 'b'), (3, 'd'), (4, 'e')]);
        let mut sent = Vec::new();
        diff(&before, &now, |key, value| sent.push((key, value.copied())));
        assert_eq!(sent, [(1, None), (3, Some('d')), (4, Some('e'))]);
    }
}
