//! Compares stubs with their processes. A stub is what is left of the task that has gone, so `renice`, `prlimit`, `taskset`, `ionice` and `chrt` change
//! it as they would change the process, and `ps` shows what it has.
//!
//! One look at all stubs each second, and one after each move. What has changed at home is sent to the holder, and is sent again until that confirms it:
//! a process that is being copied gets it on its next node. What the process has changed is set on the stub. See [`Mirror`] for who wins.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use mosix_attributes::{Attribute, Cpus, Mirror, set, settings};
use mosix_link::peer::{MAX_MESSAGE_BYTES, Opening, Settings, SettingsNews};
use mosix_node::attributes::free_cpus;
use mosix_policy::NodeId;
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::{Notify, mpsc};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

use super::{Home, open_files};

/// Time between two looks at the stubs.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same when there is news.
const LEAST_INTERVAL: Duration = Duration::from_millis(200);
/// Time until a holder is asked again that has refused or closed a settings stream, as older ones do; each time twice as long.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const LAST_PAUSE: Duration = Duration::from_secs(3600);

/// Settings of all stubs of this home, and of their processes.
#[derive(Default)]
pub(crate) struct Mirrors {
    /// By stub.
    known: RefCell<BTreeMap<i32, Mirror>>,
    /// By group.
    holders: RefCell<BTreeMap<u64, Following>>,
    news: Notify,
}

/// A group that is away.
struct Away {
    /// Its node, and the number of its moves.
    place: (NodeId, u32),
    is_moving: bool,
    stubs: Vec<i32>,
}

/// What the holder of a group has reported.
#[derive(Default)]
struct Reported {
    now: RefCell<BTreeMap<i32, Vec<Attribute>>>,
    /// Changes that it has not answered.
    sent: RefCell<Option<Settings>>,
    /// A stream is open.
    is_heard: Cell<bool>,
}

/// A task that keeps a settings stream to the holder of a group.
struct Following {
    place: (NodeId, u32),
    reported: Rc<Reported>,
    orders: mpsc::UnboundedSender<Settings>,
    task: JoinHandle<()>,
}

impl Drop for Following {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Mirrors {
    /// Processes have left home with these settings, and have stubs now.
    pub(crate) fn begin(&self, settings: BTreeMap<i32, Vec<Attribute>>) {
        let mut known = self.known.borrow_mut();
        for (pid, settings) in settings {
            // A process that was away before has a stub already, and that was among them.
            known.entry(pid).or_insert_with(|| Mirror::of_body(settings));
        }
        drop(known);
        self.look();
    }

    /// There is something to compare.
    pub(crate) fn look(&self) {
        self.news.notify_one();
    }

