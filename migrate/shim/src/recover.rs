//! Recovery after a shim crash: frozen processes are thawed, or killed if their freezer is marked as committed, since their copies ran elsewhere.
//!
//! A start after a crash during a move can take a minute, because `criu check` waits for the kernel. Downtime is longer until a recheck succeeds
//! (after 10 s, 20 s and so on).

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_config::{CgroupRoots, Config};
use mosix_criu::freezer::Freezer;
use mosix_runtime::cgroups::{remove_in_background, remove_when_empty};
use mosix_runtime::{Node, routes, stubs};
use mosix_transfer::{files, spill};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Number and interval of the scans for leftovers of a killed shim.
const CLEANUP_SCANS: u32 = 5;
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// Time for a running shim to reattach to a stub after a stub handoff.
const STUB_HANDOFF_TIMEOUT: Duration = Duration::from_secs(10);

/// Freezers and images that exist when this shim starts.
pub(crate) struct Leftovers {
    freezers: Vec<PathBuf>,
    images: Vec<PathBuf>,
}

impl Leftovers {
    /// Lists them. Call this before other shims are asked for their groups: whatever a running shim creates meanwhile is then either not listed, or known to
    /// belong to it.
    ///
    /// # Errors
    /// A directory cannot be read or created.
    pub(crate) fn list(cgroups: &CgroupRoots, config: &Config) -> Result<Self> {
        let entries = |dir: &Path| -> Result<Vec<PathBuf>> {
            std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
            let entries = std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
            Ok(entries.flatten().map(|entry| entry.path()).collect())
        };
        let freezers = cgroups.all().into_iter().map(entries).collect::<Result<Vec<_>>>()?.concat();
        let images = image_parents(config).iter().map(|dir| entries(dir)).collect::<Result<Vec<_>>>()?.concat();
        Ok(Self { freezers, images })
    }
}

/// The directories that contain the image directories of moves.
fn image_parents(config: &Config) -> Vec<PathBuf> {
    std::iter::once(config.state_dir.join("images")).chain(spill::existing(&config.name)).collect()
}

/// Removes the freezers and image directories of the previous run, except those of groups that belong to another running shim (`held`). `is_alone` means that
/// no other shim has stubs, so unwatched stubs can be killed at once.
///
/// # Errors
/// Images cannot be removed. A freezer that cannot be released is only logged.
pub(crate) fn run(found: Leftovers, held: &BTreeSet<u64>, is_alone: bool) -> Result<()> {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let is_held = |path: &PathBuf| group_of(&name(path)).is_some_and(|group| held.contains(&group));
    for dir in found.freezers.iter().filter(|dir| !is_held(dir)) {
        let name = name(dir);
        if name.starts_with(HOME_PREFIX) && group_of(&name).is_some() {
            release(dir);
        } else if name.starts_with(GUEST_PREFIX) {
            // Its agent ended with the old shim, and everything in the agent's pid namespace with it.
            remove_in_background(freezers_of(dir));
        }
    }
    if is_alone {
        abandoned_stubs().into_iter().for_each(kill_stub);
    }
    for path in found.images.iter().filter(|path| !is_held(path)) {
        let removed = if path.is_dir() && !path.is_symlink() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
        // A move that has finished meanwhile has removed its own images.
        if let Err(error) = removed.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) }) {
            return Err(error).with_context(|| format!("cannot remove {}", path.display()));
        }
    }
    Ok(())
}

/// Cleans up after the killed shim that had these groups. Processes of this home that it left frozen are thawed, unless their copies ran elsewhere. Guests'
/// agents die with the shim, and so does everything in their pid namespaces; this function waits for that, and removes the freezers and images.
pub(crate) fn clean_up(cgroups: &CgroupRoots, config: &Config, groups: &BTreeSet<u64>) {
    // A CRIU or agent that was just starting may still create freezers and images.
    for _ in 0..CLEANUP_SCANS {
        for dir in leftovers_of(groups, cgroups.all(), HOME_PREFIX) {
            release(&dir);
        }
        leftovers_of(groups, cgroups.all(), GUEST_PREFIX)
            .iter()
            .flat_map(|dir| freezers_of(dir))
            .for_each(|freezer| remove_when_empty(&freezer));
        leftovers_of(groups, image_parents(config).iter().map(PathBuf::as_path), "").iter().for_each(|dir| files::discard(dir));
        std::thread::sleep(CLEANUP_INTERVAL);
    }
    kill_abandoned_stubs(cgroups);
}

