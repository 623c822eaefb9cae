//! The table of [`Procedure`]s.

use anyhow::{Context, Result, bail};
use mosix_wire::procedure::{Invocation, Procedure};
use serde_json::Value;

use crate::daemon::Daemon;
use crate::jobs::Caller;
use crate::jobs::protection::{self, PassSchedules};

pub(super) async fn dispatch(daemon: &Daemon, caller: Caller, invocation: Invocation) -> Result<Value> {
    let Invocation { procedure, arguments, .. } = invocation;
    match procedure.as_str() {
        PassSchedules::NAME => run(arguments, async |passed| protection::receive(&daemon.jobs, caller, passed).await).await,
        name => bail!("the mosixd of {} is too old for `{name}`: upgrade it", daemon.node.config.name),
    }
}

async fn run<P: Procedure>(arguments: Value, handler: impl AsyncFnOnce(P) -> Result<P::Output>) -> Result<Value> {
    let arguments = serde_json::from_value(arguments).context("mosixctl and mosixd have different versions")?;
    Ok(serde_json::to_value(handler(arguments).await?)?)
}
