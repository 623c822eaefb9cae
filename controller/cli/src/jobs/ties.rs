//! The jobs that would lose something if this node left the cluster.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use mosix_api::job_calls::{ListUncollected, Uncollected};
use mosix_api::jobs::{JobRow, JobState, Taken};

use super::{attach, remote};
use crate::client::Client;

/// Describes each such job, with the remedy.
pub(crate) fn find(client: &Client) -> Result<Vec<String>> {
    let here = Here { node: super::cluster_status(client)?.this_node, stand_ins: attach::stand_ins().collect() };
    let mut rows = remote::list(client, None)?;
    let mut silence = None;
    for answer in remote::list_all(client)? {
        match answer {
            Ok(more) => rows.extend(more.into_iter().filter(|row| row.home != here.node)),
            Err(error) => silence = Some(error),
        }
    }
    // Only the homes of jobs that may be tied are asked.
    let homes: BTreeSet<&String> =
        rows.iter().filter(|row| here.tie(row, None).is_some()).map(|row| &row.home).chain([&here.node]).collect();
    let uncollected: BTreeMap<_, _> =
        homes.into_iter().filter_map(|home| Some((home, client.invoke(Some(home), &ListUncollected).ok()?))).collect();
    let mut ties: Vec<String> = rows.iter().filter_map(|row| here.tie(row, uncollected.get(&row.home))).collect();
    if let Some(error) = silence {
        let taken_away = uncollected.get(&here.node).into_iter().flat_map(|own| &own.taken_away);
        let mut missing: BTreeSet<&String> = here.stand_ins.keys().chain(taken_away).collect();
        missing.retain(|name| rows.iter().all(|row| row.job.as_ref() != Some(*name)));
        ties.extend(missing.iter().map(|name| format!("job {name} may still need this node: {error:#}")));
    }
    Ok(ties)
}

/// The node that is to leave.
struct Here {
    node: String,
    /// PIDs, by the names of their jobs.
    stand_ins: BTreeMap<String, i32>,
}

impl Here {
    /// Without `uncollected`, the answer of the job's home, all results count as uncollected.
    fn tie(&self, row: &JobRow, uncollected: Option<&Uncollected>) -> Option<String> {
        let name = row.job.as_ref()?;
        let is_home = row.home == self.node;
        let is_unfetched = |taken: &&Taken| {
            row.state != JobState::Ended
                || uncollected.and_then(|known| known.directories.get(name)).is_none_or(|dirs| dirs.contains(&taken.dir))
        };
        let is_original_here = |taken: &Taken| taken.node == self.node || taken.node.is_empty() && taken.dir.exists();
        let unfetched = row.taken.iter().filter(|taken| is_home || is_original_here(taken)).find(is_unfetched);
        let reason = if is_home && row.state == JobState::Lost {
            format!("is lost, and its files are here (`mosixctl jobs {name}`, then `jobs --remove`)")
        } else if is_home && (row.state != JobState::Ended || row.pid.is_some()) {
            let verb = if row.state == JobState::Parked { "is parked" } else { "runs" };
            format!("{verb} here (`mosixctl handover {name}`)")
        } else if let Some(taken) = unfetched {
            format!("has {} on {} (`mosixctl fetch {name}` when it has ended)", taken.dir.display(), row.home)
        } else if let Some(pid) = self.stand_ins.get(name) {
            format!("has a parent here that waits for it (`kill {pid}` detaches it)")
        } else if is_home && uncollected.is_none_or(|known| known.output.contains(name)) {
            format!("has unread output here (`mosixctl attach {name}`)")
        } else {
            return None;
        };
        Some(format!("job {name} of user {} {reason}", row.uid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_taken_directory_ties_both_nodes_until_it_is_fetched() {
        let taken = vec![Taken { dir: "/data".into(), time_ms: 0, node: "a".into() }];
        let row = JobRow { job: Some("a-1".into()), home: "b".into(), state: JobState::Ended, taken, ..JobRow::default() };
        let tied = |known: Option<&Uncollected>| {
            ["a", "b", "c"].map(|node| Here { node: node.into(), stand_ins: BTreeMap::new() }.tie(&row, known).is_some())
        };
        assert_eq!(tied(None), [true, true, false]);
        let mut known = Uncollected::default();
        known.directories.insert("a-1".into(), vec!["/data".into()]);
        assert_eq!(tied(Some(&known)), [true, true, false]);
        known.directories.insert("a-1".into(), Vec::new());
        assert_eq!(tied(Some(&known)), [false; 3]);
        known.output.insert("a-1".into());
        assert_eq!(tied(Some(&known)), [false, true, false]);
    }
}
