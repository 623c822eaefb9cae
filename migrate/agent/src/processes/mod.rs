//! The processes in the guest's PID namespace.

pub(crate) mod ancestors;
pub(crate) mod descendants;
pub(crate) mod minimal_process;
pub(crate) mod parent;
pub(crate) mod pid_range;
pub(crate) mod proxies;
pub(crate) mod scan;
