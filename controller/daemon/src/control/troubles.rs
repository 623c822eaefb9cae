//! What is wrong on this node now. `status` begins with it, and `doctor` fails for it.

use std::time::Duration;

use mosix_wire::control::NodeRow;

use crate::checkpoints;
use crate::daemon::Daemon;

/// For so long a lost process is a trouble. Events and metrics keep it.
const LOSS_IS_NEWS: Duration = Duration::from_secs(3600);
/// Most nodes or processes that are named.
const MAX_NAMED: usize = 10;

/// The members that have stopped answering. A node of a large cluster hears of a part only, so members that it has never heard of do not count.
pub(super) fn silent(nodes: &[NodeRow]) -> Vec<&str> {
    nodes.iter().filter(|row| row.state == "silent").map(|row| row.name.as_str()).collect()
}

/// The troubles of this node itself: what each concerns, and its description.
pub(super) fn own(daemon: &Daemon) -> Vec<(&'static str, String)> {
    let failing = checkpoints::failing(&daemon.checkpoints);
    let failing = (!failing.is_empty()).then(|| format!("checkpoints fail for process {} (`mosixctl checkpoint`)", list(&failing)));
    let ended = daemon.checkpoints.discontinued();
    let ended = (!ended.is_empty()).then(|| format!("periodic checkpoints have ended for job {} (`mosixctl events`)", list(&ended)));
    let lost = daemon.scheduler.last_loss().map(|at| at.elapsed()).filter(|ago| *ago < LOSS_IS_NEWS).map(|ago| {
        match (daemon.scheduler.stats().lost, ago.as_secs() / 60) {
            (1, minutes) => format!("a process was lost {minutes} min ago (`mosixctl events`)"),
            (count, minutes) => format!("{count} processes were lost, the last one {minutes} min ago (`mosixctl events`)"),
        }
    });
    let all = [
        ("checkpoints", failing),
        ("checkpoints of jobs", ended),
        ("memory", daemon.scheduler.memory_trouble()),
        ("borrowed memory", daemon.memory.trouble()),
        ("lost processes", lost),
    ];
    all.into_iter().filter_map(|(what, text)| Some((what, text?))).collect()
}

/// The first few, with commas.
pub(super) fn list(all: &[impl ToString]) -> String {
    let named = all.iter().take(MAX_NAMED).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    if all.len() > MAX_NAMED { format!("{named} and {} more", all.len() - MAX_NAMED) } else { named }
}
