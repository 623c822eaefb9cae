//! Rules by which users steer their processes, and the terms on which this node takes guests.
//!
//! * [`store`] keeps both on the disk; [`commands`] changes them for `mosixctl`.
//! * [`members`] finds the processes for which rules hold, and [`affinities`] what that means for the policy.
//! * A process that is away is balanced by its holder: [`spread`] tells that of its affinity.
//! * [`owner`] sends guests away when this node's owner wants it back; [`console`] notices somebody who sits at it.

mod affinities;
mod commands;
mod console;
mod members;
mod owner;
mod spread;
mod store;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

pub(crate) use affinities::{has_moved, of_new_program, take_sample};
use anyhow::{Result, bail};
pub(crate) use commands::{bring, in_words, list, remove, set, set_terms, short};
use members::Members;
use mosix_api::stored::node::StoredRules;
use mosix_policy::{Affinity, NodeId};
use mosix_scheduler::{Node, Scheduler};
pub(crate) use owner::{is_always_open, order};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use crate::recorder::Recorder;
use crate::shims::Shims;
use crate::{service, state_file};

const FILE: &str = "rules.json";

/// All about rules that the daemon knows.
pub(crate) struct Rules {
    node: Rc<Node>,
    scheduler: Rc<Scheduler>,
    shims: Rc<Shims>,
    recorder: Rc<Recorder>,
    path: PathBuf,
    kept: RefCell<StoredRules>,
    /// Why the file could not be read. It is not written then.
    damage: Option<String>,
    /// One who writes it at a time.
    writing: tokio::sync::Mutex<()>,
    /// As of the last sample.
    members: RefCell<Members>,
    /// What other nodes must know of processes of this home.
    away: RefCell<BTreeMap<NodeId, BTreeMap<u64, Affinity>>>,
    /// `away` has changed.
    news: Notify,
    /// What `mosixctl node` has ordered. The scheduler's stance follows from it, and from whether guests are welcome.
    ordered: Cell<mosix_policy::Stance>,
    /// The terms for guests may have changed.
    terms: Notify,
}

impl Rules {
    /// Those that the daemon before has left.
    pub(crate) fn open(scheduler: &Rc<Scheduler>, shims: &Rc<Shims>, recorder: &Rc<Recorder>, ordered: mosix_policy::Stance) -> Self {
        let config = &scheduler.node.config;
        let path = service::folder(config).join(FILE);
        let boot = state_file::boot_id();
        let (kept, damage) = match store::load(&path, &boot) {
            Ok(kept) => (kept, None),
            Err(error) => {
                let why = format!("{} cannot be used: {error:#}. Repair or delete it, then run `mosixctl renew`", path.display());
                tracing::error!("no user rules are in effect: {why}");
                (StoredRules::new(&boot), Some(why))
            }
        };
        scheduler.set_guest_limits(owner::limits(&kept, config));
        Self {
            node: scheduler.node.clone(),
            scheduler: scheduler.clone(),
            shims: shims.clone(),
            recorder: recorder.clone(),
            path,
            kept: RefCell::new(kept),
            damage,
            writing: tokio::sync::Mutex::default(),
            members: RefCell::default(),
            away: RefCell::default(),
            news: Notify::new(),
            ordered: Cell::new(ordered),
            terms: Notify::new(),
        }
    }

    /// What `mosixctl node` has ordered.
    pub(crate) fn ordered(&self) -> mosix_policy::Stance {
        self.ordered.get()
    }

    /// Keeps what holds now.
    ///
    /// # Errors
    /// It holds only until the daemon is restarted.
    async fn save(&self) -> Result<()> {
        if let Some(why) = &self.damage {
            bail!("{why}");
        }
        let _turn = self.writing.lock().await;
        let (kept, path) = (self.kept.borrow().clone(), self.path.clone());
        spawn_blocking(move || state_file::save(&path, &kept)).await?
    }
}

/// Begins with what goes on as long as the daemon lives.
pub(crate) fn start(rules: &Rc<Rules>) {
    tokio::task::spawn_local(spread::run(rules.clone()));
    tokio::task::spawn_local(owner::run(rules.clone()));
}

/// Another node tells how its processes here should be treated.
pub(crate) fn hear(rules: &Rules, home: u32, affinities: Vec<(u64, Affinity)>) {
    rules.scheduler.set_guest_affinities(NodeId(home), affinities.into_iter().collect());
}
