//! Sets of CPUs.

mod affinity;

use std::io;

use serde::{Deserialize, Serialize};

const WORD_BITS: usize = u64::BITS as usize;

/// A set of CPUs, or of NUMA nodes: bit 0 of the first word is number 0. The last word is not 0.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cpus(Vec<u64>);

impl Cpus {
    /// Those on which a thread may run (0: the caller).
    ///
    /// # Errors
    /// The thread has ended, or the kernel knows more CPUs than this program.
    pub fn of(thread: i32) -> io::Result<Self> {
        affinity::get(thread).map(|mask| Self::from_words(&mask))
    }

    /// Binds a thread to them.
    ///
    /// # Errors
    /// The thread has ended, or none of them exists here.
    pub fn assign(&self, thread: i32) -> io::Result<()> {
        affinity::set(thread, &self.0)
    }

    /// From the kernel's words.
    #[must_use]
    pub fn from_words(words: &[u64]) -> Self {
        let length = words.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1);
        Self(words.get(..length).unwrap_or_default().to_vec())
    }

    /// The kernel's words.
    #[must_use]
    pub fn words(&self) -> &[u64] {
        &self.0
    }

    /// Numbers in the set, in order.
    pub fn iter(&self) -> impl Iterator<Item = usize> + '_ {
        self.0
            .iter()
            .enumerate()
            .flat_map(|(index, word)| (0..WORD_BITS).filter(move |bit| word >> bit & 1 == 1).map(move |bit| index * WORD_BITS + bit))
    }

    /// Whether the set has this number.
    #[must_use]
    pub fn has(&self, number: usize) -> bool {
        self.0.get(number / WORD_BITS).is_some_and(|word| word >> (number % WORD_BITS) & 1 == 1)
    }

    /// Whether all of `other` are in this set.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        other.iter().all(|number| self.has(number))
    }

    /// The set to use on a node that has only the CPUs `available`: those of this set that exist, and others in place of the missing ones. Which
    /// these are depends on the missing ones, so that processes bound to different CPUs do not meet on one.
    #[must_use]
    pub fn fitted(&self, available: &Self) -> Self {
        let (mut chosen, missing): (Vec<usize>, Vec<usize>) = self.iter().partition(|number| available.has(*number));
        let mut others: Vec<usize> = available.iter().filter(|number| !self.has(*number)).collect();
        for number in missing {
            if others.is_empty() {
                break;
            }
            chosen.push(others.remove(number % others.len()));
        }
        chosen.into_iter().collect()
    }
}

impl FromIterator<usize> for Cpus {
    fn from_iter<T: IntoIterator<Item = usize>>(numbers: T) -> Self {
        let mut words = vec![0; affinity::MASK_WORDS];
        for number in numbers {
            if let Some(word) = words.get_mut(number / WORD_BITS) {
                *word |= 1 << (number % WORD_BITS);
            }
        }
        Self::from_words(&words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpus(numbers: impl IntoIterator<Item = usize>) -> Cpus {
        numbers.into_iter().collect()
    }

    #[test]
    fn a_mask_is_kept_where_its_cpus_exist_and_has_as_many_elsewhere() {
        let four = cpus(0..4);
        assert_eq!(cpus([1, 3]).fitted(&four), cpus([1, 3]));
        assert_eq!(cpus([3, 70]).fitted(&four).iter().count(), 2);
        assert!(cpus([3, 70]).fitted(&four).has(3));
        assert_eq!(cpus(8..20).fitted(&four), four, "no more than there are");
        let alone: Cpus = (8..12).flat_map(|cpu| cpus([cpu]).fitted(&four).iter().collect::<Vec<_>>()).collect();
        assert_eq!(alone, four, "who had a CPU alone still has");
    }

    #[test]
    fn sets_are_compared_by_their_members() {
        assert_eq!(Cpus::from_words(&[5, 0, 0]), cpus([0, 2]));
        assert!(cpus(0..100).covers(&cpus([99])) && !cpus(0..99).covers(&cpus([99])));
        assert_eq!(cpus([0, 64, 100]).iter().collect::<Vec<_>>(), [0, 64, 100]);
        let own = Cpus::of(0).unwrap();
        own.assign(0).unwrap();
        assert!(own.iter().count() > 0);
    }
}
