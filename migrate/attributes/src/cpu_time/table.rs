//! The credits of a process, as the [thunks](super::thunks) read them. The layout is fixed, since processes keep their thunks across upgrades.
//!
//! | 64-bit words | content |
//! |---|---|
//! | 1 | generation: changes with each move |
//! | 1 | ticks to add to the return value of times(2), which counts from a different moment on each machine |
//! | 4 for each account | key; total, user and system time in ns |
//! | 4 | zeros |

use serde::{Deserialize, Serialize};

use super::usage::{Times, Usage};

pub(super) const HEADER_BYTES: usize = 16;
pub(super) const ACCOUNT_BYTES: usize = 32;

/// The key of a thread is its number; that of a process its number with this bit.
pub(super) const PROCESS: u32 = 1 << 24;
/// The same for the children that a process has waited for.
pub(super) const CHILDREN: u32 = 1 << 25;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Table {
    generation: u64,
    elapsed_ticks: i64,
    accounts: Vec<(u32, Times)>,
}

impl Table {
    /// Size of a table with room for so many accounts.
    pub(super) const fn bytes(accounts: usize) -> usize {
        HEADER_BYTES + (accounts + 1) * ACCOUNT_BYTES
    }

    /// Reads a table from the memory of a process. Zeros are an empty one.
    pub(super) fn parse(bytes: &[u8]) -> Self {
        let words: Vec<u64> = bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
        let [generation, elapsed_ticks, accounts @ ..] = words.as_slice() else { return Self::default() };
        let account = |&[key, total_ns, user_ns, system_ns]: &[u64; 4]| (key as u32, Times { total_ns, user_ns, system_ns });
        let accounts = accounts.as_chunks().0.iter().map(account).take_while(|(key, _)| *key != 0).collect();
        Self { generation: *generation, elapsed_ticks: elapsed_ticks.cast_signed(), accounts }
    }

    /// Exactly [`Self::bytes`] long. Accounts for which there is no room are dropped.
    pub(super) fn to_bytes(&self, accounts: usize) -> Vec<u8> {
        let kept = self.accounts.iter().take(accounts);
        let words = kept.flat_map(|(key, times)| [u64::from(*key), times.total_ns, times.user_ns, times.system_ns]);
        let mut bytes: Vec<u8> =
            [self.generation, self.elapsed_ticks.cast_unsigned()].into_iter().chain(words).flat_map(u64::to_le_bytes).collect();
        bytes.resize(Self::bytes(accounts), 0);
        bytes
    }

    /// Keeps the accounts of the process `pid`, of its children and of its first thread.
    pub(super) fn of_leader(mut self, pid: i32) -> Self {
        self.accounts.retain(|(key, _)| key & !(PROCESS | CHILDREN) == pid.unsigned_abs());
        self
    }

    /// The table for a copy, for which the kernel counts `target` where it had counted `source` for the original.
    pub(super) fn after_move(&self, source: &Usage, target: &Usage) -> Self {
        let of = |accounts: &[(u32, Times)], key| accounts.iter().find(|(known, _)| *known == key).map(|(_, times)| *times);
        let credit = |&(key, used): &(u32, Times)| {
            let (before, anew) = (of(&self.accounts, key).unwrap_or_default(), of(&target.accounts, key).unwrap_or_default());
            (key, before.combine(used, u64::saturating_add).combine(anew, u64::saturating_sub))
        };
        Self {
            generation: self.generation.wrapping_add(1),
            elapsed_ticks: self.elapsed_ticks.wrapping_add(source.epoch_ticks).wrapping_sub(target.epoch_ticks),
            accounts: source.accounts.iter().map(credit).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(ns: u64) -> Times {
        Times { total_ns: 3 * ns, user_ns: 2 * ns, system_ns: ns }
    }

    fn usage(epoch_ticks: i64, accounts: &[(u32, u64)]) -> Usage {
        Usage { epoch_ticks, accounts: accounts.iter().map(|(key, ns)| (*key, times(*ns))).collect() }
    }

    #[test]
    fn credits_add_up_over_moves_without_what_restoring_has_used() {
        let first = Table::parse(&[0; 200]).after_move(&usage(500, &[(PROCESS | 7, 100), (8, 40)]), &usage(20, &[(PROCESS | 7, 10)]));
        let second = first.after_move(&usage(20, &[(PROCESS | 7, 60), (9, 5)]), &usage(900, &[(PROCESS | 7, 10), (9, 6)]));
        let accounts = vec![(PROCESS | 7, times(140)), (9, times(0))];
        assert_eq!(second, Table { generation: 2, elapsed_ticks: -400, accounts });
        assert_eq!(Table::parse(&second.to_bytes(5)), second);
    }

    #[test]
    fn a_forked_child_does_not_get_its_parents_credit() {
        let inherited = Table::default().after_move(&usage(0, &[(PROCESS | 7, 100)]), &usage(0, &[]));
        assert_eq!(inherited.after_move(&usage(0, &[(PROCESS | 8, 1)]), &usage(0, &[])).accounts, [(PROCESS | 8, times(1))]);
    }

    #[test]
    fn a_full_table_still_ends_with_zeros() {
        let bytes = Table::default().after_move(&usage(0, &[(1, 1), (2, 1), (3, 1)]), &usage(0, &[])).to_bytes(2);
        assert_eq!((bytes.len(), Table::parse(&bytes).accounts.len()), (Table::bytes(2), 2));
        assert!(bytes.ends_with(&[0; ACCOUNT_BYTES]));
    }
}
