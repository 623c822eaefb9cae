//! Receives the body for a rebuild: pages into the stubs, and images into a directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, ensure};
use mosix_api::control::MemoryMode;
use mosix_commit::MigrationId;
use mosix_criu::Region;
use mosix_protocol::agent::Carried;
use mosix_protocol::clock::Lead;
use mosix_protocol::local::MoveError;
use mosix_rebuild::Windows;
use mosix_runtime::Node;
use mosix_runtime::sys::memory_bytes;
use mosix_sys::fail_point::FailPoint;
use mosix_transfer::failure::classify;
use mosix_transfer::page_target::{self, PageTarget, make_stores};
use mosix_transfer::receive::{adapt, receive};
use mosix_transfer::{files, in_thread, room};
use mosix_wire::blocking::{BlockingStream, Breaker};
use mosix_wire::tls::Stream;
use tokio::sync::oneshot;

/// An image directory, which is removed when no thread uses it any more.
pub(super) struct Images(PathBuf);

impl Images {
    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Images {
    fn drop(&mut self) {
        files::discard(&self.0);
    }
}

pub(super) struct Transfer {
    dir: Arc<Images>,
    mode: MemoryMode,
    windows: Arc<Windows>,
    /// The connection of the receiving thread, and a channel that closes with the thread.
    thread: Option<(Breaker, oneshot::Receiver<()>)>,
}

impl Transfer {
    pub(super) fn new(node: &Node, id: MigrationId) -> Self {
        Self {
            dir: Arc::new(Images(node.images_dir("rebuild", id.group, id.epoch))),
            mode: node.memory_mode(),
            windows: Arc::new(Windows::new(node.watcher.clone())),
            thread: None,
        }
    }

    pub(super) fn dir(&self) -> Arc<Images> {
        self.dir.clone()
    }

    pub(super) fn memory_mode(&self) -> MemoryMode {
        self.mode
    }

    pub(super) fn regions(&self) -> Vec<Region> {
        self.windows.regions()
    }

    pub(super) fn is_receiving(&self) -> bool {
        self.thread.is_some()
    }

    pub(super) fn prepare(&self) -> Result<()> {
        files::make_dir(self.dir.path())?;
        if self.mode == MemoryMode::Images { Ok(()) } else { make_stores(self.dir.path()) }
    }

    /// Starts the thread. Only `stubs` get windows. Unless the rebuild `is_optional`, it waits longer for clocks that have run ahead.
    pub(super) fn start(
        &mut self,
        node: &Node,
        stream: Stream,
        root: i32,
        stubs: BTreeSet<i32>,
        is_optional: bool,
    ) -> Result<impl Future<Output = Result<Carried, MoveError>> + use<>> {
        ensure!(self.thread.is_none(), "the source has connected a second time");
        let mut limit_bytes = memory_bytes("MemAvailable").max(64 << 20);
        if stubs.is_empty() || self.mode != MemoryMode::Patched {
            limit_bytes = limit_bytes.min(room::usable_bytes(&node.config.state_dir));
        }
        let (dir, windows, (alive, ended)) = (self.dir(), self.windows.clone(), oneshot::channel());
        let windows = page_target::Windows::InStubs(Box::new(move |region| stubs.contains(&region.pid) && windows.map(region)));
        let pages = (self.mode != MemoryMode::Images).then(|| PageTarget::new(dir.path(), windows));
        let stream = BlockingStream::new(stream, node.config.move_timeout())?;
        self.thread = Some((stream.breaker()?, ended));
        let patience = node.config.move_timeout() / 2;
        let received = in_thread(move || {
            let _alive = alive;
            let carried = receive(stream, dir.path(), pages, limit_bytes)?;
            FailPoint::Received.reach();
            let clocks = Lead::at_home(root)?.offsets();
            if !is_optional {
                mosix_transfer::clock::settle(dir.path(), clocks, patience)?;
            }
            adapt(dir.path(), clocks).map(|()| carried)
        });
        Ok(async { received.await.map_err(anyhow::Error::from).flatten().map_err(|error| classify(&error)) })
    }

    /// Waits for the thread, and closes the connection, for which the source waits.
    pub(super) async fn stop(&mut self) {
        if let Some((_connection, ended)) = self.thread.take() {
            let _ = ended.await;
        }
    }

    pub(super) async fn discard(&mut self) {
        self.thread.iter().for_each(|(connection, _)| connection.cut());
        self.stop().await;
        let windows = self.windows.clone();
        let _ = tokio::task::spawn_blocking(move || windows.unmap()).await;
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.thread.iter().for_each(|(connection, _)| connection.cut());
    }
}
