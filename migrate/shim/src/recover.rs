//! Recovery after a crash of a shim: frozen processes are thawed, or killed if their freezer is marked as committed, since their copies ran elsewhere.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_criu::freezer::Freezer;
use mosix_engine::commit::{MigrationId, Record};
use mosix_node::cgroups::remove_when_empty;
use mosix_node::stubs;
use mosix_transfer::files;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// How often, and after which time, what a killed shim has left is looked for.
const LATE_LOOKS: u32 = 5;
const LATE_LOOK: Duration = Duration::from_secs(1);
/// For a shim that lives to watch a stub again that it has lent.
const LENDING: Duration = Duration::from_secs(10);

/// Freezers and images that are there when this shim starts.
pub(crate) struct Found {
    freezers: Vec<PathBuf>,
    images: Vec<PathBuf>,
}

impl Found {
    /// Call this before other shims are asked for their groups. What a living shim creates meanwhile is then either not listed here or known to be
    /// its own.
    ///
    /// # Errors
    /// A folder cannot be read or created.
    pub(crate) fn look(freezer_root: &Path, state_dir: &Path) -> Result<Self> {
        let entries = |dir: &Path| -> Result<Vec<PathBuf>> {
            std::fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
            let entries = std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
            Ok(entries.flatten().map(|entry| entry.path()).collect())
        };
        Ok(Self { freezers: entries(freezer_root)?, images: entries(&state_dir.join("images"))? })
    }
}

/// Removes the freezers and image folders of the previous run, except those of groups that another running shim has (`held`). `is_alone`: none of them has
/// stubs, so that those which nobody watches can end at once.
///
/// # Errors
/// Images cannot be removed. A process that cannot be thawed is only logged.
pub(crate) fn run(freezer_root: &Path, state_dir: &Path, found: Found, held: &BTreeSet<u64>, is_alone: bool) -> Result<()> {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let is_held = |path: &PathBuf| group_of(&name(path)).is_some_and(|group| held.contains(&group));
    for dir in found.freezers.iter().filter(|dir| !is_held(dir)) {
        let name = name(dir);
        if name.starts_with(BODY) && group_of(&name).is_some() {
            release(freezer_root, state_dir, dir)?;
        } else if name.starts_with(GUEST) {
            // Its agent ended with the old shim, and everything in the agent's pid namespace with it.
            freezers_of(dir).iter().for_each(Freezer::remove);
        }
    }
    if is_alone {
        forsaken().into_iter().for_each(end_stub);
    }
    for path in found.images.iter().filter(|path| !is_held(path)) {
        let removed = if path.is_dir() && !path.is_symlink() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
        // Whose move has ended meanwhile has removed its own.
        if let Err(error) = removed.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) }) {
            return Err(error).with_context(|| format!("cannot remove {}", path.display()));
        }
    }
    Ok(())
}

/// The shim that had these groups was killed. Bodies of this home that it has left frozen go on, unless their copies ran elsewhere. Agents of guests end by that, and
/// everything in their pid namespaces with them; this waits for it, and removes freezers and images.
pub(crate) fn clean_up(freezer_root: &Path, state_dir: &Path, groups: &BTreeSet<u64>) {
    // A CRIU or an agent that was just being started may still make them.
    for _ in 0..LATE_LOOKS {
        for dir in left_of(groups, freezer_root, BODY) {
            if let Err(error) = release(freezer_root, state_dir, &dir) {
                tracing::error!("a process may stay frozen until the next start of mosix-shim: {error:#}");
            }
        }
        left_of(groups, freezer_root, GUEST).iter().flat_map(|dir| freezers_of(dir)).for_each(|freezer| remove_when_empty(&freezer));
        left_of(groups, &state_dir.join("images"), "").iter().for_each(|dir| files::discard(dir));
        std::thread::sleep(LATE_LOOK);
    }
    end_forsaken(freezer_root);
}

