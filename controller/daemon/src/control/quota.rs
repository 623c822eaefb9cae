//! Bounds the clients of each user separately, so that no user can keep another one waiting.

use std::collections::BTreeMap;
use std::rc::Rc;

use tokio::sync::Semaphore;

/// Maximum number of one user's connections. Further ones are refused.
const MAX_CONNECTIONS: usize = 1024;
/// Maximum number of one user's requests that are read or answered. Further ones wait.
const MAX_REQUESTS: usize = 64;
/// Maximum number of one user's calls about jobs, which wait for output. Further ones fail.
const MAX_CALLS: usize = 512;

/// What is left for one user.
pub(super) struct Quota {
    pub(super) requests: Semaphore,
    pub(super) calls: Semaphore,
}

/// The quotas of the users who have connections.
#[derive(Default)]
pub(super) struct Quotas(BTreeMap<u32, Rc<Quota>>);

impl Quotas {
    /// Counts a connection until the result is dropped. `None`: the user has too many. Root has no bound on connections and calls.
    pub(super) fn connect(&mut self, uid: u32) -> Option<Rc<Quota>> {
        let all = &mut self.0;
        all.retain(|_, quota| Rc::strong_count(quota) > 1);
        let calls = if uid == 0 { Semaphore::MAX_PERMITS } else { MAX_CALLS };
        let quota =
            all.entry(uid).or_insert_with(|| Rc::new(Quota { requests: Semaphore::new(MAX_REQUESTS), calls: Semaphore::new(calls) }));
        (uid == 0 || Rc::strong_count(quota) <= MAX_CONNECTIONS).then(|| quota.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_use_up_the_quota_of_another() {
        let mut quotas = Quotas::default();
        let mut many: Vec<_> = std::iter::from_fn(|| quotas.connect(1000)).collect();
        assert_eq!(many.len(), MAX_CONNECTIONS);
        many[0].requests.forget_permits(MAX_REQUESTS);
        assert_eq!(quotas.connect(1001).unwrap().requests.available_permits(), MAX_REQUESTS);
        many.pop();
        assert!(quotas.connect(1000).is_some());
    }
}
