//! Tracks a process with [far pages](crate::far). Resident pages are compared by contents; a far page is read only once.

use std::io;
use std::sync::Arc;

use super::plain::Content;
use super::{Area, Found, Kind, Tracker};
use crate::far::FarPages;
use crate::range::{Range, RangeMap, RangeSet};

#[derive(Debug)]
pub(crate) struct Paged {
    resident: Content,
    far: Arc<dyn FarPages>,
    /// The far pages of the last round.
    reported: RangeMap<u64>,
}

impl Paged {
    pub(crate) fn start(pid: i32, far: Arc<dyn FarPages>) -> io::Result<Self> {
        Ok(Self { resident: Content::start(pid)?, far, reported: RangeMap::default() })
    }

    /// All pages of `areas`, and whether each may have changed. `far` must be older than this call, so that a page which returns is not missed.
    fn pages(&mut self, areas: &[Area], far: &RangeMap<u64>) -> io::Result<RangeMap<bool>> {
        let mut pages = RangeMap::default();
        for area in areas {
            far.within(area.range).for_each(|(range, version)| pages.insert(range, area.whole || !self.reported.covers(range, version)));
        }
        self.resident.round(areas)?.into_iter().for_each(|range| pages.insert(range, true));
        Ok(pages)
    }
}

impl Tracker for Paged {
    fn kind(&self) -> Kind {
        Kind::Content
    }

    fn round(&mut self, areas: &[Area]) -> io::Result<Vec<Range>> {
        let far = self.far.list()?;
        let pages = self.pages(areas, &far)?;
        self.reported = far;
        Ok(pages.iter().filter(|(_, changed)| *changed).map(|(range, _)| range).collect())
    }

    fn last(&mut self, areas: &[Area], _: &RangeSet) -> io::Result<Vec<Found>> {
        let far = self.far.list()?;
        Ok(self.pages(areas, &far)?.iter().map(|(range, changed)| Found { range, changed }).collect())
    }
}
