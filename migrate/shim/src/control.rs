//! The shim's socket for `mosixd`: its orders, and the state that it mirrors. The newest connection counts.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_home::Spent;
use mosix_host::{Event, Host, evict_all};
use mosix_link::local::{FromShim, Guest, Hello, Process, Receiver, ToShim, send, shim_dir};
use mosix_ptrace::procfs::innermost_pid;
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::Instant;

use crate::shutdown::Command;
use crate::{examine, launch};

/// For `mosixd` to say who it is.
const INTRODUCTION: Duration = Duration::from_secs(5);
/// Between two looks at the state while it changes all the time.
const PAUSE: Duration = Duration::from_millis(5);

/// The socket of this process.
pub(crate) struct Control {
    pub(crate) path: PathBuf,
    listener: UnixListener,
    hello: Hello,
    commands: mpsc::UnboundedSender<Command>,
}

impl Control {
    /// Makes the socket.
    ///
    /// # Errors
    /// The state folder cannot be written.
    pub(crate) fn bind(state_dir: &Path, hello: Hello, commands: mpsc::UnboundedSender<Command>) -> Result<Self> {
        let dir = shim_dir(state_dir);
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o700))?;
        let path = dir.join(format!("{}.sock", hello.pid));
        // Of a process that had the same number.
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).with_context(|| format!("cannot make the socket {}", path.display()))?;
        Ok(Self { path, listener, hello, commands })
    }

    /// Serves one `mosixd` after the other.
    pub(crate) async fn serve(self, host: Rc<Host>) {
        let control = Rc::new(self);
        while let Ok((stream, _)) = control.listener.accept().await {
            let (host, control) = (host.clone(), control.clone());
            spawn_local(async move {
                if let Err(error) = control.talk(&host, stream).await {
                    tracing::debug!("mosixd: {error:#}");
                }
            });
        }
    }

    async fn talk(&self, host: &Rc<Host>, stream: UnixStream) -> Result<()> {
        let (reader, mut writer) = stream.into_split();
        let mut receiver = Receiver::new(reader);
        let first = tokio::time::timeout(INTRODUCTION, receiver.next()).await.context("it says nothing")??;
        let ToShim::Hello { socket, meets_others } = first else { bail!("it does not say who it is") };
        let is_retired = host.node.is_retired.get();
        let hello = Hello {
            is_retired: self.hello.is_retired || is_retired,
            session: self.hello.session.filter(|_| !is_retired),
            ..self.hello.clone()
        };
        send(&mut writer, &FromShim::Hello(hello)).await?;
        let mut messages = host.node.scheduler.connect(socket, meets_others);
        let result = tokio::select! {
            result = speak(host, writer, &mut messages) => result,
            result = self.listen(host, receiver) => result,
        };
        host.node.scheduler.disconnect(messages);
        result
    }

    async fn listen(&self, host: &Rc<Host>, mut receiver: Receiver) -> Result<()> {
        loop {
            obey(host, receiver.next().await?, &self.commands);
        }
    }
}

/// What `mosixd` was told of the state.
#[derive(Default)]
struct Told {
    processes: BTreeMap<i32, Process>,
    guests: BTreeMap<u64, Guest>,
}

/// Sends messages in order, each after the changes of the state that it may refer to.
async fn speak(host: &Host, mut writer: OwnedWriteHalf, messages: &mut mpsc::UnboundedReceiver<FromShim>) -> Result<()> {
    let (mut told, mut last) = (Told::default(), Instant::now());
    loop {
        let changed = async {
            host.node.changed.notified().await;
            tokio::time::sleep_until(last + PAUSE).await;
        };
        let message = tokio::select! {
            biased;
            message = messages.recv() => match message {
                Some(message) => Some(message),
                None => bail!("another mosixd has connected"),
            },
            () = changed => None,
        };
        for change in told.update(host) {
            send(&mut writer, &change).await?;
        }
        last = Instant::now();
        if let Some(message) = message {
            send(&mut writer, &message).await?;
        }
    }
}

impl Told {
    /// What has changed since the last call.
    fn update(&mut self, host: &Host) -> Vec<FromShim> {
        let processes: BTreeMap<i32, Process> = host.home.deputies.borrow().iter().map(|(pid, deputy)| (*pid, deputy.state())).collect();
        let guests: BTreeMap<u64, Guest> = host.guests.borrow().iter().map(|(group, guest)| (*group, guest.state())).collect();
        let mut changes = Vec::new();
        compare(&self.processes, &processes, |pid, state| changes.push(FromShim::Process { pid, state: state.cloned().map(Box::new) }));
        compare(&self.guests, &guests, |group, state| changes.push(FromShim::Guest { group, state: state.cloned().map(Box::new) }));
        (self.processes, self.guests) = (processes, guests);
        changes
    }
}

fn compare<K: Ord + Copy, V: PartialEq>(before: &BTreeMap<K, V>, now: &BTreeMap<K, V>, mut tell: impl FnMut(K, Option<&V>)) {
    before.keys().filter(|key| !now.contains_key(key)).for_each(|key| tell(*key, None));
    now.iter().filter(|(key, value)| before.get(key) != Some(value)).for_each(|(key, value)| tell(*key, Some(value)));
}

fn obey(host: &Rc<Host>, order: ToShim, commands: &mpsc::UnboundedSender<Command>) {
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
                let result = mosix_home::checkpoint::save(&host.home, pid, &dir, request).await.map_err(|error| format!("{error:#}"));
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
        // A task that is busy gets the next ones.
        ToShim::Figures { group, work_s, rss_bytes, lag_s } => drop(tell_guest(host, group, Event::Figures { work_s, rss_bytes, lag_s })),
        ToShim::Admitted { id, record } => scheduler.answered(id, Ok(record)),
        ToShim::Refused { id, why, record } => scheduler.answered(id, Err((why, record))),
        ToShim::Members => host.node.list_changed.notify_one(),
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
        // Else the shim is ending.
        ToShim::Retire => drop(commands.send(Command::Retire)),
        ToShim::Stop { guests_ms } => drop(commands.send(Command::Stop(Duration::from_millis(guests_ms)))),
    }
}

/// False if the guest is not here, or its task is busy.
fn tell_guest(host: &Host, group: u64, event: Event) -> bool {
    host.guests.borrow().get(&group).is_some_and(|guest| guest.events.try_send(event).is_ok())
}

/// Moves a process of this home, and tells `mosixd` how that goes.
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
    fn only_changes_are_told() {
        let before = BTreeMap::from([(1, 'a'), (2, 'b'), (3, 'c')]);
        let now = BTreeMap::from([(2, 'b'), (3, 'd'), (4, 'e')]);
        let mut told = Vec::new();
        compare(&before, &now, |key, value| told.push((key, value.copied())));
        assert_eq!(told, [(1, None), (3, Some('d')), (4, Some('e'))]);
    }
}
