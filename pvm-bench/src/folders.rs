//! Mounts that benchmarks add to the nodes of a lab.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use mosix_lab::{Exec, Lab, Node};

use crate::{BenchError, Result, failed};

/// The path by which the nodes run `program` and those beside it.
///
/// A guest sees its home's `/home` or `/tmp` in place of the node's, while the agent and CRIU must be the node's own. If the workspace is in
/// such a directory, the programs are mounted in a system directory of each node, as an installation would have them.
pub(crate) fn install(lab: &Lab, program: &Path) -> Result<PathBuf> {
    let real = std::fs::canonicalize(program).map_err(failed(format!("finding {}", program.display())))?;
    let (Some(last), Some(dir), Some(name)) = (lab.nodes().last(), real.parent(), real.file_name()) else { return Ok(real) };
    if !last.has_own(&real)? && !last.has_own(program)? {
        return Ok(program.to_owned());
    }
    Ok(install_as(lab, dir, &name.to_string_lossy())?.join(name))
}

/// Mounts `source` in a system directory of each node, and returns its path there.
pub(crate) fn install_as(lab: &Lab, source: &Path, name: &str) -> Result<PathBuf> {
    Ok(lab.nodes().iter().try_fold(PathBuf::new(), |_, node| node.install(source, name))?)
}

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
