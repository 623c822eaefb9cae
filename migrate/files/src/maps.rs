//! Which of the guest's processes have a served file in their memory.

use crate::handles::{name_of, numbers};

/// Whether a process has mapped the file so that what it writes there goes to the file.
pub(crate) fn writes_to(pid: i32, node: u16) -> bool {
    maps(pid).lines().any(|line| leads_to(line, node) && permissions(line).is_some_and(|has| has.contains('w') && has.ends_with('s')))
}

/// Whether a process has mapped the file at all.
pub(crate) fn has_mapped(pid: i32, node: u16) -> bool {
    maps(pid).lines().any(|line| leads_to(line, node))
}

/// Whether a process has mapped the file with this inode number so that what it writes there goes to the file. One of another file system costs time only.
pub(crate) fn shares(pid: i32, inode: u64) -> bool {
    let is_it = |line: &str| line.split_ascii_whitespace().nth(4).and_then(|found| found.parse().ok()) == Some(inode);
    maps(pid).lines().any(|line| permissions(line).is_some_and(|has| has.contains('w') && has.ends_with('s')) && is_it(line))
}

/// Whether this is so for any process.
pub(crate) fn anybody(is_so: impl Fn(i32) -> bool) -> bool {
    numbers("/proc").into_iter().any(is_so)
}

fn maps(pid: i32) -> String {
    mosix_sys::procfs::text(pid.cast_unsigned(), "maps").unwrap_or_default()
}

/// The file system is in no folder, so its files are right below the root. A file of that name elsewhere costs time only.
fn leads_to(line: &str, node: u16) -> bool {
    line.split('/').next_back() == Some(&name_of(node))
}

fn permissions(line: &str) -> Option<&str> {
    line.split(' ').nth(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_tell_the_file_and_whether_it_is_written() {
        let line = "7f1c-7f1d rw-s 00000000 00:2f 5    /mosix-home-file-3";
        assert!(leads_to(line, 3) && !leads_to(line, 33) && !leads_to(line, 1));
        assert_eq!(permissions(line), Some("rw-s"));
        assert!(!leads_to("7f1c-7f1d rw-p 00000000 00:00 0 ", 3));
    }
}
