//! The CPU time that this node has lent, by hour, user and home. It is folded from the [spool file](mosix_sys::bookings) into `usage.json`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Read;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use mosix_api::stored::node::{Lent, VERSION};
use mosix_api::users::Loan;
use mosix_config::Config;
use mosix_sys::bookings::{self, Booking};
use tokio::task::spawn_blocking;

use crate::state_file;

/// Between two bookings of a running guest.
const INTERVAL: Duration = Duration::from_secs(300);
const HOUR_S: u64 = 3600;
const DAY_S: u64 = 24 * HOUR_S;
/// Older hours are merged into days.
const HOURLY_S: u64 = 8 * DAY_S;
/// With more rows all hours are merged into days, and then the oldest rows are dropped. The file then has at most 4 MiB.
const MAX_ROWS: usize = 20_000;

/// Start and length in seconds, user, home.
type Key = (u64, u64, u32, String);

fn fold(record: &mut Lent, spool: &str, now_s: u64) {
    let hash = |text: &str| {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        hasher.finish()
    };
    let known = spool.get(..record.folded.0).filter(|start| hash(start) == record.folded.1).map_or(0, str::len);
    let new = spool[known..].lines().filter_map(Booking::parse);
    record.rows.extend(new.map(|it| (it.time_s - it.time_s % HOUR_S, HOUR_S, it.uid, it.home, it.cpu_us)));
    merge(record, now_s.saturating_sub(HOURLY_S));
    if record.rows.len() > MAX_ROWS {
        merge(record, u64::MAX);
    }
    record.rows.drain(..record.rows.len().saturating_sub(MAX_ROWS));
    (record.version, record.folded) = (VERSION, (spool.len(), hash(spool)));
}

/// Leaves one row for each key, oldest first, and makes days of the hours before `hourly_from_s`.
fn merge(record: &mut Lent, hourly_from_s: u64) {
    let mut sums = BTreeMap::<Key, u64>::new();
    for (start_s, length_s, uid, home, cpu_us) in record.rows.drain(..) {
        let length_s = if start_s < hourly_from_s { DAY_S } else { length_s.max(1) };
        *sums.entry((start_s - start_s % length_s, length_s, uid, home)).or_default() += cpu_us;
    }
    record.rows = sums.into_iter().map(|((start_s, length_s, uid, home), cpu_us)| (start_s, length_s, uid, home, cpu_us)).collect();
}

fn loans(record: &Lent, node: &str, since_s: u64) -> Vec<Loan> {
    let mut loans = BTreeMap::<_, Loan>::new();
    for (_, _, uid, home, cpu_us) in record.rows.iter().filter(|(start_s, length_s, ..)| start_s + length_s > since_s) {
        let loan = loans.entry((uid, home)).or_default();
        (loan.uid, loan.home, loan.node) = (*uid, home.clone(), node.to_owned());
        loan.cpu_s += *cpu_us as f64 / 1e6;
    }
    loans.into_values().collect()
}

/// The places of this node's record.
#[derive(Debug, Clone)]
pub(crate) struct Lending {
    node: String,
    guests: PathBuf,
    spool: PathBuf,
    file: PathBuf,
}

impl Lending {
    pub(crate) fn new(config: &Config) -> Result<Self> {
        let (spool, file) = (bookings::spool(&config.state_dir), crate::service::folder(config).join("usage.json"));
        Ok(Self { node: config.name.clone(), guests: config.freezer_root()?, spool, file })
    }

    pub(crate) async fn loans(&self, since_s: u64) -> Result<Vec<Loan>> {
        let own = self.clone();
        spawn_blocking(move || own.update().and_then(|()| Ok(loans(&own.load()?, &own.node, since_s)))).await?
    }

    /// Updates the record for as long as the daemon lives.
    pub(crate) async fn run(self) {
        loop {
            self.save().await;
            tokio::time::sleep(INTERVAL).await;
        }
    }

    pub(crate) async fn save(&self) {
        let own = self.clone();
        if let Ok(Err(error)) = spawn_blocking(move || own.update()).await {
            tracing::warn!("cannot record the lent CPU time: {error:#}");
        }
    }

    fn load(&self) -> Result<Lent> {
        let damaged = || format!("{} is damaged: repair or delete it", self.file.display());
        Ok(state_file::load(&self.file, VERSION).with_context(damaged)?.unwrap_or_default())
    }

    /// Books the running guests, and folds the spool file.
    fn update(&self) -> Result<()> {
        for entry in std::fs::read_dir(&self.guests).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir()) {
            // Whoever has just removed the cgroup has booked it.
            let _ = bookings::book(&entry.path());
        }
        if !self.spool.metadata().is_ok_and(|spool| spool.len() > 0) {
            return Ok(());
        }
        let (mut spool, mut text) = (bookings::lock(&self.spool)?, String::new());
        spool.read_to_string(&mut text)?;
        let mut record = self.load()?;
        fold(&mut record, &text, UNIX_EPOCH.elapsed()?.as_secs());
        state_file::save(&self.file, &record)?;
        Ok(spool.set_len(0)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(record: &Lent, since_s: u64) -> Vec<f64> {
        loans(record, "ws1", since_s).iter().map(|loan| loan.cpu_s).collect()
    }

    #[test]
    fn a_spool_that_a_crash_has_left_counts_once() {
        let (mut record, first) = (Lent::default(), "100 2000000 7 ws2\n7300 1000000 7 ws2\n");
        fold(&mut record, first, 8000);
        fold(&mut record, &format!("{first}7400 500000 8 ws2\n7500 1"), 8000);
        assert_eq!([0, 7201].map(|since_s| seconds(&record, since_s)), [[3.0, 0.5], [1.0, 0.5]]);
    }

    #[test]
    fn hours_become_days_before_rows_are_dropped() {
        let spool = |users: u64| {
            (0..48 * users).map(|line| format!("{} 1000000 {} ws2\n", line / users * HOUR_S, line % users)).collect::<String>()
        };
        let mut record = Lent::default();
        fold(&mut record, &spool(500), 2 * DAY_S);
        assert_eq!((record.rows.len(), seconds(&record, 0)), (1000, vec![48.0; 500]));
        record.rows.extend((0..2 * MAX_ROWS as u32).map(|uid| (u32::MAX.into(), DAY_S, u32::MAX - uid, "w".repeat(63), u64::MAX >> 20)));
        fold(&mut record, "", 2 * DAY_S);
        assert!(record.rows.len() == MAX_ROWS && serde_json::to_vec_pretty(&record).unwrap().len() <= 4 << 20);
    }
}
