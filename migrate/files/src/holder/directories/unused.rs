//! An environment outlives its jobs. Home must not keep open for it a file system that only ended jobs have used, or umount(2) would fail.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mosix_sys::procfs;

use super::guest::Guest;
use super::renamed::used_nodes;
use crate::environment::{JobId, Step};
use crate::holder::environment::member::namespaces_of;
use crate::lock;

const PAUSE: Duration = Duration::from_millis(10);

impl Guest {
    /// Searches the processes of all jobs, and so may block. `device` is that of the environment's mount.
    pub(crate) fn release_unused_file_systems(self: &Arc<Self>, device: u64) {
        let namespaces: BTreeSet<u64> = lock(&self.jobs).values().filter_map(|job| job.namespace()).collect();
        let is_of_job = |pid: &i32| namespaces_of(pid.cast_unsigned()).any(|namespace| namespaces.contains(&namespace));
        let Ok(pids) = procfs::pids() else { return };
        let mut nodes: Vec<u64> = pids.into_iter().filter(is_of_job).flat_map(|pid| used_nodes(pid, device)).collect();
        let mut names = lock(&self.names);
        nodes.extend(lock(&self.files).values().map(|file| file.node));
        let used = names.release_other_devices(&nodes);
        drop(names);
        self.close_due();
        // Home retains each file that it closes.
        while lock(&self.names).deferred.is_closing() {
            std::thread::sleep(PAUSE);
        }
        self.shared().home.step_then(JobId::NONE, Step::KeepOnly(used.into_iter().collect()), drop);
    }
}
