//! Decides which paths are compared, and which trees follow from the results. Without I/O.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mosix_eligibility::facts::{Mount, is_network_file_system};
use mosix_protocol::agent::Tree;
use mosix_protocol::agent::paths::{Class, Source, class_of, prefixes};

/// What the comparison has shown of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Finding {
    /// Both nodes have the same file there. Mounts below it may differ.
    Same,
    /// The same, with everything below: `files.shared`.
    SameBelow,
    /// Anything else.
    Different,
    /// A system directory, on a node with other packages.
    OtherSoftware,
}

impl Finding {
    fn is_served(self) -> bool {
        matches!(self, Self::Different | Self::OtherSoftware)
    }
}

/// The destination has other packages, so its copies of the system directories do not count.
pub(super) fn serve_system(findings: &mut BTreeMap<PathBuf, Finding>) {
    let copies = findings.iter_mut().filter(|(path, finding)| is_system(path) && finding.is_served());
    copies.for_each(|(_, finding)| *finding = Finding::OtherSoftware);
}

/// The listed trees, and the network mounts and automounters within them.
pub(super) fn listed_paths(listed: &[PathBuf], mounts: &[Mount]) -> Vec<String> {
    let is_within = |mount: &&Mount| listed.iter().any(|tree| Path::new(&mount.path).starts_with(tree));
    let is_compared = |mount: &&Mount| is_network_file_system(&mount.kind) || mount.kind == "autofs";
    let mounted = mounts.iter().filter(is_compared).filter(is_within).map(|mount| mount.path.clone());
    listed.iter().filter_map(|tree| tree.to_str().map(str::to_owned)).chain(mounted).collect()
}

/// All paths at which another node may have the same as home, or cease to: those that gain most from direct use come first.
pub(super) fn all_paths(top_level: Vec<String>, mounts: &[Mount]) -> Vec<String> {
    let (network, local): (Vec<&Mount>, Vec<&Mount>) = mounts.iter().partition(|mount| is_network_file_system(&mount.kind));
    let path = |mount: &Mount| mount.path.clone();
    let nested = prefixes().filter(|(_, row)| row.source == Source::Enclosing).map(|(prefix, _)| prefix.to_owned());
    let all = top_level.into_iter().chain(nested).chain(network.into_iter().map(path)).chain(local.into_iter().map(path));
    all.filter(|path| is_open(path)).collect()
}

/// Whether the table of paths leaves it to the comparison what the guest finds there.
pub(super) fn is_open(path: &str) -> bool {
    let is_always_served = prefixes().any(|(prefix, row)| prefix == path && row.source == Source::Home);
    // Of the mounts among the devices only those with a row hold plain files.
    let is_device = Path::new(path).starts_with("/dev")
        && !prefixes().any(|(prefix, _)| prefix != "/dev" && prefix != "/" && Path::new(path).starts_with(prefix));
    !is_always_served && !is_device && class_of(Path::new(path), libc::S_IFDIR) != Class::Local
}

/// Whether this is a system directory of the table, such as `/usr`.
fn is_system(path: &Path) -> bool {
    prefixes().any(|(prefix, row)| Path::new(prefix) == path && row.class == Class::Identical)
}

/// The trees for a guest whose root directory is home's. `their_mounts` are the mount points of the destination.
pub(super) fn with_root(mut findings: BTreeMap<PathBuf, Finding>, their_mounts: &[String]) -> Vec<Tree> {
    // What the destination mounts in its system directories is a part of its system.
    let is_compared = |path: &&String| is_open(path) && class_of(Path::new(path), libc::S_IFDIR) == Class::Served;
    for path in their_mounts.iter().filter(is_compared) {
        findings.entry(path.into()).or_insert(Finding::Different);
    }
    // Without a tree the agent takes the destination's system directory, read-only.
    findings.retain(|path, finding| *finding != Finding::Different || !is_system(path));
    findings.insert("/".into(), Finding::Different);
    needed(&findings, true)
}

/// The trees for an explicit list.
pub(super) fn without_root(findings: &BTreeMap<PathBuf, Finding>) -> Vec<Tree> {
    needed(findings, false)
}

/// Keeps the paths at which the guest must find something else than the enclosing tree has.
fn needed(findings: &BTreeMap<PathBuf, Finding>, has_root: bool) -> Vec<Tree> {
    let mut trees = Vec::new();
    for (path, finding) in findings {
        let outer = || path.ancestors().skip(1);
        if outer().any(|outer| findings.get(outer) == Some(&Finding::SameBelow)) {
            continue;
        }
        let is_outer_served = outer().find_map(|outer| match findings.get(outer) {
            None if has_root && is_system(outer) => Some(false),
            found => found.map(|finding| finding.is_served()),
        });
        let is_served = finding.is_served();
        if is_served != is_outer_served.unwrap_or(false) || *finding == Finding::OtherSoftware {
            trees.push(Tree { path: path.to_string_lossy().into_owned(), is_served });
        }
    }
    trees
}

#[cfg(test)]
mod tests {
    use super::Finding::{Different, Same, SameBelow};
    use super::*;

    fn findings(all: &[(&str, Finding)]) -> BTreeMap<PathBuf, Finding> {
        all.iter().map(|(path, finding)| (PathBuf::from(path), *finding)).collect()
    }

    fn words(trees: &[Tree]) -> Vec<String> {
        trees.iter().map(|tree| format!("{} {}", tree.path, if tree.is_served { "served" } else { "direct" })).collect()
    }

    #[test]
    fn shared_trees_are_kept_only_within_served_ones() {
        let all = findings(&[("/tmp", Same), ("/home/anna", Same), ("/home", Different), ("/homes", Same), ("/srv/a", Different)]);
        assert_eq!(words(&without_root(&all)), ["/home served", "/home/anna direct", "/srv/a served"]);
        assert_eq!(without_root(&findings(&[("/home", Same)])), []);
    }

    #[test]
    fn separate_machines_serve_all_but_the_system_and_their_file_server() {
        let all = findings(&[
            ("/data", Different),
            ("/home", Same),
            ("/usr", Different),
            ("/usr/local", Different),
            ("/usr/share/db", Different),
        ]);
        let trees = with_root(all, &["/scratch".into(), "/usr/lib/modules".into(), "/proc".into()]);
        assert_eq!(words(&trees), ["/ served", "/home direct", "/usr/local served", "/usr/share/db served"]);
    }

    #[test]
    fn a_mount_of_one_node_in_a_common_tree_is_served() {
        let all = findings(&[("/var", Same), ("/var/data", Different), ("/net", SameBelow), ("/net/a", Different)]);
        let trees = with_root(all, &["/var/tmp".into(), "/net/b".into()]);
        assert_eq!(words(&trees), ["/ served", "/net direct", "/var direct", "/var/data served", "/var/tmp served"]);
    }

    #[test]
    fn what_the_table_decides_is_not_compared() {
        let mounts = ["/", "/proc", "/sys/fs/cgroup", "/dev", "/dev/pts", "/dev/mqueue", "/run", "/data"];
        let mounts = mounts.map(|path| Mount { path: path.into(), kind: "ext4".into(), options: Vec::new() });
        assert_eq!(all_paths(vec!["/dev".into(), "/opt".into()], &mounts), ["/opt", "/etc", "/usr/local", "/dev/shm", "/data"]);
    }
}
