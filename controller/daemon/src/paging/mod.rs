//! The memory server (`mosix-paging`): starts its processes, tells them of the cluster, and collects their figures.

mod client;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_api::control::{Check, Health, Paging};
use mosix_api::format::bytes;
use mosix_config::{Borrowing, Config};
use mosix_policy::Stance;
use mosix_protocol::pace;
use mosix_protocol::paging::{Answer, Borrower, Order, Report, Role};
use mosix_scheduler::Scheduler;
use mosix_sys::userfaultfd::check_paging;
use tokio::sync::{Mutex, Notify};

use self::client::Client;
pub(crate) use self::client::Hold;

/// Interval at which `memory.borrow = "all"` looks for processes without room.
const SHORTAGE_INTERVAL: Duration = Duration::from_millis(200);
/// A process that borrows less, such as the shell of a large job, causes no event.
const NOTABLE_BYTES: u64 = 4 << 20;

pub(crate) struct MemoryServer {
    scheduler: Rc<Scheduler>,
    /// The last report of each process that runs.
    reports: RefCell<BTreeMap<Role, Report>>,
    /// Held while a process is looked for or started.
    starting: Mutex<()>,
    has_pager: Notify,
}

impl MemoryServer {
    pub(crate) fn new(scheduler: &Rc<Scheduler>) -> Self {
        Self { scheduler: scheduler.clone(), reports: RefCell::default(), starting: Mutex::default(), has_pager: Notify::new() }
    }

    fn config(&self) -> &Config {
        &self.scheduler.node.config
    }

    /// Exchanges figures in each period. Sleeps while the node neither lends nor borrows.
    pub(crate) async fn run(self: Rc<Self>) {
        loop {
            let mut roles = Role::existing(&self.config().state_dir);
            roles.extend((self.limit_bytes() > 0 && !roles.contains(&Role::Lender)).then_some(Role::Lender));
            self.reports.borrow_mut().retain(|role, _| roles.contains(role));
            for role in &roles {
                if let Err(error) = self.exchange(*role, *role == Role::Lender && self.limit_bytes() > 0).await {
                    tracing::debug!("no report from the {role:?}: {error:#}");
                }
            }
            self.scheduler.set_paging(self.figures(|_| true));
            if roles.is_empty() && self.config().memory.lend_mib == 0 {
                self.has_pager.notified().await;
            }
            pace::sleep(self.config().period()).await;
        }
    }

    /// Lets the processes borrow for which ushering finds no room, if all may.
    pub(crate) async fn watch_shortage(self: Rc<Self>) {
        while self.config().memory.borrow == Borrowing::All {
            tokio::time::sleep(SHORTAGE_INTERVAL).await;
            for (pid, uid) in self.scheduler.without_room().into_iter().filter(|(pid, _)| self.of_process(*pid).is_none()) {
                if let Err(error) = self.cover(pid, uid, true).await {
                    self.note("memory", pid, format!("it cannot borrow memory: {error:#}"));
                }
            }
        }
    }

    /// Lets a process of the user `uid` and its descendants borrow memory.
    pub(crate) async fn cover(&self, pid: i32, uid: u32, is_temporary: bool) -> Result<()> {
        self.check_borrowing()?;
        let mut pager = self.exchange(Role::Pager(uid), true).await?;
        self.has_pager.notify_one();
        pager.ask(&Order::Cover { pid, is_temporary }).await.map(drop)
    }

    fn check_borrowing(&self) -> Result<()> {
        ensure!(self.config().memory.borrow != Borrowing::Never, "this node does not allow it (`memory.borrow`)");
        check_paging()?;
        let lenders = self.scheduler.lenders().len();
        ensure!(lenders > 0, "no other node offers memory (`memory.lend_mib`)");
        ensure!(lenders > 1 || self.config().memory.disk_mib > 0, "without a disk (`memory.disk_mib`), two other nodes must offer memory");
        Ok(())
    }

    /// What this node lends now: nothing while its owner wants no guests.
    fn limit_bytes(&self) -> u64 {
        let is_open = self.scheduler.stance() == Stance::Open && self.scheduler.why_closed().is_none();
        if is_open { self.config().memory.lend_mib << 20 } else { 0 }
    }

