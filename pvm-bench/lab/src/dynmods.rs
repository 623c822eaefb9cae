//! Cheap changes of control groups while a lab is up.
//!
//! A process enters another group only after all CPUs have been waited for: 10 ms here, in the blackout of each move. The mount option
//! `favordynmods` of cgroup version 2 (Linux 6.0, `Documentation/admin-guide/cgroup-v2.rst`) takes that down to 0.25 ms for all hierarchies, version
//! 1 too, and makes fork(2) and exit(2) a little dearer instead. A lab switches it on, and the last lab of the machine puts it back. A kernel that does
//! not know the option only has longer blackouts.
//!
//! To change the group outside of the blackout is no alternative: a moving process then has 10 ms without a quota, and rows of the benchmark come out 1 to 3 % too
//! good. Ordinary nodes change no group in the blackout.

use std::fs;
use std::io;
use std::path::Path;

use mosix_sys::procfs;
use rustix::fs::CWD;
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fsconfig_set_flag, fspick};

use crate::lock;

const OPTION: &str = "favordynmods";
/// Exists while the option is on because of a lab.
const MARKER: &str = "cgroup-favordynmods";

/// Switches the option on at the mount `unified`, unless it is.
pub(crate) fn switch_on(unified: &Path) {
    let options = options_of(unified);
    if options.iter().any(|option| option == OPTION) {
        return;
    }
    let with = options.iter().map(String::as_str).chain([OPTION]);
    // The marker first: a crash in between then only leads to a needless switching off.
    let _ = fs::write(lock::shared_file(MARKER), unified.as_os_str().as_encoded_bytes());
    if reconfigure(unified, with).is_err() {
        let _ = fs::remove_file(lock::shared_file(MARKER));
    }
}

/// Switches it off if a lab had switched it on and no other lab is up.
pub(crate) fn switch_off(unified: &Path) {
    let marker = lock::shared_file(MARKER);
    if !marker.exists() || any_lab(unified) {
        return;
    }
    let options = options_of(unified);
    if reconfigure(unified, options.iter().map(String::as_str).filter(|option| *option != OPTION)).is_ok() {
        let _ = fs::remove_file(marker);
    }
}

fn any_lab(unified: &Path) -> bool {
    let entries = fs::read_dir(unified).into_iter().flatten().flatten();
    entries.into_iter().any(|entry| entry.file_name().as_encoded_bytes().starts_with(b"mosix-lab-"))
}

/// Sets exactly these options of the file system; flags of the mount itself stay.
fn reconfigure<'a>(unified: &Path, options: impl Iterator<Item = &'a str>) -> io::Result<()> {
    let context = fspick(CWD, unified, FsPickFlags::FSPICK_CLOEXEC)?;
    for option in options {
        fsconfig_set_flag(&context, option)?;
    }
    Ok(fsconfig_reconfigure(&context)?)
}

fn options_of(unified: &Path) -> Vec<String> {
    parse(&procfs::mountinfo("self").unwrap_or_default(), unified)
}

/// The options of the file system mounted at `unified`, without `rw`.
fn parse(mountinfo: &str, unified: &Path) -> Vec<String> {
    let found = procfs::mounts(mountinfo).find(|mount| mount.mount_point() == unified).map_or("", |mount| mount.super_options);
    found.split(',').filter(|option| !matches!(*option, "" | "rw")).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_options_are_kept() {
        let text = "30 29 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate,memory_recursiveprot\n31 29 0:9 / /x rw - cgroup2 c rw\n";
        assert_eq!(parse(text, Path::new("/sys/fs/cgroup")), ["nsdelegate", "memory_recursiveprot"]);
        assert!(parse(text, Path::new("/x")).is_empty());
        assert!(parse(text, Path::new("/none")).is_empty());
    }
}
