//! The pages of zeros that the kernel shows to who reads private memory that has not been written, or no longer has contents.
//!
//! In the page map they look like pages that have been there for long. One that has taken the place of a page since that was sent must not count as unchanged:
//! the copy has the old contents.

use std::{fs, io};

use crate::pagemap::{Entry, Pagemap};
use crate::range::PAGE_BYTES;
use crate::sys::with_unwritten;

/// Pages of a huge page.
const HUGE: u64 = (2 << 20) / PAGE_BYTES;

/// Where they are. As long as this process lives that does not change.
#[derive(Debug, Clone, Copy)]
pub(super) struct Zeros {
    small: u64,
    /// The first of a huge page; `None`: there is none, or it counts as a file's, as it does on most kernels.
    huge: Option<u64>,
}

impl Zeros {
    /// Finds them, by reading memory that was never written.
    ///
    /// # Errors
    /// The kernel does not tell, or has no memory now for the huge one, which may come later.
    pub(super) fn find() -> io::Result<Zeros> {
        let own = Pagemap::open(std::process::id() as i32)?;
        let frame = |huge| with_unwritten(huge, |address| own.entry(address))?.map(Entry::frame);
        let small = frame(false)?.ok_or(io::ErrorKind::Unsupported)?;
        let huge = frame(true)?;
        if huge == Some(small) && may_be_huge() {
            return Err(io::Error::new(io::ErrorKind::OutOfMemory, "the kernel's huge zero page is currently unavailable"));
        }
        Ok(Zeros { small, huge: huge.filter(|huge| *huge != small) })
    }

    pub(super) fn has(self, entry: Entry) -> bool {
        entry.frame().is_some_and(|frame| frame == self.small || self.huge.is_some_and(|huge| (huge..huge + HUGE).contains(&frame)))
    }
}

/// As transhuge.rst says.
fn may_be_huge() -> bool {
    let read = |name| fs::read_to_string(format!("/sys/kernel/mm/transparent_hugepage/{name}")).unwrap_or_default();
    read("use_zero_page").trim() == "1" && !read("enabled").contains("[never]")
}
