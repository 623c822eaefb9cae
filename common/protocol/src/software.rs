//! Identifies the software in a node's `/usr`. A guest gets home's `/usr` where the holder's digest differs.

pub mod names;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use sha2::{Digest, Sha256};

const DPKG: &str = "/var/lib/dpkg/status";
const RPM: [&str; 2] = ["/var/lib/rpm/rpmdb.sqlite", "/var/lib/rpm/rpmdb.sqlite-wal"];
/// Administrators also put programs there that belong to no package.
const PROGRAMS: &str = "/usr/bin";
/// Generated on each machine.
const LOCALES: &str = "/usr/lib/locale/locale-archive";
/// Starts of the names of packages that belong to the machine, and that no job uses.
const OF_MACHINE: [&str; 8] =
    ["linux-image", "linux-modules", "linux-firmware", "kernel-core", "kernel-modules", "firmware-", "grub", "mosix"];

/// A digest of the installed packages, the programs' names and sizes, and the locales; cached in `state_dir` until one of them changes.
/// Without dpkg and rpm it equals that of no other node. Blocks.
pub fn digest(state_dir: &Path) -> String {
    let version = |path: &&str| fs::metadata(path).ok().map(|found| (found.dev(), found.ino(), found.ctime(), found.ctime_nsec()));
    let versions = format!("{:?}\n", [DPKG, PROGRAMS, LOCALES].iter().chain(&RPM).map(version).collect::<Vec<_>>());
    let cache = state_dir.join("software");
    if let Some(known) = fs::read_to_string(&cache).unwrap_or_default().strip_prefix(&versions).and_then(|rest| rest.strip_suffix('\n')) {
        return known.to_owned();
    }
    let digest = short_hex(&Sha256::digest(format!("{:?}", inventory())));
    // Without the cache it is computed again.
    let _ = fs::write(cache, format!("{versions}{digest}\n"));
    digest
}

fn short_hex(hash: &[u8]) -> String {
    format!("{:032x}", hash.iter().take(16).fold(0_u128, |all, byte| all << 8 | u128::from(*byte)))
}

fn inventory() -> BTreeSet<String> {
    let mut all = of_dpkg(&String::from_utf8_lossy(&fs::read(DPKG).unwrap_or_default()));
    if all.is_empty()
        && let Ok(listed) = Command::new("rpm").arg("-qa").output()
    {
        all.extend(String::from_utf8_lossy(&listed.stdout).lines().map(str::to_owned));
    }
    if all.is_empty() {
        all.extend(fs::read_to_string("/proc/sys/kernel/random/uuid"));
    }
    let programs = fs::read_dir(PROGRAMS).into_iter().flatten().flatten().map(|entry| entry.path());
    let describe = |path: std::path::PathBuf| Some(format!("{} {}", path.file_name()?.display(), path.symlink_metadata().ok()?.len()));
    all.extend(programs.chain([LOCALES.into()]).filter_map(describe));
    all.retain(|line| !OF_MACHINE.iter().any(|start| line.starts_with(start)));
    all
}

fn of_dpkg(status: &str) -> BTreeSet<String> {
    let describe = |package: &str| {
        let field = |name: &str| package.lines().find_map(|line| line.strip_prefix(name));
        let state = field("Status: ")?.rsplit(' ').next().filter(|state| !["config-files", "not-installed"].contains(state))?;
        Some([field("Package: ")?, field("Architecture: ")?, field("Version: ")?, state].join(" "))
    };
    status.split("\n\n").filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_packages_and_holds_make_no_difference() {
        let package = |name, status| format!("Package: {name}\nStatus: {status}\nArchitecture: all\nVersion: 1\n\n");
        let status = package("a", "hold ok installed") + &package("b", "deinstall ok config-files") + &package("c", "install ok unpacked");
        assert_eq!(Vec::from_iter(of_dpkg(&status)), ["a all 1 installed", "c all 1 unpacked"]);
    }
}
