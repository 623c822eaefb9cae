//! Resets the connections between the nodes of a lab, as a firewall or a restarted switch may. Needs ss(8), and a kernel with `CONFIG_INET_DIAG_DESTROY`.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use mosix_lab::{Exec, Lab, Node};

use crate::cluster::PORT;

/// Resets the connections that a node has opened to the ports of nodes, and returns their number.
pub fn reset(node: &Node) -> usize {
    let script = format!("ss -HtK state established dport = :{PORT} 2>/dev/null");
    node.output(Exec::new(["sh", "-c", &script]).throttled(false)).map_or(0, |(_, said)| said.lines().count())
}

/// Runs `work`, and meanwhile resets all connections after each `pause`. Also returns their number.
pub fn during<T>(lab: &Lab, pause: Option<Duration>, work: impl FnOnce() -> T) -> (T, usize) {
    let Some(pause) = pause else { return (work(), 0) };
    std::thread::scope(|scope| {
        // Dropped by a panic of `work`, too.
        let (working, ended) = channel::<()>();
        let resetting = scope.spawn(move || {
            let rounds = std::iter::repeat(()).take_while(|()| ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout));
            rounds.flat_map(|()| lab.nodes()).map(reset).sum()
        });
        let result = work();
        drop(working);
        (result, resetting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
