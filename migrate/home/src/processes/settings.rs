//! Keeps the settings of stubs and their remote processes in sync. A stub is the original task, so `renice`, `prlimit`, `taskset`, `ionice` and
//! `chrt` change it as they would change the process, and `ps` shows its settings.
//!
//! All stubs are scanned each second and after each move. Changes at home are sent to the holder until it confirms them, so a process that is being
//! copied gets them on its next node. Changes by the process are applied to the stub. See [`Mirror`] for how conflicts are resolved.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use mosix_attributes::{Attribute, Cpus, Mirror, set, settings};
use mosix_model::NodeId;
use mosix_protocol::pace;
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, Opening, Settings, SettingsNews};
use mosix_runtime::attributes::free_cpus;
use mosix_runtime::shared_connections::{self, Connection};
use mosix_wire::frame;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::{Notify, mpsc};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};
use tokio::time::{Instant, sleep_until};

use crate::Home;
use crate::files::{open_files, used_files};

/// Interval between scans of the stubs.
const INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between scans when one is requested.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// A job of a burst gets its stream after this time, or when its stub is changed: most end sooner.
const JOB_DELAY: Duration = Duration::from_secs(4);

/// Settings of all stubs of this home, and of their processes.
#[derive(Default)]
pub(crate) struct Mirrors {
    /// By stub.
    known: RefCell<BTreeMap<i32, Mirror>>,
    /// By group.
    holders: RefCell<BTreeMap<u64, Subscription>>,
    news: Notify,
}

/// A remote group.
struct RemoteGroup {
    /// The group's node and move count.
    place: (NodeId, u32),
    is_moving: bool,
    is_new_job: bool,
    stubs: Vec<i32>,
}

/// State of the settings stream to a group's holder.
#[derive(Default)]
struct Reported {
    now: RefCell<BTreeMap<i32, Vec<Attribute>>>,
    /// Changes that the holder has not answered yet.
    sent: RefCell<Option<Settings>>,
    /// A stream is open.
    is_open: Cell<bool>,
}

/// A task that keeps a settings stream open to the holder of a group.
struct Subscription {
    place: (NodeId, u32),
    reported: Rc<Reported>,
    orders: mpsc::UnboundedSender<Settings>,
    task: JoinHandle<()>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Mirrors {
    /// Records the settings with which processes have left home. They have stubs now.
    pub(crate) fn begin(&self, settings: BTreeMap<i32, Vec<Attribute>>) {
        let mut known = self.known.borrow_mut();
        for (pid, settings) in settings {
            // The stubs of already remote processes may be among them; these keep their entries.
            known.entry(pid).or_insert_with(|| Mirror::of_body(settings));
        }
        drop(known);
        self.request_scan();
    }

    /// The changes to a stub that its process has not got yet.
    pub(crate) fn unconfirmed(&self, stub: i32) -> Vec<Attribute> {
        let changes = |mirror: &Mirror| Some(mirror.compare(&settings(stub, &free_cpus()).ok()?, &[]).for_away);
        self.known.borrow().get(&stub).and_then(changes).unwrap_or_default()
    }

    /// Forgets the stub of a process that has been rebuilt, and may leave again before the next scan.
    pub(crate) fn end(&self, stub: i32) {
        self.known.borrow_mut().remove(&stub);
    }

    /// Requests an early scan.
    pub(crate) fn request_scan(&self) {
        self.news.notify_one();
    }

    /// Compares the stubs of a group, whose settings are in `found`, with what its holder has reported.
    fn compare(&self, home: &Rc<Home>, group: u64, away: &RemoteGroup, found: &BTreeMap<i32, Vec<Attribute>>, free: &Cpus) {
        let mut holders = self.holders.borrow_mut();
        if holders.get(&group).is_none_or(|holder| holder.place != away.place) {
            let known = self.known.borrow();
            let is_unchanged =
                |stub| known.get(stub).zip(found.get(stub)).is_some_and(|(mirror, now)| mirror.compare(now, &[]).for_away.is_empty());
            let can_wait = away.is_new_job && away.stubs.iter().all(is_unchanged);
            // Wait until all of home has recorded the move.
            if !away.is_moving && !can_wait {
                holders.insert(group, Subscription::start(home, group, away));
            }
            return;
        }
        let Some(holder) = holders.get(&group).filter(|holder| holder.reported.is_free()) else { return };
        let (reported, mut known, mut orders) = (holder.reported.now.borrow(), self.known.borrow_mut(), Vec::new());
        for stub in &away.stubs {
            let Some(home) = found.get(stub) else { continue };
            let mirror = known.entry(*stub).or_insert_with(|| Mirror::of_newborn(home.clone()));
            let Some(process) = reported.get(stub).filter(|process| !mirror.is_alike(home, process)) else { continue };
            let changes = mirror.compare(home, process);
            tracing::debug!(pid = stub, ?changes, "settings have changed");
            // Errors are ignored: a stub need not show a setting that cannot be applied to it.
            changes.for_home.iter().for_each(|attribute| drop(set(*stub, attribute, free)));
            let home = settings(*stub, free).unwrap_or_else(|_| home.clone());
            mirror.note(&home, process, &changes.for_away);
            if !changes.for_away.is_empty() {
                orders.push((*stub, changes.for_away));
            }
        }
        if !orders.is_empty() {
            *holder.reported.sent.borrow_mut() = Some(orders.clone());
            // A task that has ended is started again by the next move.
            let _ = holder.orders.send(orders);
        }
    }

    /// Handles a report from a holder.
    fn handle_report(&self, reported: &Reported, SettingsNews { has_taken, now }: SettingsNews) {
        if let Some(has_taken) = has_taken {
            let sent = reported.sent.take().unwrap_or_default();
            let mut known = self.known.borrow_mut();
            for (stub, settings) in sent.iter().filter(|_| has_taken) {
                known.get_mut(stub).into_iter().for_each(|mirror| mirror.confirm(settings));
            }
        }
        reported.now.borrow_mut().extend(now);
        // A refused change is retried at the next regular scan.
        if has_taken != Some(false) {
            self.request_scan();
        }
    }
}

impl Reported {
    fn is_free(&self) -> bool {
        self.is_open.get() && self.sent.borrow().is_none()
    }

