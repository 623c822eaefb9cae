//! Input files for a CRIU dump without memory contents. They are written before the freeze, in a subfolder of the image folder, and are not
//! sent.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use mosix_criu::{DumpOptions, MAX_TRUSTED_RANGES, Skeleton, TrustedRange, write_trusted};
use mosix_pages::Source;
use mosix_protocol::peer::Trusted;
use mosix_protocol::shared_memory::StandIn;
use mosix_sys::procfs::MapEntry;

use super::Precopy;
use crate::far::Far;

/// Subfolder of the image folder, of which only the plain files are sent.
const FOLDER: &str = "aside";

/// CRIU does not dump protection keys, so the restored program could no longer change the protection of its memory.
const PROTECTED: &str =
    "the process has memory with protection keys (pkey_mprotect), which CRIU cannot carry: it can move when it has freed them";

/// CRIU dumps neither the pages that a userfaultfd has not supplied yet nor the registration, so the restored program would read zeros.
const SUPPLIED: &str = "the process has memory whose pages another process supplies (userfaultfd), which cannot be carried: it can move when it has unmapped that";

/// The input files.
pub(super) struct DumpInputs {
    trust: PathBuf,
    smaps: PathBuf,
    kerndat: PathBuf,
}

impl DumpInputs {
    /// Prepares the image folder `dir`.
    pub(super) fn make(dir: &Path, precopy: &Precopy) -> Result<Self> {
        // Parents are not created: if the process has exited, `dir` has been removed, and nothing would remove it again.
        let make = |path: PathBuf| match fs::create_dir(&path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error).context(format!("cannot create {}", path.display())),
            _ => Ok(path),
        };
        make(dir.join(FOLDER))?;
        let smaps = make(dir.join(FOLDER).join("smaps"))?;
        Ok(Self { trust: dir.join(FOLDER).join("trust"), smaps, kerndat: precopy.kerndat.clone() })
    }

    /// Adds the options that leave memory contents out of the images.
    pub(super) fn options<'a>(&'a self, common: DumpOptions<'a>) -> DumpOptions<'a> {
        DumpOptions {
            skeleton: Some(Skeleton::Private),
            trust: Some(&self.trust),
            smaps: Some(&self.smaps),
            kerndat: Some(&self.kerndat),
            no_breakpoints: true,
            ..common
        }
    }

    /// Writes what is known before the freeze. To be called when CRIU has been started and has not touched the process, right after a page
    /// round. Returns the private memory that CRIU will not scan.
    ///
    /// # Errors
    /// A file cannot be written, or a process has mappings that CRIU cannot carry.
    pub(super) fn complete(&self, source: &Source, far: &Far) -> Result<Vec<Trusted>> {
        let trusted = trusted(source);
        let private = trusted.iter().map(|&Trusted { pid, start, end }| TrustedRange { pid, start, end });
        let ranges: Vec<TrustedRange> = source.segments().map(TrustedRange::shared).chain(private).collect();
        write_trusted(&self.trust, &ranges).context("cannot write the list of pre-copied memory ranges for CRIU")?;
        for (pid, own_pid) in source.members() {
            let text = mappings(pid);
            check_mappings(&text, far.has(pid))?;
            fs::write(self.smaps.join(own_pid.to_string()), ranges_and_flags(&text)).context("cannot copy its mappings")?;
        }
        Ok(trusted)
    }
}

/// A process that has just exited has no mappings.
fn mappings(pid: i32) -> Vec<u8> {
    fs::read(format!("/proc/{pid}/smaps")).unwrap_or_default()
}

/// Fails if a process has mappings that CRIU would dump without complaint and restore wrongly.
pub(super) fn check_mappings_of(pid: i32, far: &Far) -> Result<()> {
    check_mappings(&mappings(pid), far.has(pid))
}

/// `is_exported`: our own pager supplies its missing pages, and gives them to the dump.
fn check_mappings(smaps: &[u8], is_exported: bool) -> Result<()> {
    ensure!(!has_protection_keys(smaps), PROTECTED);
    ensure!(is_exported || !has_supplied_pages(smaps), SUPPLIED);
    Ok(())
}