/// Ends the stubs that a shim has left which died while it had lent them. Blocks for long: shims that live lend some, too.
pub(crate) fn end_forsaken(freezer_root: &Path) {
    let before = forsaken();
    if before.is_empty() {
        return;
    }
    std::thread::sleep(LENDING);
    let freezers = std::fs::read_dir(freezer_root).into_iter().flatten().flatten().map(|entry| entry.path());
    let held: BTreeSet<i32> = freezers.flat_map(|dir| Freezer::known(dir).members()).collect();
    forsaken().intersection(&before).filter(|pid| !held.contains(pid)).copied().for_each(end_stub);
}

fn forsaken() -> BTreeSet<i32> {
    let all = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    all.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(|pid| stubs::is_forsaken(*pid)).collect()
}

fn end_stub(pid: i32) {
    tracing::warn!(pid, "its process ended with a shim that died: its stub is ended, too");
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
}

/// How the names of freezers begin.
const BODY: &str = "home-";
pub(crate) const GUEST: &str = "guest-";

/// What is left of these groups in the folder of all freezers, or of all images, with names that begin so.
pub(crate) fn left_of(groups: &BTreeSet<u64>, dir: &Path, beginning: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let is_left = |name: &str| name.starts_with(beginning) && group_of(name).is_some_and(|group| groups.contains(&group));
    entries.filter(|entry| is_left(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect()
}

/// Whether a shim of an earlier version has committed the move of a group. Those append their records to a log instead of marking the freezer,
/// and keep running after an upgrade.
fn is_committed_in_log(log: &str, group: u64) -> bool {
    #[derive(serde::Deserialize)]
    struct Line {
        stamp: MigrationId,
        record: Record,
    }
    // The record of an incomplete line never took effect.
    let mut lines = log.lines().rev().filter_map(|line| serde_json::from_str::<Line>(line).ok());
    lines.find(|line| line.stamp.group == group).is_some_and(|line| line.record != Record::Aborted)
}

/// Whether the copy of the body in this freezer runs, or has run, elsewhere.
fn is_committed(state_dir: &Path, freezer: &Freezer) -> std::io::Result<bool> {
    let log = match std::fs::read(state_dir.join("commit.log")) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        log => log?,
    };
    let group = freezer.dir().file_name().and_then(|name| group_of(&name.to_string_lossy()));
    Ok(freezer.is_committed()? || group.is_some_and(|group| is_committed_in_log(&String::from_utf8_lossy(&log), group)))
}

/// The freezer of a guest, after those of groups that were split off it.
fn freezers_of(guest: &Path) -> Vec<Freezer> {
    let below = std::fs::read_dir(guest).into_iter().flatten().flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
    below.chain([guest.to_owned()]).map(Freezer::known).collect()
}

/// Parses the group from the name of a freezer or image folder, such as `guest-1000200000003-7`.
fn group_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.split('-').nth(1)?, 16).ok()
}

fn release(root: &Path, state_dir: &Path, dir: &Path) -> Result<()> {
    let freezer = Freezer::create(dir)?;
    let committed = is_committed(state_dir, &freezer).with_context(|| format!("cannot tell whether {} was committed", dir.display()))?;
    for pid in freezer.members() {
        if stubs::is_forsaken(pid) {
            end_stub(pid);
        } else if committed {
            tracing::error!(pid, "its copy ran elsewhere when the last shim died, and ended with it: the frozen body is ended, too");
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        } else {
            tracing::warn!(pid, "was left frozen by a shim that died: thawed");
        }
    }
    if let Err(error) = freezer.thaw() {
        tracing::error!("{error}");
    }
    for pid in freezer.members() {
        // To the root of the hierarchy, since the previous cgroup is unknown.
        let _ = std::fs::write(root.parent().unwrap_or(root).join("cgroup.procs"), pid.to_string());
    }
    freezer.remove();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_complete_record_of_an_older_shim_counts() {
        let log = r#"
{"stamp":{"group":1,"epoch":1},"record":"Committed"}
{"stamp":{"group":2,"epoch":1},"record":"Committed"}
{"stamp":{"group":1,"epoch":1},"record":"Aborted"}
{"stamp":{"group":2,"epoch":1},"record":"Abo"#;
        assert_eq!([1, 2, 3].map(|group| is_committed_in_log(log, group)), [false, true, false]);
    }
}
