//! A restore whose worker has been started and has got no request yet.

use std::path::PathBuf;
use std::time::Duration;

use crate::rpc;
use crate::swrk::{CriuError, Reply, Stage, Worker};
use crate::waiting::restored_pid;

/// CRIU before its request. Dropping it ends CRIU; nothing has been restored.
#[derive(Debug)]
pub struct ReadyRestore {
    worker: Worker,
    options: rpc::CriuOpts,
    log: PathBuf,
}

impl ReadyRestore {
    pub(crate) fn new(worker: Worker, options: rpc::CriuOpts, log: PathBuf) -> Self {
        Self { worker, options, log }
    }

    /// Restores: the images must be complete now. As [`crate::Criu::restore`] from here.
    ///
    /// # Errors
    /// As [`crate::Criu::restore`].
    pub fn go(mut self, deadline: Duration, on_stage: &mut dyn FnMut(Stage) -> Reply) -> Result<i32, CriuError> {
        let response = self
            .worker
            .run(rpc::CriuReqType::Restore, self.options, deadline, on_stage)
            .map_err(|error| error.explain("restore", &self.log))?;
        restored_pid(&response)
    }
}
