//! Each stand-in of a pipeline passes on the SIGINT or SIGQUIT of their process group. The first one interrupts the whole job, and the others
//! have no effect. If each went to its own command, the next command could read end-of-file before it had its signal, and succeed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

/// The other stand-ins pass the same signal on within this time.
const SPREAD: Duration = Duration::from_secs(10);

/// The last interrupt of each job: when it began, and the stand-ins that have passed it on.
#[derive(Debug, Default)]
pub(super) struct Interrupts(BTreeMap<(String, Signal), (Instant, BTreeSet<i32>)>);

impl Interrupts {
    /// Whether the signal that the stand-in of `root` passes on has not been sent to the job yet.
    pub(super) fn is_new(&mut self, job: &str, signal: Signal, root: i32, now: Instant) -> bool {
        self.0.retain(|_, (since, _)| now < *since + SPREAD);
        let key = (job.to_owned(), signal);
        let is_known = self.0.get_mut(&key).is_some_and(|(_, roots)| roots.insert(root));
        if !is_known {
            self.0.insert(key, (now, [root].into()));
        }
        !is_known
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_interrupt_of_a_pipeline_is_sent_once() {
        let (mut interrupts, now) = (Interrupts::default(), Instant::now());
        let sent = [7, 8, 9, 8, 7].map(|root| interrupts.is_new("ws1-1", Signal::SIGINT, root, now));
        assert_eq!(sent, [true, false, false, true, false]);
        assert!(interrupts.is_new("ws1-1", Signal::SIGINT, 9, now + SPREAD));
    }
}
