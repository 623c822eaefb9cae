//! What the agent adds to the [server](super::server) of its guest's files.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use super::connection::BeforeChange;
use crate::node_cache::Store;
use crate::trees::{OnPrivilegedProgram, OnSpecialFile};

/// The hooks for requests on home's directories.
#[derive(Clone, Default)]
pub(crate) struct Callbacks {
    pub(crate) on_special_file: Option<OnSpecialFile>,
    pub(crate) on_privileged_program: Option<OnPrivilegedProgram>,
}

/// Callbacks for [`Server::run`](crate::Server::run).
#[derive(Clone, Default)]
pub struct Hooks {
    pub(super) callbacks: Callbacks,
    pub(super) before_change: Option<BeforeChange>,
    pub(super) direct: Vec<String>,
    pub(super) memory: Option<Arc<UnixStream>>,
    pub(super) more_devices: Arc<[OwnedFd]>,
    pub(super) node_cache: Option<Arc<Store>>,
    pub(super) is_at_home: bool,
}

impl Hooks {
    /// Says whether the guest is at home, where its locks and its other files do not pass through this server.
    #[must_use]
    pub fn at_home(mut self, is_at_home: bool) -> Self {
        self.is_at_home = is_at_home;
        self
    }

    /// Shares the contents of files in served trees with the other guests of this node.
    #[must_use]
    pub fn with_node_cache(mut self, store: Option<Store>) -> Self {
        self.node_cache = store.map(Arc::new);
        self
    }

    /// Serves the same files through further [`Mount`](crate::Mount)s, so that they can have different device numbers. Each file must be opened through one only.
    #[must_use]
    pub fn with_more_devices(mut self, devices: Vec<OwnedFd>) -> Self {
        self.more_devices = devices.into();
        self
    }

    /// Names directories of this node that stand for home's, and may have another device number there: see [`identity`](crate::trees::identity).
    #[must_use]
    pub fn with_direct(mut self, directories: Vec<String>) -> Self {
        self.direct = directories;
        self
    }

    /// Gives the server the stream on which [`Ask`](crate::Ask)s about shared memory come, after [`Orders::attach`](crate::Orders::attach).
    #[must_use]
    pub fn with_memory(mut self, link: UnixStream) -> Self {
        self.memory = Some(Arc::new(link));
        self
    }

    /// Calls `callback` before each change of a file or a lock. It gets the calling thread, or `None` if home has recalled a delegation.
    /// The change waits for it.
    #[must_use]
    pub fn before_change(mut self, callback: impl Fn(Option<i32>) + Send + Sync + 'static) -> Self {
        self.before_change = Some(Arc::new(callback));
        self
    }

    /// Passes each lookup of a FIFO, socket or device file in a served tree to `callback`.
    #[must_use]
    pub fn on_special_file(mut self, callback: OnSpecialFile) -> Self {
        self.callbacks.on_special_file = Some(callback);
        self
    }

    /// Passes each execve(2) of a set-ID or execute-only program in a served tree to `callback`. Without one they fail with `EACCES`.
    #[must_use]
    pub fn on_privileged_program(mut self, callback: OnPrivilegedProgram) -> Self {
        self.callbacks.on_privileged_program = Some(callback);
        self
    }
}

impl std::fmt::Debug for Hooks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hooks").finish_non_exhaustive()
    }
}
