//! The parts of the daemon, put together.
//!
//! It runs on one thread (blocking work goes to helper threads), so each part has its state in cells, which are never borrowed across an await.

use std::rc::Rc;

use anyhow::Result;
use mosix_scheduler::{Node, Orders, Scheduler};

use crate::checkpoints::Checkpoints;
use crate::control::homes::Homes;
use crate::jobs::Jobs;
use crate::lending::Lending;
use crate::membership::Membership;
use crate::orders;
use crate::paging::MemoryServer;
use crate::pairs::Pairs;
use crate::recorder::Recorder;
use crate::rules::Rules;
use crate::shims::Shims;
use crate::sleep::Sleep;
use crate::usage::Usage;

/// All parts.
pub(crate) struct Daemon {
    pub(crate) node: Rc<Node>,
    pub(crate) recorder: Rc<Recorder>,
    /// They carry what has been moved.
    pub(crate) shims: Rc<Shims>,
    pub(crate) scheduler: Rc<Scheduler>,
    /// What users want of their processes, and the terms for guests.
    pub(crate) rules: Rc<Rules>,
    /// Processes that are saved again and again.
    pub(crate) checkpoints: Rc<Checkpoints>,
    pub(crate) jobs: Rc<Jobs>,
    pub(crate) membership: Rc<Membership>,
    /// Checks of this node with others.
    pub(crate) pairs: Rc<Pairs>,
    pub(crate) memory: Rc<MemoryServer>,
    pub(crate) usage: Rc<Usage>,
    pub(crate) lending: Lending,
    pub(crate) homes: Homes,
    pub(crate) sleep: Rc<Sleep>,
}

impl Daemon {
    /// Puts them together. Nothing runs yet.
    pub(crate) fn new(node: Node, orders: Orders) -> Result<Self> {
        let node = Rc::new(node);
        let recorder = Rc::new(Recorder::open(&node.config));
        let shims = Rc::new(Shims::new(node.clone()));
        let scheduler = Rc::new(
            Scheduler::new(node.clone(), shims.clone(), recorder.clone(), orders)?.with_serials_in(&crate::service::folder(&node.config)),
        );
        let rules = Rc::new(Rules::open(&scheduler, &shims, &recorder, orders.stance));
        let checkpoints = Rc::new(Checkpoints::open(&scheduler, &shims));
        let sleep = Rc::new(Sleep::new(&node.config, &shims));
        Ok(Self {
            sleep,
            jobs: Rc::new(Jobs::new(&scheduler, &shims, &rules, &checkpoints, &recorder)),
            rules,
            checkpoints,
            membership: Rc::new(Membership::new(&scheduler, &shims)),
            pairs: Rc::new(Pairs::new(&scheduler)),
            memory: Rc::new(MemoryServer::new(&scheduler)),
            usage: Rc::new(Usage::new(&node.config)),
            lending: Lending::new(&node.config)?,
            homes: Homes::default(),
            node,
            recorder,
            shims,
            scheduler,
        })
    }

    /// Keeps what was ordered of this node, and its speed, for the next `mosixd`.
    pub(crate) fn save_orders(&self) {
        let config = &self.node.config;
        let balance = Some(self.scheduler.balancing()).filter(|state| *state != config.policy.balance);
        let speed = Some(self.scheduler.speed()).filter(|_| config.node.speed.is_none());
        orders::save(&Orders { stance: self.rules.ordered(), balance, speed }, &config.state_dir);
    }
}
