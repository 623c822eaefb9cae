//! Clears the `O_NONBLOCK` that Node.js has set on its standard streams.
//!
//! Node.js does that itself at its exit, but then only for the guest's descriptions. The shell shares those at home, so its next command would fail
//! with `EAGAIN`. The relay has descriptions of its own.

use mosix_eligibility::hazards::is_node_js;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

/// `stub` stands for a process that has left for good. Errors mean that it has been killed.
pub(crate) fn restore(stub: i32) {
    let link = |name: &str| std::fs::read_link(format!("/proc/{stub}/{name}")).unwrap_or_default();
    if !is_node_js(stub) {
        return;
    }
    let pipes = (0..=libc::STDERR_FILENO).filter(|fd| link(&format!("fd/{fd}")).to_string_lossy().starts_with("pipe:"));
    for pipe in pipes.filter_map(|fd| mosix_sys::sys::fd_of(stub, fd).ok()) {
        let _ = fcntl_getfl(&pipe).and_then(|flags| fcntl_setfl(&pipe, flags - OFlags::NONBLOCK));
    }
}
