//! `mosixctl node suspend` and `wake`. A moved process dies if its holder or its home sleeps beyond the lease.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use mosix_api::control::{Reply, Request, Stance};
use mosix_api::procedure::OrderedStance;
use serde::{Deserialize, Serialize};

use crate::client::Client;
use crate::output::Output;
use crate::unexpected;

/// What [`begin`] has changed.
#[derive(Serialize, Deserialize)]
struct Undo {
    stance: Stance,
    /// The rule that keeps processes at home, unless it existed before.
    rule: Option<u64>,
}

fn file(client: &Client) -> PathBuf {
    client.socket().with_extension("suspended")
}

/// Begins to evict the guests, and brings this home's processes back. Describes those that stay away.
pub(crate) fn begin(client: &Client, output: Output) -> Result<Vec<String>> {
    end(client)?;
    let store = |undo: &Undo| {
        let (text, opened) =
            (serde_json::to_vec(undo)?, File::options().write(true).create(true).truncate(true).mode(0o600).open(file(client)));
        opened.and_then(|mut opened| opened.write_all(&text)).with_context(|| format!("cannot write {}", file(client).display()))
    };
    let mut undo = Undo { stance: client.invoke(None, &OrderedStance::default())?, rule: None };
    client.ask(&Request::Stance { stance: Stance::Evict })?;
    store(&undo)?;
    match (client.ask(&Request::Rules)?, client.ask_with_progress(&Request::Bring, |stage| output.progress(stage))?) {
        (Reply::Rules { rules: before, .. }, Reply::Brought { failed, rule, .. }) => {
            undo.rule = before.iter().all(|known| known.id != rule).then_some(rule);
            store(&undo)?;
            Ok(failed.iter().map(|(pid, why)| format!("process {pid}: {why}")).collect())
        }
        (_, other) => bail!("{}", unexpected(&other)),
    }
}

/// Undoes that. Does nothing if the node is awake.
pub(crate) fn end(client: &Client) -> Result<()> {
    let undo: Undo = match std::fs::read(file(client)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        text => serde_json::from_slice(&text?).with_context(|| format!("cannot read {}: remove it", file(client).display()))?,
    };
    client.ask(&Request::Stance { stance: undo.stance })?;
    std::fs::remove_file(file(client))?;
    undo.rule.map_or(Ok(()), |rule| client.ask(&Request::RemoveRules { ids: vec![rule] }).map(drop))
}
