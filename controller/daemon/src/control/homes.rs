//! What all users of all homes run, for `mosixctl top`, the page and `mosixctl jobs --all`. Other nodes are asked only while somebody watches.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_api::jobs::{Answer, JobRow};
use mosix_api::procedure::Invocation;
use mosix_api::users::{Home, ListHome};
use nix::unistd::User;
use tokio::task::{JoinSet, spawn_blocking, spawn_local};
use tokio::time::timeout;

use super::report;
use crate::daemon::Daemon;
use crate::jobs::peers::{self, Message};
use crate::jobs::{Caller, list};

/// The answers are used for this long, and for [`PER_NODE`] longer for each node.
const FRESH: Duration = Duration::from_secs(2);
const PER_NODE: Duration = Duration::from_millis(30);
/// The longest wait of a viewer for new answers.
const PATIENCE: Duration = Duration::from_secs(1);
/// For one node's answer.
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CALLS: usize = 32;
/// Maximum number of processes, and of jobs, of one home.
const MAX_ROWS: usize = 2000;

/// The last answers of the other nodes.
#[derive(Default)]
pub(crate) struct Homes {
    answers: RefCell<BTreeMap<String, Home>>,
    asked: Cell<Option<Instant>>,
    is_asking: Cell<bool>,
}

pub(super) async fn own(daemon: &Daemon) -> Result<Home> {
    let mut home = Home::default();
    (home.name, home.processes) = (daemon.node.config.name.clone(), report::processes(daemon, false));
    if let Answer::Jobs(jobs) = timeout(TIMEOUT, list::list(&daemon.jobs, Caller { uid: 0, pid: None })).await?? {
        home.jobs = jobs.into_iter().rev().take(MAX_ROWS).rev().map(public).collect();
    }
    home.processes.truncate(MAX_ROWS);
    let uids: BTreeSet<u32> = home.processes.iter().map(|row| row.uid).chain(home.jobs.iter().map(|row| row.uid)).collect();
    home.users =
        spawn_blocking(|| uids.into_iter().filter_map(|uid| Some((uid, User::from_uid(uid.into()).ok()??.name))).collect()).await?;
    Ok(home)
}

/// Arguments, paths and notes are for the job's user.
fn public(row: JobRow) -> JobRow {
    JobRow { command: row.program.clone(), note: None, taken: Vec::new(), ..row }
}

/// This node first.
pub(crate) async fn all(daemon: &Rc<Daemon>) -> Vec<Home> {
    let homes = &daemon.homes;
    let fresh = FRESH + PER_NODE * u32::try_from(daemon.node.identity.members().len()).unwrap_or(0);
    if homes.asked.get().is_none_or(|asked| asked.elapsed() > fresh) && !homes.is_asking.replace(true) {
        // The questions go on after the timeout.
        let _ = timeout(PATIENCE, spawn_local(ask_others(daemon.clone()))).await;
    }
    let own = timeout(PATIENCE, own(daemon)).await.ok().and_then(Result::ok);
    own.into_iter().chain(homes.answers.borrow().values().cloned()).collect()
}

async fn ask_others(daemon: Rc<Daemon>) {
    let others = daemon
        .scheduler
        .members()
        .into_iter()
        .filter(|node| (report::is_up(node) || node.state == "incompatible") && node.name != daemon.node.config.name);
    let (names, mut calls): (BTreeSet<String>, _) = (others.map(|node| node.name).collect(), JoinSet::new());
    daemon.homes.answers.borrow_mut().retain(|name, _| names.contains(name));
    for name in names {
        if calls.len() >= MAX_CALLS {
            calls.join_next().await;
        }
        let daemon = daemon.clone();
        calls.spawn_local(async move {
            let answer = timeout(TIMEOUT, ask(&daemon, &name)).await;
            let mut answers = daemon.homes.answers.borrow_mut();
            match answer {
                Ok(Ok(home)) => answers.insert(name, home),
                _ => answers.remove(&name),
            };
        });
    }
    calls.join_all().await;
    daemon.homes.asked.set(Some(Instant::now()));
    daemon.homes.is_asking.set(false);
}

async fn ask(daemon: &Daemon, name: &str) -> Result<Home> {
    let question = Message::Invoke { uid: 0, invocation: Invocation::new(None, &ListHome::default())? };
    let mut home: Home = peers::ask(&daemon.node, name, &question).await?;
    name.clone_into(&mut home.name);
    home.processes.truncate(MAX_ROWS);
    home.jobs.truncate(MAX_ROWS);
    Ok(home)
}
