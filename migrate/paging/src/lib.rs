//! The memory server: when a node runs out of memory, cold pages of a process become *far pages*, which other nodes keep.
//!
//! ```text
//! process  --page faults-->  pager  ==TLS==>  lender on another node
//! twin     <--UFFDIO_MOVE--    +----------->  second copy: the local disk, or another lender
//! ```
//!
//! `mosixd` starts both roles as `mosix-shim` processes that outlive it, and gives them [orders](mosix_protocol::paging).
//!
//! | module | job |
//! |---|---|
//! | [`pager`] | one process for each user: serves faults, and chooses the pages that leave |
//! | `twin` | a helper in the address space of a process, which takes pages out of it |
//! | `store` | where far pages are, and how their copies are kept complete |
//! | [`lender`] | one process for each node that lends memory |
//! | `wire` | the requests of a pager to a lender or to the disk |
//! | `headroom` | how much memory this node has left |

#[cfg(feature = "fuzz")]
pub mod fuzz;
mod headroom;
pub mod lender;
mod node;
pub mod pager;
mod store;
mod twin;
mod wire;

/// Size of a page, as an index.
const PAGE: usize = mosix_pages::range::PAGE_BYTES as usize;
