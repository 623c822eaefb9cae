//! Requests of this node's policy to move a guest, or one of its processes, that home has not answered yet.

use std::collections::BTreeSet;
use std::time::Instant;

/// The open requests for one guest.
#[derive(Default)]
pub(crate) struct Requests {
    /// Time of the request for the whole group. The cost of the hop counts from then.
    group: Option<Instant>,
    /// Policy keys of single processes.
    processes: BTreeSet<u64>,
}

impl Requests {
    /// Records a request for the process with this policy key, or for the whole group.
    pub(crate) fn add(&mut self, key: Option<u64>) {
        match key {
            Some(key) => drop(self.processes.insert(key)),
            None => self.group = Some(Instant::now()),
        }
    }

    /// Home has answered a request.
    pub(crate) fn remove(&mut self, key: Option<u64>) {
        match key {
            Some(key) => drop(self.processes.remove(&key)),
            None => self.group = None,
        }
    }

    /// A hop starts: returns when this node asked for it, if it did.
    pub(super) fn take_group_time(&mut self) -> Option<Instant> {
        self.group.take()
    }

    /// The guest ends: returns the keys for which the policy still awaits an answer.
    pub(super) fn take_process_keys(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.processes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_closes_only_its_own_request() {
        let mut requests = Requests::default();
        [None, Some(7), Some(8)].into_iter().for_each(|key| requests.add(key));
        requests.remove(Some(7));
        assert!(requests.take_group_time().is_some());
        assert_eq!(requests.take_group_time(), None, "the next hop has not been requested");
        requests.add(None);
        requests.remove(None);
        assert_eq!(requests.take_group_time(), None);
        assert_eq!(requests.take_process_keys(), [8].into());
    }
}