    /// Compares the stubs of a group, whose settings are in `found`, with what its holder has reported.
    fn compare(&self, home: &Rc<Home>, group: u64, away: &Away, found: &BTreeMap<i32, Vec<Attribute>>, free: &Cpus) {
        let mut holders = self.holders.borrow_mut();
        if holders.get(&group).is_none_or(|holder| holder.place != away.place) {
            // Not before all of home has recorded the move.
            if !away.is_moving {
                holders.insert(group, Following::start(home, group, away.place));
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
            // What a stub cannot have it need not show.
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

    /// News from a holder.
    fn hear(&self, reported: &Reported, SettingsNews { has_taken, now }: SettingsNews) {
        if let Some(has_taken) = has_taken {
            let sent = reported.sent.take().unwrap_or_default();
            let mut known = self.known.borrow_mut();
            for (stub, settings) in sent.iter().filter(|_| has_taken) {
                known.get_mut(stub).into_iter().for_each(|mirror| mirror.confirm(settings));
            }
        }
        reported.now.borrow_mut().extend(now);
        // A refused change is tried again with the next regular look.
        if has_taken != Some(false) {
            self.look();
        }
    }
}

impl Reported {
    fn is_free(&self) -> bool {
        self.is_heard.get() && self.sent.borrow().is_none()
    }

    /// The stream has ended: the next one begins anew.
    fn forget(&self) {
        self.is_heard.set(false);
        self.sent.take();
        self.now.take();
    }
}

impl Following {
    fn start(home: &Rc<Home>, group: u64, place: (NodeId, u32)) -> Self {
        let reported = Rc::new(Reported::default());
        let (orders, queue) = mpsc::unbounded_channel();
        let task = spawn_local(follow(home.clone(), group, home.node.name_of(place.0), reported.clone(), queue));
        Self { place, reported, orders, task }
    }
}

/// Keeps a settings stream open until the group moves on or ends.
async fn follow(home: Rc<Home>, group: u64, holder: String, reported: Rc<Reported>, mut queue: mpsc::UnboundedReceiver<Settings>) {
    let mut pause = FIRST_PAUSE;
    loop {
        let ended = match home.node.ask(&holder, &Opening::Settings { group }).await {
            Ok(stream) => {
                reported.is_heard.set(true);
                converse(&home, (group, &holder), stream, &reported, &mut queue).await
            }
            Err(error) => Err(error),
        };
        tracing::debug!(group, "{holder} does not report settings: {ended:?}");
        reported.forget();
        while queue.try_recv().is_ok() {}
        sleep(pause).await;
        pause = (2 * pause).min(LAST_PAUSE);
    }
}

async fn converse(
    home: &Home,
    (group, holder): (u64, &str),
    stream: Stream,
    reported: &Reported,
    queue: &mut mpsc::UnboundedReceiver<Settings>,
) -> Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    let files = async {
        // Older holders do not report them.
        let Err(error) = open_files::follow(home, group, holder).await;
        tracing::debug!(group, "{holder} does not report closed files: {error:#}");
        std::future::pending().await
    };
    tokio::select! { ended = listen(home, reader, reported) => ended, ended = speak(writer, queue) => ended, ended = files => ended }
}

async fn listen(home: &Home, mut reader: ReadHalf<Stream>, reported: &Reported) -> Result<()> {
    loop {
        home.mirrors.hear(reported, frame::read_frame(&mut reader, MAX_MESSAGE_BYTES).await?);
    }
}

async fn speak(mut writer: WriteHalf<Stream>, queue: &mut mpsc::UnboundedReceiver<Settings>) -> Result<()> {
    while let Some(order) = queue.recv().await {
        frame::write_frame(&mut writer, &order).await?;
    }
    Ok(())
}

/// Looks at all stubs from time to time.
pub async fn watch(home: Rc<Home>) {
    let free = free_cpus();
    loop {
        let last = Instant::now();
        tokio::select! { () = sleep(INTERVAL) => {}, () = home.mirrors.news.notified() => sleep_until(last + LEAST_INTERVAL).await }
        home.mirrors.known.borrow_mut().retain(|pid, _| home.deputies.borrow().contains_key(pid));
        let groups = groups_away(&home);
        home.mirrors.holders.borrow_mut().retain(|group, _| groups.contains_key(group));
        if groups.is_empty() {
            continue;
        }
        let stubs: Vec<i32> = groups.values().flat_map(|away| away.stubs.iter().copied()).collect();
        let of_stubs = free.clone();
        let looking = spawn_blocking(move || stubs.into_iter().filter_map(|pid| Some((pid, settings(pid, &of_stubs).ok()?))).collect());
        let Ok(found) = looking.await else { continue };
        for (group, away) in &groups {
            home.mirrors.compare(&home, *group, away, &found, &free);
        }
    }
}

fn groups_away(home: &Home) -> BTreeMap<u64, Away> {
    let mut groups = BTreeMap::new();
    for (pid, deputy) in home.deputies.borrow().iter() {
        let info = deputy.info.borrow();
        if info.is_stub {
            let away = || Away { place: (info.node, info.moves), is_moving: info.moving, stubs: Vec::new() };
            groups.entry(info.group).or_insert_with(away).stubs.push(*pid);
        }
    }
    groups
}