    /// Resets the state after the stream has ended.
    fn forget(&self) {
        self.is_open.set(false);
        self.sent.take();
        self.now.take();
    }
}

impl Subscription {
    fn start(home: &Rc<Home>, group: u64, away: &RemoteGroup) -> Self {
        let reported = Rc::new(Reported::default());
        let (orders, queue) = mpsc::unbounded_channel();
        let task = spawn_local(follow(home.clone(), group, home.node.name_of(away.place.0), reported.clone(), queue));
        Self { place: away.place, reported, orders, task }
    }
}

/// Keeps the streams of the holder's reports open until the group moves on or ends.
async fn follow(home: Rc<Home>, group: u64, holder: String, reported: Rc<Reported>, mut queue: mpsc::UnboundedReceiver<Settings>) {
    let settings = async || {
        let (reader, writer) = tokio::io::split(shared_connections::ask(&home.node, &holder, &Opening::Settings { group }).await?);
        reported.is_open.set(true);
        let ended = tokio::select! {
            ended = read_reports(&home, reader, &reported) => ended,
            ended = write_changes(writer, &mut queue) => ended,
        };
        reported.forget();
        while queue.try_recv().is_ok() {}
        ended
    };
    tokio::select! {
        _ = crate::migration::site_rules::follow(&home, group) => {}
        _ = keep_open("settings", settings) => {}
        _ = keep_open("closed files", async || open_files::follow(&home, group, &holder).await) => {}
        // A guest at home shows its files itself.
        _ = keep_open("used files", async || used_files::follow(&home, group, &holder).await), if holder != home.node.identity.name() => {}
    }
}

/// Repeats `follow`, which opens and reads a stream of a holder's reports, whenever it ends.
async fn keep_open<T>(subject: &str, mut follow: impl AsyncFnMut() -> Result<T>) -> std::convert::Infallible {
    const PAUSE: Duration = Duration::from_secs(5);
    loop {
        if let Err(error) = follow().await {
            tracing::debug!("the holder does not report {subject}: {error:#}");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn read_reports(home: &Home, mut reader: ReadHalf<Box<dyn Connection>>, reported: &Reported) -> Result<()> {
    loop {
        home.mirrors.handle_report(reported, frame::read_frame(&mut reader, MAX_MESSAGE_BYTES).await?);
    }
}

async fn write_changes(mut writer: WriteHalf<Box<dyn Connection>>, queue: &mut mpsc::UnboundedReceiver<Settings>) -> Result<()> {
    while let Some(order) = queue.recv().await {
        frame::write_frame(&mut writer, &order).await?;
    }
    Ok(())
}

/// Periodically syncs the settings of all stubs with their processes. Never returns.
pub async fn watch(home: Rc<Home>) {
    let free = free_cpus();
    loop {
        let last = Instant::now();
        tokio::select! { () = pace::sleep(INTERVAL) => {}, () = home.mirrors.news.notified() => sleep_until(last + MIN_INTERVAL).await }
        home.mirrors.known.borrow_mut().retain(|pid, _| home.deputies.borrow().contains_key(pid));
        let groups = groups_away(&home);
        home.mirrors.holders.borrow_mut().retain(|group, _| groups.contains_key(group));
        if groups.is_empty() {
            continue;
        }
        let stubs: Vec<i32> = groups.values().flat_map(|away| away.stubs.iter().copied()).collect();
        let of_stubs = free.clone();
        let scanning = spawn_blocking(move || stubs.into_iter().filter_map(|pid| Some((pid, settings(pid, &of_stubs).ok()?))).collect());
        let Ok(found) = scanning.await else { continue };
        for (group, away) in &groups {
            home.mirrors.compare(&home, *group, away, &found, &free);
        }
    }
}

fn groups_away(home: &Home) -> BTreeMap<u64, RemoteGroup> {
    let mut groups = BTreeMap::new();
    for (pid, deputy) in home.deputies.borrow().iter() {
        let info = deputy.info.borrow();
        if info.is_stub {
            let is_new_job = info.placed.is_some() && info.moves <= 1 && info.since.elapsed() < JOB_DELAY;
            let away = || RemoteGroup { place: (info.node, info.moves), is_moving: info.moving, is_new_job, stubs: Vec::new() };
            groups.entry(info.group).or_insert_with(away).stubs.push(*pid);
        }
    }
    groups
}
