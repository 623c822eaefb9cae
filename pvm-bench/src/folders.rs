//! Folders that the nodes of a lab do not share. All others are the machine's, and so the same on each node.

use std::ffi::OsStr;
use std::path::Path;

use mosix_lab::{Exec, Node};

use crate::{BenchError, Result};

/// Gives each of `nodes` an empty folder of its own at `path`.
pub(crate) fn make_private(nodes: &[Node], path: &Path) -> Result<()> {
    nodes.iter().try_for_each(|node| mount(node, ["-ttmpfs".as_ref(), "tmpfs".as_ref(), path.as_ref()]))
}

/// Shows the machine's folder `source` to `node` at `path`.
pub(crate) fn bind(node: &Node, source: &Path, path: &Path) -> Result<()> {
    mount(node, ["--bind".as_ref(), source.as_ref(), path.as_ref()])
}

fn mount(node: &Node, [option, source, path]: [&OsStr; 3]) -> Result<()> {
    let (status, why) = node.output(Exec::new(["mount".as_ref(), option, source, path]).cwd("/").throttled(false))?;
    if status.success() { Ok(()) } else { Err(BenchError::Run { what: format!("mounting {} on {}", path.display(), node.name), why }) }
}
