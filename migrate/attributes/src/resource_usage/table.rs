//! The contents of a ledger, as the [thunks](super::thunks) read them. Without I/O. Processes keep the layout across upgrades.
//!
//! | row of ten 64-bit words | content |
//! |---|---|
//! | the first | the PID of the owner, by which a forked child ignores the table; two zeros; the owner's peak in KiB; its six event counts |
//! | one for each child | its PID, or [`REAPED`]; user and system time in us; its peak; its event counts |
//! | the last | zeros |

use mosix_protocol::agent::Usage;
use serde::{Deserialize, Serialize};

pub(super) const BYTES: usize = 256 * ROW_BYTES;
pub(super) const ROW_BYTES: usize = 8 * ROW_WORDS;
const ROW_WORDS: usize = 10;
/// The thunks write this in place of a PID.
pub(super) const REAPED: i32 = -1;
/// With more children, the oldest rows count as reaped.
const MAX_CHILDREN: usize = BYTES / ROW_BYTES - 3;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Table {
    /// Without CPU time, which [`crate::cpu_time`] adds.
    pub(super) own: Usage,
    reaped: Usage,
    children: Vec<(i32, Usage)>,
}

impl Table {
    /// The process can write anything to these bytes.
    pub(super) fn parse(bytes: &[u8], owner: i32) -> Self {
        let words: Vec<i64> = bytes.as_chunks().0.iter().map(|word| i64::from_le_bytes(*word)).collect();
        let row =
            |&[pid, user, system, peak, events @ ..]: &[i64; ROW_WORDS]| (pid as i32, Usage::new(user, system, peak).with_events(events));
        let mut rows = words.as_chunks().0.iter().map(row);
        let Some((_, own)) = rows.next().filter(|(pid, _)| *pid == owner) else { return Self::default() };
        let mut table = Self { own, ..Self::default() };
        rows.take_while(|(pid, _)| *pid != 0).for_each(|(pid, usage)| table.credit(pid, usage));
        table
    }

    pub(super) fn credit(&mut self, child: i32, usage: Usage) {
        match self.children.iter_mut().find(|(pid, _)| *pid == child) {
            Some((_, sum)) => *sum = *sum + usage,
            None if child == REAPED => self.reaped = self.reaped + usage,
            None => self.children.push((child, usage)),
        }
        if self.children.len() > MAX_CHILDREN {
            self.reaped = self.reaped + self.children.remove(0).1;
        }
    }

    pub(super) fn to_bytes(&self, owner: i32) -> Vec<u8> {
        let first = [(owner, self.own), (REAPED, self.reaped)];
        let rows = first.into_iter().chain(self.children.iter().copied()).chain([(0, Usage::default())]);
        // A restore can take more system time than the process has used. The thunks only add, so the user time makes up for that.
        let words = |(pid, usage): (i32, Usage)| {
            let total = usage.cpu_us().max(0);
            let system = usage.system_us.clamp(0, total);
            [pid.into(), total - system, system, usage.peak_kib].into_iter().chain(usage.events.map(|count| count.max(0)))
        };
        rows.flat_map(words).flat_map(i64::to_le_bytes).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_keeps_the_sum_and_belongs_to_its_owner() {
        let mut table = Table { own: Usage::new(0, 0, 9).with_events([1, 2, 3, 4, 5, 6]), ..Table::default() };
        (1..=1000).for_each(|child| table.credit(child, Usage::new(2, 1, child.into())));
        let bytes = table.to_bytes(7);
        assert_eq!(bytes.len(), BYTES);
        assert_eq!(table.children.iter().fold(table.reaped, |sum, (_, usage)| sum + *usage), Usage::new(2000, 1000, 1000));
        assert_eq!([7, 8].map(|owner| Table::parse(&bytes, owner)), [table, Table::default()]);
    }
}