/// The groups of the dead shim `pid` that have no route any more, but whose freezers or images it had not removed yet.
pub(crate) fn ended_groups(node: &Node, pid: i32) -> BTreeSet<u64> {
    let Ok(found) = Leftovers::list(&node.cgroups, &node.config) else { return BTreeSet::new() };
    let groups = found.freezers.iter().chain(&found.images).filter_map(|path| group_of(path.file_name()?.to_str()?));
    groups.filter(|group| node.is_group_of(*group, pid) && !routes::has(&node.config.state_dir, *group)).collect()
}

/// Removes the empty freezers of home's groups that have ended. A killed process can stay in its freezer until its tracer, the shim, has exited.
pub(crate) fn remove_unowned_freezers(cgroups: &CgroupRoots, state_dir: &Path) {
    let is_unowned = |name: &str| name.starts_with(HOME_PREFIX) && group_of(name).is_some_and(|group| !routes::has(state_dir, group));
    let entries = std::fs::read_dir(&cgroups.home).into_iter().flatten().flatten();
    let unowned = entries.filter(|entry| is_unowned(&entry.file_name().to_string_lossy()));
    unowned.for_each(|entry| remove_in_background(vec![Freezer::known(entry.path())]));
}

/// Whether a group that is still routed to this shim has a freezer.
pub(crate) fn has_guest_freezers(node: &Node) -> bool {
    let groups = routes::groups_of(&node.config.state_dir, std::process::id().cast_signed());
    !leftovers_of(&groups, node.cgroups.all(), GUEST_PREFIX).is_empty()
}

/// Kills the stubs whose shim died during a stub handoff. Blocks for [`STUB_HANDOFF_TIMEOUT`] if there are any, to tell them from handoffs of running shims.
pub(crate) fn kill_abandoned_stubs(cgroups: &CgroupRoots) {
    let before = abandoned_stubs();
    if before.is_empty() {
        return;
    }
    std::thread::sleep(STUB_HANDOFF_TIMEOUT);
    let freezers = cgroups.all().into_iter().flat_map(std::fs::read_dir).flatten().flatten().map(|entry| entry.path());
    let held: BTreeSet<i32> = freezers.flat_map(|dir| Freezer::known(dir).members()).collect();
    abandoned_stubs().intersection(&before).filter(|pid| !held.contains(pid)).copied().for_each(kill_stub);
}

fn abandoned_stubs() -> BTreeSet<i32> {
    mosix_sys::procfs::pids().unwrap_or_default().into_iter().filter(|pid| stubs::is_forsaken(*pid)).collect()
}

fn kill_stub(pid: i32) {
    tracing::warn!(pid, "killing a stub whose process was lost when a shim died");
    mosix_sys::keeper::report_loss(pid);
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
}

/// Name prefixes of freezers: for frozen processes of this home, and for guests.
const HOME_PREFIX: &str = "home-";
const GUEST_PREFIX: &str = "guest-";

/// The entries of `dirs` (the cgroup roots or the image directory) that belong to these groups and start with `prefix`.
fn leftovers_of<'a>(groups: &BTreeSet<u64>, dirs: impl IntoIterator<Item = &'a Path>, prefix: &str) -> Vec<PathBuf> {
    let entries = dirs.into_iter().flat_map(std::fs::read_dir).flatten().flatten();
    let is_left = |name: &str| name.starts_with(prefix) && group_of(name).is_some_and(|group| groups.contains(&group));
    entries.filter(|entry| is_left(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect()
}

/// The freezers of the groups split off a guest, followed by the guest's own.
fn freezers_of(guest: &Path) -> Vec<Freezer> {
    let below = std::fs::read_dir(guest).into_iter().flatten().flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
    below.chain([guest.to_owned()]).map(Freezer::known).collect()
}

/// Parses the group from the name of a freezer or image directory, such as `guest-1000200000003-7`.
fn group_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.split('-').nth(1)?, 16).ok()
}

fn release(dir: &Path) {
    let freezer = Freezer::known(dir);
    let committed = match freezer.is_committed() {
        Ok(committed) => committed,
        Err(error) => return tracing::error!("the processes in {} stay frozen until the next start of mosix-shim: {error}", dir.display()),
    };
    for pid in freezer.members() {
        if stubs::is_forsaken(pid) {
            kill_stub(pid);
        } else if committed {
            tracing::error!(pid, "killing a frozen original process: its copy on another node was lost when the previous shim died");
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        } else {
            tracing::warn!(pid, "thawed a process left frozen by a shim that died");
        }
    }
    if let Err(error) = freezer.thaw() {
        tracing::error!("{error}");
    }
    for pid in freezer.members() {
        // Move it to the root of the hierarchy, since its previous cgroup is unknown.
        let _ = std::fs::write(dir.join("../../cgroup.procs"), pid.to_string());
    }
    remove_in_background(vec![freezer]);
}
