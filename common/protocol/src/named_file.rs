//! A file that a process must find under the same name on every node.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use mosix_sys::path_text::path_of;
use nix::errno::Errno;
use serde::{Deserialize, Serialize};

/// A file or folder of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedFile {
    /// Its absolute path.
    pub path: String,
    /// It is a folder.
    pub is_dir: bool,
    /// Its length in bytes, if it is a program or library: those must be the same. What is written to differs from node to node for a moment.
    pub bytes: Option<u64>,
}

impl NamedFile {
    /// Why this machine's file of that name will not do, in words; `None` if it will.
    #[must_use]
    pub fn objection(&self) -> Option<String> {
        self.objection_below("")
    }

    /// The same as seen by a process with this root folder (`/proc/PID/root`).
    #[must_use]
    pub fn objection_below(&self, root: &str) -> Option<String> {
        self.differs(
            std::fs::metadata(self.path_below(root))
                .map(|found| (found.is_dir(), found.len()))
                .map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(0)).desc()),
        )
    }

    /// Its path below this root folder.
    #[must_use]
    pub fn path_below(&self, root: &str) -> PathBuf {
        let mut path = OsString::from(root);
        path.push(path_of(&self.path));
        path.into()
    }

    /// Whether the file that has this name now was made after that time. False if its file system does not tell.
    #[must_use]
    pub fn is_born_after(&self, time: SystemTime) -> bool {
        std::fs::metadata(path_of(&self.path)).and_then(|found| found.created()).is_ok_and(|born| born > time)
    }

    fn differs(&self, found: Result<(bool, u64), &str>) -> Option<String> {
        let path = &self.path;
        match (found, self.bytes) {
            (Err(why), _) => Some(format!("{path}: {why}")),
            (Ok((is_dir, _)), _) if is_dir != self.is_dir => {
                Some(format!("{path} is {} a directory there", if is_dir { "only" } else { "not" }))
            }
            (Ok((_, found)), Some(bytes)) if found != bytes => {
                Some(format!("{path} is a different version: it has {found} bytes there and {bytes} here"))
            }
            _ => None,
        }
    }

    /// Where others are missing, too, if this one is: all that is in its folder. Programs, libraries and folders stand for themselves.
    #[must_use]
    pub fn place(&self) -> &str {
        let folder = Path::new(&self.path).parent().and_then(Path::to_str).filter(|folder| *folder != "/");
        folder.filter(|_| !self.is_dir && self.bytes.is_none()).unwrap_or(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, bytes: Option<u64>) -> NamedFile {
        NamedFile { path: path.into(), is_dir: false, bytes }
    }

    #[test]
    fn only_what_would_be_another_file_is_objected_to() {
        assert_eq!(file("/tmp/a", None).differs(Ok((false, 5))), None);
        assert_eq!(file("/bin/a", Some(5)).differs(Ok((false, 5))), None);
        assert!(file("/bin/a", Some(5)).differs(Ok((false, 6))).unwrap().contains("a different version"));
        assert!(file("/tmp/a", None).differs(Ok((true, 0))).unwrap().contains("only a directory"));
        assert_eq!(file("/nowhere/a", None).objection().unwrap(), "/nowhere/a: No such file or directory");
    }

    #[test]
    fn temporary_files_are_missed_by_folder_and_programs_by_name() {
        let folder = NamedFile { is_dir: true, ..file("/home/jobs", None) };
        assert_eq!(
            [file("/tmp/a", None).place(), file("/usr/bin/a", Some(1)).place(), folder.place()],
            ["/tmp", "/usr/bin/a", "/home/jobs"]
        );
        assert_eq!(file("/core", None).place(), "/core");
    }
}
