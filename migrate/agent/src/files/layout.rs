//! Decides what is mounted where in a guest's mount namespace, from home's comparison and the table of [`mosix_protocol::agent::paths`]. Without I/O.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mosix_protocol::agent::Tree;
use mosix_protocol::agent::container::Container;
use mosix_protocol::agent::paths::{Class, Source, class_of, prefixes};

/// Where the files of a mount come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Origin {
    /// Home serves them.
    Home,
    /// This node's own, with the mounts below.
    Holder { source: PathBuf, read_only: bool },
}

/// The mounts to be made, by path: outer ones come before those within them.
#[derive(Debug, Default)]
pub(super) struct Layout(BTreeMap<PathBuf, Origin>);

impl Layout {
    /// `exists` reports whether this node has a path.
    pub(super) fn new(trees: &[Tree], exists: impl Fn(&Path) -> bool) -> Self {
        let holder = |source: &str, read_only| Origin::Holder { source: source.into(), read_only };
        let mut wanted: BTreeMap<PathBuf, Origin> = BTreeMap::new();
        let is_served = |path: &str| trees.iter().any(|tree| tree.is_served && tree.path == path);
        if is_served("/") {
            // With home's `/usr` come its links to that, such as `/lib`.
            for (prefix, row) in prefixes().filter(|(_, row)| row.class != Class::Identical || !is_served("/usr")) {
                let origin = match row.source {
                    Source::Enclosing => continue,
                    Source::Home => Origin::Home,
                    Source::HolderAt(source) => holder(source, false),
                    Source::HolderOrEmpty if !exists(Path::new(prefix)) => holder("/dev/null", false),
                    Source::Holder | Source::HolderOrEmpty => holder(prefix, row.class == Class::Identical),
                };
                wanted.insert(prefix.into(), origin);
            }
        }
        wanted.extend(
            trees.iter().map(|tree| (tree.path.clone().into(), if tree.is_served { Origin::Home } else { holder(&tree.path, false) })),
        );
        let mut layout = Self::default();
        for (path, origin) in wanted {
            layout.add(path, origin, &exists);
        }
        layout
    }

    /// The same for a container, of whose paths the holder provides only those of its kernel.
    pub(super) fn of_container(trees: &[Tree], container: &Container, exists: impl Fn(&Path) -> bool) -> Self {
        let has = |path: &Path| container.prefixes.iter().any(|prefix| path == Path::new(prefix)) || path.starts_with("/run");
        let mut layout = Self::new(&[Tree { path: "/".into(), is_served: true }], exists);
        layout.0.retain(|path, origin| match origin {
            Origin::Home => path == Path::new("/"),
            Origin::Holder { .. } => class_of(path, libc::S_IFREG) == Class::Local && has(path),
        });
        layout.0.extend(trees.iter().map(|tree| (tree.path.clone().into(), Origin::Home)));
        layout
    }

    fn add(&mut self, path: PathBuf, origin: Origin, exists: impl Fn(&Path) -> bool) {
        match &origin {
            Origin::Holder { source, .. } if !exists(source) => {}
            // No mount point is created in this node's directories: the nearest one that exists is served instead.
            Origin::Home if !self.is_served(&path) && !exists(&path) => {
                let Some(outer) = path.ancestors().find(|outer| outer.parent().is_some() && exists(outer)) else { return };
                self.0.insert(outer.to_owned(), origin);
            }
            _ => drop(self.0.insert(path, origin)),
        }
    }

    pub(super) fn mounts(&self) -> impl Iterator<Item = (&Path, &Origin)> {
        self.0.iter().map(|(path, origin)| (path.as_path(), origin))
    }

    /// Paths of the served trees, in the order of their names in the file system.
    pub(super) fn served(&self) -> Vec<String> {
        self.mounts().filter(|(_, origin)| **origin == Origin::Home).map(|(path, _)| path.to_string_lossy().into_owned()).collect()
    }

    /// Whether the guest finds home's file at this path.
    pub(super) fn is_served(&self, path: &Path) -> bool {
        path.ancestors().find_map(|outer| self.0.get(outer)) == Some(&Origin::Home)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(trees: &[(&str, bool)], missing: &[&str]) -> Layout {
        let trees: Vec<Tree> = trees.iter().map(|(path, is_served)| Tree { path: (*path).into(), is_served: *is_served }).collect();
        Layout::new(&trees, |path| !missing.iter().any(|missing| path.starts_with(missing)))
    }

    fn origin<'a>(layout: &'a Layout, path: &str) -> Option<&'a Origin> {
        layout.0.get(Path::new(path))
    }

    #[test]
    fn with_homes_root_only_the_table_and_shared_trees_are_the_holders() {
        let layout = layout(&[("/", true), ("/home", false), ("/usr/local", true)], &["/lib32", "/run/criu.kdat"]);
        for served in ["/data/a", "/etc/passwd", "/dev/sda", "/dev/shm/a", "/run/user", "/usr/local/bin", "/lib32/a"] {
            assert!(layout.is_served(Path::new(served)), "{served}");
        }
        for own in ["/home/a", "/usr/bin", "/dev/null", "/dev/pts/1", "/proc/1", "/sys/fs"] {
            assert!(!layout.is_served(Path::new(own)), "{own}");
        }
        assert_eq!(origin(&layout, "/usr"), Some(&Origin::Holder { source: "/usr".into(), read_only: true }));
        assert_eq!(origin(&layout, "/run/criu.kdat"), Some(&Origin::Holder { source: "/dev/null".into(), read_only: false }));
    }

    #[test]
    fn a_system_directory_that_is_homes_own_is_writable() {
        let layout = layout(&[("/", true), ("/usr", false)], &[]);
        assert_eq!(origin(&layout, "/usr"), Some(&Origin::Holder { source: "/usr".into(), read_only: false }));
    }

    #[test]
    fn a_missing_mount_point_is_served_with_its_parent() {
        let layout = layout(&[("/", true), ("/usr/share/genomes/human", true)], &["/usr/share/genomes"]);
        assert_eq!(layout.served(), ["/", "/dev", "/run", "/usr/share"]);
    }

    #[test]
    fn a_container_gets_nothing_from_the_holder_that_it_lacks_at_home() {
        let container = Container { prefixes: ["/proc", "/usr", "/dev/null"].map(String::from).into(), ..Container::default() };
        let layout = Layout::of_container(&[Tree { path: "/job".into(), is_served: true }], &container, |_| true);
        let paths: Vec<_> = layout.mounts().map(|(path, _)| path.to_str().unwrap()).collect();
        assert_eq!(paths, ["/", "/dev/null", "/job", "/proc", "/run/criu.kdat"]);
    }

    #[test]
    fn an_explicit_list_serves_nothing_else() {
        let layout = layout(&[("/home", true), ("/home/anna", false), ("/gone", true)], &["/gone"]);
        assert_eq!(layout.mounts().map(|(path, _)| path.to_str().unwrap()).collect::<Vec<_>>(), ["/home", "/home/anna"]);
    }
}