/// Whether a mapping is registered with a userfaultfd for missing pages (`um`) or minor faults (`ui`). Write protection (`uw`) supplies no
/// contents, and is how changes are tracked. A stand-in for a semaphore has none.
fn has_supplied_pages(smaps: &[u8]) -> bool {
    let mut is_stand_in = false;
    smaps.split(|byte| *byte == b'\n').any(|line| {
        if begins_mapping(line) {
            is_stand_in = std::str::from_utf8(line).ok().and_then(MapEntry::parse).is_some_and(|entry| StandIn::at(entry.name).is_some());
        }
        let flags = line.strip_prefix(b"VmFlags:").filter(|_| !is_stand_in).unwrap_or_default();
        flags.split(|byte| *byte == b' ').any(|flag| matches!(flag, b"um" | b"ui"))
    })
}

/// Whether the program has assigned a protection key (pkeys(7)) to a mapping. The kernel's own key for execute-only memory does not count.
fn has_protection_keys(smaps: &[u8]) -> bool {
    let mut is_the_kernels = false;
    smaps.split(|byte| *byte == b'\n').any(|line| {
        if begins_mapping(line) {
            is_the_kernels = line.split(|byte| *byte == b' ').nth(1).is_some_and(|access| access.starts_with(b"--x"));
        }
        !is_the_kernels && line.strip_prefix(b"ProtectionKey:").is_some_and(|key| key.trim_ascii() != b"0")
    })
}

fn begins_mapping(line: &[u8]) -> bool {
    line.first().is_some_and(|first| first.is_ascii_digit() || first.is_ascii_lowercase())
}

/// Reduces smaps to the two lines per mapping that CRIU compares during the blackout, dropping about twenty. File names may contain any byte.
fn ranges_and_flags(smaps: &[u8]) -> Vec<u8> {
    let lines = smaps.split_inclusive(|byte| *byte == b'\n');
    lines.filter(|line| begins_mapping(line) || line.starts_with(b"VmFlags:")).collect::<Vec<_>>().concat()
}

/// The largest ranges, as many as CRIU accepts. CRIU scans the others itself.
fn trusted(source: &Source) -> Vec<Trusted> {
    let of = |(pid, own_pid): (i32, i32)| {
        let ranges = source.claims(pid).into_iter();
        ranges.map(move |range| Trusted { pid: own_pid, start: range.start, end: range.end })
    };
    let mut all: Vec<Trusted> = source.members().flat_map(of).collect();
    all.sort_by_key(|range| std::cmp::Reverse(range.end - range.start));
    all.truncate(MAX_TRUSTED_RANGES.saturating_sub(source.segments().count()));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_image_directory_is_not_created_again() {
        let parent = tempfile::tempdir().unwrap();
        let (dir, precopy) = (parent.path().join("hop"), Precopy { kerndat: PathBuf::new() });
        assert!(DumpInputs::make(&dir, &precopy).is_err() && !dir.exists());
        fs::create_dir(&dir).unwrap();
        assert!(DumpInputs::make(&dir, &precopy).is_ok());
    }

    #[test]
    fn only_keys_of_the_program_count() {
        let smaps = |access: &str, key: u32| {
            format!("7f00-7f10 r--p 0 00:00 0 \nProtectionKey:  0\n7f10-7f20 {access} 0 00:00 0 \nProtectionKey:  {key}\n")
        };
        let has = |access, key| has_protection_keys(smaps(access, key).as_bytes());
        assert_eq!((has("rw-p", 0), has("rw-p", 1), has("--xp", 1), has_protection_keys(b"")), (false, true, false, false));
    }

    #[test]
    fn only_a_userfaultfd_that_supplies_pages_counts() {
        let has = |flag: &str| has_supplied_pages(format!("7f00-7f10 rw-p 0 08:01 7 /a um b\nVmFlags: rd wr {flag} \n").as_bytes());
        assert_eq!(["um", "ui", "uw", "sd"].map(has), [true, true, false, false]);
    }

    #[test]
    fn smaps_is_reduced_to_ranges_and_flags() {
        let text =
            b"7f00-7f10 rw-p 0 00:00 0 \nSize: 4 kB\nAnonymous: 4 kB\nVmFlags: rd wr\na000-b000 r--p 0 08:01 7 /a \xff\nVmFlags: rd\n";
        assert_eq!(ranges_and_flags(text), b"7f00-7f10 rw-p 0 00:00 0 \nVmFlags: rd wr\na000-b000 r--p 0 08:01 7 /a \xff\nVmFlags: rd\n");
    }
}
