//! Jobs that an older release has saved can have threads in restart_syscall(2). A file beside their images names the calls that these continue.

use std::collections::HashMap;
use std::path::Path;

/// Each line has the ID of a thread, and the number of its call.
const FILE: &str = "restarts";

/// The calls of such threads in `dir`, by the threads' IDs.
pub(super) fn read(dir: &Path) -> HashMap<i32, i64> {
    let text = std::fs::read_to_string(dir.join(FILE)).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    pairs.filter_map(|(thread, call)| Some((thread.parse().ok()?, call.parse().ok()?))).collect()
}
