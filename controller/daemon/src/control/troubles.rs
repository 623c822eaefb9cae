//! What is wrong on this node now. `status` begins with it, and `doctor` fails for it.

use std::time::Duration;

use mosix_api::control::NodeRow;

use crate::checkpoints;
use crate::daemon::Daemon;
use crate::jobs::condition::Condition;
use crate::jobs::overview;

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
        ("floor", daemon.scheduler.below_floor().map(|why| format!("this node exchanges no processes: {why}"))),
        ("kernel", daemon.scheduler.kernel_trouble()),
        ("checkpoints", failing),
        ("checkpoints of jobs", ended),
        ("memory", daemon.scheduler.memory_trouble()),
        ("borrowed memory", daemon.memory.trouble()),
        ("failed moves", daemon.scheduler.avoided_nodes()),
        ("lost processes", lost),
    ];
    all.into_iter().filter_map(|(what, text)| Some((what, text?))).collect()
}

/// Descriptions of the jobs of this node that make no progress.
#[derive(Default)]
pub(super) struct StoppedJobs {
    /// These need a repair.
    pub(super) troubles: Vec<String>,
    /// These are up to their users.
    pub(super) remarks: Vec<String>,
}

pub(super) async fn stopped_jobs(daemon: &Daemon) -> StoppedJobs {
    let mut stopped = StoppedJobs::default();
    let found = overview::by_condition(&daemon.jobs).await.inspect_err(|error| stopped.troubles.push(format!("{error:#}")));
    for (condition, names) in found.unwrap_or_default() {
        let (group, title) = match condition {
            Condition::Running | Condition::Moving | Condition::Ended => continue,
            Condition::Parked => (&mut stopped.remarks, "parked jobs"),
            Condition::WaitsForReader => (&mut stopped.remarks, "jobs that wait for `attach`"),
            Condition::Lost => (&mut stopped.remarks, "lost jobs"),
            Condition::CannotResume => (&mut stopped.troubles, "parked jobs that cannot resume"),
            Condition::WaitsForDisk => (&mut stopped.troubles, "jobs that wait because `jobs.dir` is full"),
            Condition::Unconfirmed => (&mut stopped.troubles, "jobs whose handover is unconfirmed"),
            Condition::Damaged => (&mut stopped.troubles, "jobs with damaged files"),
        };
        group.push(format!("{title}: {} (`mosixctl jobs`)", list(&names)));
    }
    stopped
}

/// The first few, with commas.
pub(super) fn list(all: &[impl ToString]) -> String {
    let named = all.iter().take(MAX_NAMED).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    if all.len() > MAX_NAMED { format!("{named} and {} more", all.len() - MAX_NAMED) } else { named }
}
