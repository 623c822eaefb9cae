//! What a path leads to for a process that runs away from home: one table, by prefix and by file type.
//!
//! Home consults it when it compares directories with the destination, and the agent when it builds the guest's root directory. It applies with the
//! default of `files.home_trees`; with an explicit list, only the listed directories are served.

use std::path::Path;

/// How the use of a path gives the result that it has at home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// The holder's kernel answers: the file describes the process or the CPUs it runs on, or behaves alike on every machine.
    Local,
    /// The holder's copy is used if it has home's [software](crate::software), else home serves it. The copy is read-only unless it is proved to be
    /// home's own file system.
    Identical,
    /// Home serves it, unless the holder is proved to have the same file system there.
    Served,
    /// The name is served. Using the file needs home's kernel, so the process returns home first.
    Recall,
}

/// What a row applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// This path and everything below it. The longest prefix wins.
    Prefix(&'static str),
    /// Files of this type (`S_IFMT` bits) at a served path.
    FileType(u32),
}

/// How the agent provides a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// It is part of the enclosing mount.
    Enclosing,
    /// Home's, as a mount of its own, even if the holder has the same file system there.
    Home,
    /// The holder's file or directory of the same name, if there is one.
    Holder,
    /// The holder's file with this other name.
    HolderAt(&'static str),
    /// The holder's file of the same name; if there is none, an empty one.
    HolderOrEmpty,
}

/// A row of [`TABLE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Row {
    /// What it applies to.
    pub subject: Subject,
    /// How home's result comes about.
    pub class: Class,
    /// What is mounted.
    pub source: Source,
}

const fn path(prefix: &'static str, class: Class, source: Source) -> Row {
    Row { subject: Subject::Prefix(prefix), class, source }
}

const fn file_type(bits: u32, class: Class) -> Row {
    Row { subject: Subject::FileType(bits), class, source: Source::Enclosing }
}

/// All rows. The comment on each gives its condition.
pub const TABLE: &[Row] = &[
    // Everything without another row: /home, /tmp, /var, /opt, /root, data disks, files in the root directory.
    path("/", Class::Served, Source::Home),
    // Users, time zone, resolver and the cache of the dynamic linker are home's.
    path("/etc", Class::Served, Source::Enclosing),
    // A move is refused if a program or library that the process has mapped differs. Directories that home has mounted below are served.
    path("/usr", Class::Identical, Source::Holder),
    path("/bin", Class::Identical, Source::Holder),
    path("/sbin", Class::Identical, Source::Holder),
    path("/lib", Class::Identical, Source::Holder),
    path("/lib32", Class::Identical, Source::Holder),
    path("/lib64", Class::Identical, Source::Holder),
    path("/libx32", Class::Identical, Source::Holder),
    // No package owns it.
    path("/usr/local", Class::Served, Source::Enclosing),
    // That of the guest's PID namespace, with home's PIDs. The supervisor recalls the guest for files here and in /sys that describe home.
    path("/proc", Class::Local, Source::Holder),
    // CPUs, memory nodes and cgroups must be those that the process runs on.
    path("/sys", Class::Local, Source::Holder),
    path("/run", Class::Served, Source::Home),
    // CRIU runs in the guest's mount namespace, and this is its cache of the features of the running kernel.
    path("/run/criu.kdat", Class::Local, Source::HolderOrEmpty),
    // Includes the links `fd`, `stdin`, `stdout` and `stderr`, which lead to /proc.
    path("/dev", Class::Served, Source::Home),
    path("/dev/shm", Class::Served, Source::Enclosing),
    // Devices without state.
    path("/dev/null", Class::Local, Source::Holder),
    path("/dev/zero", Class::Local, Source::Holder),
    path("/dev/full", Class::Local, Source::Holder),
    path("/dev/random", Class::Local, Source::Holder),
    path("/dev/urandom", Class::Local, Source::Holder),
    // The guest's own instance of devpts, in which the agent relays home's terminal.
    path("/dev/tty", Class::Local, Source::Holder),
    path("/dev/pts", Class::Local, Source::Holder),
    path("/dev/ptmx", Class::Local, Source::HolderAt("/dev/pts/ptmx")),
    // When opened. The served file system is mounted with `nodev`, so a device number never reaches the holder's driver.
    file_type(libc::S_IFCHR, Class::Recall),
    file_type(libc::S_IFBLK, Class::Recall),
    // When opened: the other end is in home's kernel.
    file_type(libc::S_IFIFO, Class::Recall),
    // On connect(2), unless the agent has mounted a stand-in there (`moving.sockets`).
    file_type(libc::S_IFSOCK, Class::Recall),
];

/// The rows for paths, each with its prefix.
pub fn prefixes() -> impl Iterator<Item = (&'static str, &'static Row)> {
    TABLE.iter().filter_map(|row| match row.subject {
        Subject::Prefix(prefix) => Some((prefix, row)),
        Subject::FileType(_) => None,
    })
}

/// The class of an absolute path without symbolic links that leads to a file with this `st_mode`.
#[must_use]
pub fn class_of(path: &Path, mode: u32) -> Class {
    let by_prefix = prefixes().filter(|(prefix, _)| path.starts_with(prefix)).max_by_key(|(prefix, _)| prefix.len());
    match by_prefix.map_or(Class::Served, |(_, row)| row.class) {
        Class::Served => {
            TABLE.iter().find(|row| row.subject == Subject::FileType(mode & libc::S_IFMT)).map_or(Class::Served, |row| row.class)
        }
        class => class,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_prefix_decides_and_then_the_file_type() {
        for (path, mode, class) in [
            ("/data/input", libc::S_IFREG, Class::Served),
            ("/usr/bin/cc", libc::S_IFREG, Class::Identical),
            ("/usr/local/bin/cc", libc::S_IFREG, Class::Served),
            ("/library", libc::S_IFDIR, Class::Served),
            ("/proc/self", libc::S_IFLNK, Class::Local),
            ("/dev/null", libc::S_IFCHR, Class::Local),
            ("/dev/nvidia0", libc::S_IFCHR, Class::Recall),
            ("/dev/shm/sem.a", libc::S_IFREG, Class::Served),
            ("/tmp/pipe", libc::S_IFIFO | 0o600, Class::Recall),
        ] {
            assert_eq!(class_of(Path::new(path), mode), class, "{path}");
        }
    }

    #[test]
    fn only_local_and_identical_paths_come_from_the_holder() {
        for (prefix, row) in prefixes() {
            let is_homes = matches!(row.source, Source::Enclosing | Source::Home);
            assert_eq!(is_homes, row.class == Class::Served, "{prefix}");
        }
    }
}
