//! Shared libraries without which CRIU does not start.

use std::io::Read;
use std::path::Path;
use std::process::Command;

/// What the dynamic linker says of the first one that it does not find.
const LINKER: &str = "error while loading shared libraries: ";

/// The libraries that `program` lacks, given what it `said` when it was started. Empty: it failed for another reason.
pub(crate) fn missing(program: &Path, said: &str) -> Vec<String> {
    let Some(first) = said.split_once(LINKER).and_then(|(_, rest)| rest.split(':').next()) else { return Vec::new() };
    let listed = Command::new("ldd").arg(program).output().map(|output| not_found(&String::from_utf8_lossy(&output.stdout)));
    listed.ok().filter(|all| !all.is_empty()).unwrap_or_else(|| vec![first.to_owned()])
}

fn not_found(ldd: &str) -> Vec<String> {
    ldd.lines().filter_map(|line| Some(line.trim().strip_suffix("=> not found")?.trim().to_owned())).collect()
}

/// The command that installs them on this system.
pub(crate) fn install_command(libraries: &[String]) -> String {
    if Path::new("/usr/bin/dnf").exists() {
        return libraries.iter().fold("dnf install".to_owned(), |command, library| format!("{command} '{library}()(64bit)'"));
    }
    apt_command(libraries)
}

impl crate::Criu {
    /// Whether it needs no shared library, and so also runs among the files of another system.
    pub fn is_static(&self) -> bool {
        let mut head = [0; 4096];
        let is_read = std::fs::File::open(self.path()).and_then(|mut file| file.read_exact(&mut head)).is_ok();
        // The name of the dynamic linker follows the program headers.
        is_read && head.starts_with(b"\x7fELF") && !head.windows(4).any(|bytes| bytes == b"/ld-")
    }
}

/// Debian names packages after their libraries.
fn apt_command(libraries: &[String]) -> String {
    let package = |library: &String| {
        let (name, version) = library.split_once(".so.")?;
        let dash = if name.ends_with(|last: char| last.is_ascii_digit()) { "-" } else { "" };
        Some(format!(" {}{dash}{version}", name.to_lowercase().replace('_', "-")))
    };
    format!("apt install{}", libraries.iter().filter_map(package).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_libraries_and_their_packages_are_named() {
        let ldd = "\tlinux-vdso.so.1 (0x00007ffc)\n\tlibnl-3.so.200 => not found\n\tlibc.so.6 => /lib/libc.so.6 (0x0000)\n\tlibprotobuf-c.so.1 => not found\n";
        let libraries = not_found(ldd);
        assert_eq!(libraries, ["libnl-3.so.200", "libprotobuf-c.so.1"]);
        assert_eq!(apt_command(&libraries), "apt install libnl-3-200 libprotobuf-c1");
    }

    #[test]
    fn only_the_linker_tells_of_libraries() {
        let said = "criu: error while loading shared libraries: libnet.so.1: cannot open shared object file: No such file or directory";
        assert_eq!(missing(Path::new("/nonexistent/criu"), said), ["libnet.so.1"]);
        assert_eq!(missing(Path::new("/nonexistent/criu"), "Segmentation fault"), [""; 0]);
    }
}
