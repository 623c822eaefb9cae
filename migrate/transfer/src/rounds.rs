//! The page rounds while the process runs, and the choice between a freeze that sends the rest and a post-copy.

use std::io::Read;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mosix_api::control::{Downtime, Round};
use mosix_model::Urgency;
use mosix_pages::postcopy::{self, Advice, Outlook};
use mosix_pages::precopy::{self, Reason, Step};
use mosix_pages::source::{Cutoff, Rewrites, RoundFigures};
use mosix_pages::{Outlet, Source};
use mosix_wire::blocking::Breaker;

use crate::haste::{Brake, Haste};
use crate::members::with_orphans;
use crate::postcopy::Supplier;
use crate::send::{Link, Pages};

/// A round of less than this is cheap enough to be repeated just before the freeze in any case.
const MUCH_BYTES: u64 = 4 << 20;

const OUT_OF_MEMORY: &str = "the memory of its node is about to run out";

/// State of the page transfer.
pub(crate) struct Copying {
    pub(crate) source: Source,
    pub(crate) outlet: Outlet<Link>,
    pub(crate) supplier: Option<Supplier>,
    haste: Haste,
    /// Another round before the freeze would send much, and leave as much.
    is_futile: bool,
}

/// The end of the rounds.
struct Rest {
    why: String,
    /// Predicted time for the pages that are left.
    seconds: f64,
}

impl Copying {
    pub(crate) fn new(source: Source, outlet: Outlet<Link>, pages: &Pages) -> Self {
        Self { source, outlet, supplier: pages.supplier.clone(), haste: pages.haste.clone(), is_futile: false }
    }

    /// Sends rounds of the process `pid` until a further one does not pay off. `breaker` ends a copy that is given up.
    pub(crate) fn precopy(&mut self, pid: i32, pages: &Pages, breaker: &Breaker, record: &mut Downtime) -> Result<()> {
        let started = Instant::now();
        // A post-copy stalls the process for about as long as a freeze would.
        let afford = |downtime_s| pages.limits.check(pid, started, downtime_s);
        let (mut rounds, mut bytes_per_s) = (Vec::new(), 0.0_f64);
        let rest = loop {
            let round = self.round(record, &|| afford(0.0).unwrap_or_else(|_| breaker.cut()));
            let (figures, rewrites, cut_off) = afford(0.0).and(round)?;
            rounds.push(figures.as_round());
            bytes_per_s = bytes_per_s.max(figures.as_round().bytes as f64 / figures.send.as_secs_f64());
            if let Some(rest) = self.rest(pages, &rounds, (figures, rewrites), cut_off) {
                break rest;
            }
            self.source.follow(&with_orphans(pid)?)?;
        };
        if self.haste.urgency() != Urgency::Stop {
            afford(rest.seconds)?;
        }
        record.frozen_because = rest.why;
        if let Some(supplier) = &self.supplier {
            let is_long = rest.seconds > supplier.limit().as_secs_f64() && self.source.deferrable_bytes() > postcopy::MIN_BYTES;
            if supplier.is_connected() || is_long && connects(supplier, self.haste.urgency()) {
                self.source.defer_beyond(postcopy::max_frozen_bytes(supplier.limit(), bytes_per_s));
                // The last round sends nothing that is to be deferred.
                self.is_futile = false;
            } else if let Some(why) = supplier.refusal() {
                record.frozen_because += &format!("; no post-copy: {why}");
            }
        }
        record.precopy_ms = started.elapsed().as_secs_f64() * 1000.0;
        Ok(())
    }

