//! Restore and dump of the guest.

pub(crate) mod clocks;
pub(crate) mod criu_dump;
pub(crate) mod lazy_memory;
pub(crate) mod split;
pub(crate) mod userfaultfd_keeper;
