//! The pages that this node keeps for others. Without I/O.

use std::collections::BTreeMap;

use crate::PAGE;
use crate::headroom::{Headroom, Level};
use crate::wire::{MAX_PAGES, Reply, Request, SLAB_BYTES};

/// The borrowing node, and its number for the loan.
pub(crate) type LoanId = (u32, u128);

#[derive(Debug, Default)]
pub(crate) struct Loans {
    /// The most that `mosixd` allows.
    pub(crate) limit_bytes: u64,
    slabs: BTreeMap<(LoanId, u64), Box<[u8]>>,
}

impl Loans {
    pub(crate) fn lent_bytes(&self) -> u64 {
        self.slabs.len() as u64 * SLAB_BYTES
    }

    pub(crate) fn offered_bytes(&self, headroom: Headroom) -> u64 {
        self.limit_bytes.saturating_sub(self.lent_bytes()).min(headroom.above(Level::Plenty)) / SLAB_BYTES * SLAB_BYTES
    }

    pub(crate) fn end(&mut self, loan: LoanId) {
        self.slabs.retain(|(other, _), _| *other != loan);
    }

    /// `None`: the request is refused.
    pub(crate) fn answer(
        &mut self,
        loan: LoanId,
        (request, contents): (Request, Vec<u8>),
        headroom: impl FnOnce() -> Headroom,
    ) -> Option<(Reply, Vec<u8>)> {
        match request {
            Request::Reserve { slab } => {
                self.offered_bytes(headroom()).checked_sub(SLAB_BYTES)?;
                // Zeros would be allocated only when they are written, and count as available until then.
                self.slabs.insert((loan, slab), vec![0xff; SLAB_BYTES as usize].into());
            }
            Request::Release { slab } => drop(self.slabs.remove(&(loan, slab))),
            Request::Write { slab, pages } => {
                let slab = self.slabs.get_mut(&(loan, slab)).filter(|_| contents.len() == pages.len() * PAGE)?;
                for (index, page) in pages.into_iter().zip(contents.chunks(PAGE)) {
                    slab.chunks_mut(PAGE).nth(index.into())?.copy_from_slice(page);
                }
            }
            Request::Read { slab, pages } => {
                let slab = self.slabs.get(&(loan, slab)).filter(|_| pages.len() <= MAX_PAGES)?;
                let pages: Option<Vec<&[u8]>> = pages.into_iter().map(|index| slab.chunks(PAGE).nth(index.into())).collect();
                return Some((Reply::Done, pages?.concat()));
            }
            Request::Status => {
                let bytes = self.lent_bytes().saturating_sub(self.limit_bytes).max(headroom().below(Level::Enough));
                return Some((Reply::Surplus(bytes.div_ceil(SLAB_BYTES)), Vec::new()));
            }
        }
        Some((Reply::Done, Vec::new()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LOAN: LoanId = (1, 1);

    fn ask(loans: &mut Loans, request: Request, available_mib: u64) -> Option<Reply> {
        Some(loans.answer(LOAN, (request, Vec::new()), || Headroom::new(1 << 30, available_mib << 20))?.0)
    }

    #[test]
    fn only_idle_memory_within_the_limit_is_lent_and_kept() {
        let mut loans = Loans { limit_bytes: 2 * SLAB_BYTES, ..Loans::default() };
        let reserved =
            [(0, 140), (1, 500), (2, 500), (3, 500)].map(|(slab, mib)| ask(&mut loans, Request::Reserve { slab }, mib).is_some());
        assert_eq!(reserved, [false, true, true, false]);
        assert_eq!([100, 95].map(|mib| ask(&mut loans, Request::Status, mib)), [0, 1].map(|slabs| Some(Reply::Surplus(slabs))));
        loans.limit_bytes = 0;
        assert_eq!(ask(&mut loans, Request::Status, 500), Some(Reply::Surplus(2)));
        loans.end(LOAN);
        assert_eq!(loans.lent_bytes(), 0);
    }

    proptest! {
        #[test]
        fn a_write_is_refused_or_can_be_read_by_its_loan_alone(pages in prop::collection::vec(0_u16..1200, 0..3), count in 0_usize..3) {
            let mut loans = Loans { limit_bytes: SLAB_BYTES, ..Loans::default() };
            ask(&mut loans, Request::Reserve { slab: 0 }, 500).unwrap();
            let contents = vec![7; count * PAGE];
            let written = loans.answer(LOAN, (Request::Write { slab: 0, pages: pages.clone() }, contents.clone()), Headroom::default);
            prop_assert_eq!(written.is_some(), count == pages.len() && pages.iter().all(|page| *page < 1024));
            let mut read = |loan| loans.answer(loan, (Request::Read { slab: 0, pages: pages.clone() }, Vec::new()), Headroom::default);
            prop_assert!(read(LOAN) == Some((Reply::Done, contents)) || written.is_none());
            prop_assert!(read((2, 1)).is_none());
        }
    }
}
