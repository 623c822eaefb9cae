//! The programs and libraries that the build needs.
//!
//! The check looks for files and not for packages, so that it works on any distribution.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use crate::steplog::output_of;

/// How a file is searched for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// On `PATH`.
    Program,
    /// By gcc. CRIU is linked statically.
    Library,
    /// In `/usr/include`.
    Include,
}

/// A file that the build needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tool {
    kind: Kind,
    /// Name of the file.
    pub file: &'static str,
    /// The package of Debian and Ubuntu that has it.
    pub package: &'static str,
}

/// One file of each package that `make criu` needs.
pub const TOOLS: &[Tool] = &[
    Tool { kind: Kind::Program, file: "gcc", package: "gcc" },
    Tool { kind: Kind::Library, file: "libc.a", package: "libc6-dev" },
    Tool { kind: Kind::Include, file: "sys/capability.h", package: "libcap-dev" },
    Tool { kind: Kind::Library, file: "libnet.a", package: "libnet1-dev" },
    Tool { kind: Kind::Library, file: "libnl-3.a", package: "libnl-3-dev" },
    Tool { kind: Kind::Library, file: "libprotobuf-c.a", package: "libprotobuf-c-dev" },
    Tool { kind: Kind::Include, file: "google/protobuf/descriptor.proto", package: "libprotobuf-dev" },
    Tool { kind: Kind::Program, file: "make", package: "make" },
    Tool { kind: Kind::Program, file: "patch", package: "patch" },
    Tool { kind: Kind::Program, file: "pkg-config", package: "pkgconf" },
    Tool { kind: Kind::Program, file: "protoc-gen-c", package: "protobuf-c-compiler" },
    Tool { kind: Kind::Program, file: "protoc", package: "protobuf-compiler" },
    Tool { kind: Kind::Program, file: "tar", package: "tar" },
    Tool { kind: Kind::Library, file: "libuuid.a", package: "uuid-dev" },
    Tool { kind: Kind::Program, file: "xz", package: "xz-utils" },
];

impl Tool {
    fn is_installed(&self) -> bool {
        match self.kind {
            Kind::Program => has_program(self.file),
            Kind::Library => {
                // gcc prints the bare name of a file that it does not find.
                let path = output_of(Command::new("gcc").arg(format!("-print-file-name={}", self.file)));
                path.is_ok_and(|path| path.starts_with('/'))
            }
            Kind::Include => Path::new("/usr/include").join(self.file).is_file(),
        }
    }
}

/// The packages of Debian and Ubuntu that the build needs.
pub fn packages() -> Vec<&'static str> {
    TOOLS.iter().map(|tool| tool.package).collect()
}

/// What this machine lacks. Without gcc, that includes all libraries.
pub fn missing() -> Vec<Tool> {
    TOOLS.iter().copied().filter(|tool| !tool.is_installed()).collect()
}

/// Whether a program is on `PATH`.
pub fn has_program(name: &str) -> bool {
    is_in(&std::env::var_os("PATH").unwrap_or_default(), name)
}

fn is_in(search_path: &OsStr, name: &str) -> bool {
    std::env::split_paths(search_path).any(|dir| dir.join(name).is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_found_in_any_directory_of_the_path() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("make"), "").unwrap();
        let search_path = std::env::join_paths([dir.path().join("absent"), dir.path().to_owned()]).unwrap();
        assert!(is_in(&search_path, "make"));
        assert!(!is_in(&search_path, "patch"));
    }

    #[test]
    fn an_absent_file_of_any_kind_is_missing() {
        for kind in [Kind::Program, Kind::Library, Kind::Include] {
            assert!(!Tool { kind, file: "mosix-absent", package: "none" }.is_installed(), "{kind:?}");
        }
    }
}