    /// Decides after a round. `None`: another one follows.
    fn rest(&mut self, pages: &Pages, rounds: &[precopy::Round], last: (RoundFigures, Rewrites), cut_off: Option<Outlook>) -> Option<Rest> {
        let ((figures, rewrites), round) = (last, rounds.last()?);
        let is_out_of_memory = self.haste.urgency() == Urgency::Stop;
        let rewritten_s = figures.send.as_secs_f64() * rewrites.changed_bytes as f64 / round.bytes.max(1) as f64;
        let predicted_s = precopy::rest(rounds).map_or(rewritten_s, |rest| rest.high_bytes / rest.speed_bytes_s);
        let (reason, seconds) = match (cut_off, precopy::next(&pages.goal, rounds)) {
            (Some(outlook), _) => (Reason::NotShrinking, outlook.unsent_bytes.max(outlook.changed_bytes) as f64 / outlook.bytes_per_s),
            _ if is_out_of_memory => return Some(Rest { why: OUT_OF_MEMORY.into(), seconds: predicted_s }),
            _ if precopy::is_futile(&pages.goal, round, rewrites) => (Reason::NotShrinking, rewritten_s),
            (None, Step::Freeze(reason)) => (reason, predicted_s),
            (None, Step::Round | Step::Throttle(_)) => return None,
        };
        self.is_futile = matches!(reason, Reason::NotShrinking | Reason::Bytes) && round.bytes >= MUCH_BYTES;
        Some(Rest { why: if is_out_of_memory { OUT_OF_MEMORY.into() } else { reason.to_string() }, seconds })
    }

    /// The round just before the freeze, unless it would gain nothing.
    pub(crate) fn last_round(&mut self, record: &mut Downtime) -> Result<()> {
        if self.is_futile { Ok(()) } else { self.round(record, &|| ()).map(drop) }
    }

    /// See [`Haste::brake`].
    pub(crate) fn brake(&self, limit: Duration) -> Brake {
        self.haste.brake(self.source.members().map(|(pid, _)| pid).collect(), limit)
    }

    /// `after_batch` is called whenever some pages have been sent. Also returns the outlook at which the round was cut off for a post-copy.
    fn round(&mut self, record: &mut Downtime, after_batch: &(dyn Fn() + Sync)) -> Result<(RoundFigures, Rewrites, Option<Outlook>)> {
        let _brake = self.brake(Duration::MAX);
        let cut_off = OnceLock::new();
        let is_reached = |outlook: &Outlook| {
            let is_switch = self.supplier.as_ref().is_some_and(|supplier| switches(supplier, outlook, self.haste.urgency()));
            is_switch && cut_off.set(*outlook).is_ok()
        };
        let cutoff = self.supplier.as_ref().map(|supplier| Cutoff { limit: supplier.limit(), is_reached: &is_reached });
        let is_urgent = || {
            after_batch();
            self.haste.urgency() != Urgency::None
        };
        let (figures, rewrites) = self.source.round_until(&mut self.outlet, &is_urgent, cutoff)?;
        self.outlet.await_answers(|link, answers| link.get_mut().read_exact(answers)).context("the destination does not answer")?;
        record.rounds.push(Round { bytes: figures.sent.wire_bytes, ms: figures.total.as_secs_f64() * 1000.0 });
        if let Some((supplier, outlook)) = self.supplier.as_ref().zip(cut_off.get()) {
            self.source.defer_beyond(postcopy::max_frozen_bytes(supplier.limit(), outlook.bytes_per_s));
        }
        Ok((figures, rewrites, cut_off.into_inner()))
    }
}

/// Whether a round ends here. Opens the page streams as soon as a post-copy is certain.
fn switches(supplier: &Supplier, outlook: &Outlook, urgency: Urgency) -> bool {
    let advice = postcopy::advise(supplier.limit(), outlook, urgency == Urgency::Stop);
    advice != Advice::None && connects(supplier, urgency) && advice == Advice::Switch
}

/// Opens the page streams, but not to home when memory runs out: home would begin the move again, and the process would grow meanwhile.
fn connects(supplier: &Supplier, urgency: Urgency) -> bool {
    if urgency == Urgency::Stop && supplier.goes_home() { supplier.is_connected() } else { supplier.connect() }
}