    /// Gives a process its present terms, and takes its report.
    async fn exchange(&self, role: Role, may_start: bool) -> Result<Client> {
        let mut client = self.connect(role, may_start).await?;
        let order =
            if role == Role::Lender { Order::Lend { limit_bytes: self.limit_bytes() } } else { Order::Lenders(self.scheduler.lenders()) };
        if let Answer::Report(report) = client.ask(&order).await? {
            if !report.failed_lenders.is_empty() {
                let text = format!("the far pages on {} are gone; their other copies are used", report.failed_lenders.join(" and "));
                self.scheduler.remember("lender", None, text);
            }
            for pid in &report.lost {
                self.note("lost", *pid, "both copies of its borrowed memory were lost, so it got SIGBUS".into());
            }
            let is_new = |pid| self.of_process(pid).is_none_or(|before| before.borrowed_bytes < NOTABLE_BYTES);
            for process in report.processes.iter().filter(|process| process.far_bytes >= NOTABLE_BYTES && is_new(process.pid)) {
                self.note("memory", process.pid, "it does not fit into this node, and borrows memory".into());
            }
            self.reports.borrow_mut().insert(role, report);
        }
        Ok(client)
    }

    async fn connect(&self, role: Role, may_start: bool) -> Result<Client> {
        let (_turn, state_dir) = (self.starting.lock().await, &self.config().state_dir);
        match Client::connect(state_dir, role).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                std::fs::remove_file(role.socket(state_dir))?;
                self.note_crash(role);
            }
            result => return result.context("cannot connect to the memory server"),
        }
        ensure!(may_start, "it has exited");
        Client::start(self.config(), role).await
    }

    fn note_crash(&self, role: Role) {
        let report = self.reports.borrow_mut().remove(&role).unwrap_or_default();
        let (rule, text) = match role {
            Role::Lender => ("lender", "mosix-lender was killed; the borrowers use the other copies of their pages".into()),
            Role::Pager(uid) => ("pager", format!("mosix-pager of user {uid} was killed; that user's jobs cannot borrow memory any more")),
        };
        self.scheduler.remember(rule, None, text);
        report.processes.iter().for_each(|process| self.note("lost", process.pid, "its borrowed memory was lost with mosix-pager".into()));
    }

    fn note(&self, rule: &str, pid: i32, text: String) {
        self.scheduler.remember(rule, Some(pid.unsigned_abs().into()), text);
    }

    fn figures(&self, counts: impl Fn(&&Borrower) -> bool + Copy) -> Paging {
        let reports = self.reports.borrow();
        let (lender, borrowers) = (reports.get(&Role::Lender), reports.values().flat_map(|report| &report.processes).filter(counts));
        Paging {
            lent_bytes: lender.map_or(0, |report| report.lent_bytes),
            offered_bytes: lender.map_or(0, |report| report.offered_bytes),
            borrowed_bytes: borrowers.clone().map(|process| process.far_bytes).sum(),
            faults_per_s: borrowers.map(|process| process.faults_per_s).sum::<f64>().round() as u32,
        }
    }

    /// The figures of a process that has far pages.
    pub(crate) fn of_process(&self, pid: i32) -> Option<Paging> {
        Some(Paging { lent_bytes: 0, offered_bytes: 0, ..self.figures(|process| process.pid == pid) }).filter(|it| it.borrowed_bytes > 0)
    }

    /// What the lender keeps at this moment.
    pub(crate) async fn lent_bytes(&self) -> u64 {
        let _ = self.exchange(Role::Lender, false).await;
        self.figures(|_| false).lent_bytes
    }

    /// What endangers this node's borrowers.
    pub(crate) fn trouble(&self) -> Option<String> {
        let reports = self.reports.borrow();
        let single_bytes: u64 = reports.values().map(|report| report.single_bytes).sum();
        if reports.values().any(|report| report.is_full) {
            return Some("no more memory can be borrowed: raise `memory.disk_mib`, or `memory.lend_mib` of other nodes".into());
        }
        (single_bytes > 0).then(|| format!("{} of borrowed memory have only one copy", bytes(single_bytes)))
    }

    /// The row of `doctor`. It is no fault if the cluster lends nothing.
    pub(crate) fn check(&self) -> Check {
        let (state, detail) = match self.check_borrowing() {
            Ok(()) => (Health::Good, format!("processes can borrow memory from {}", self.scheduler.lenders().join(", "))),
            Err(error) => (if check_paging().is_ok() { Health::Good } else { Health::Slow }, format!("no process can borrow: {error:#}")),
        };
        Check { what: "memory server".into(), state, detail }
    }
}
