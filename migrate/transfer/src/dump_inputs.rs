//! Input files for a CRIU dump without memory contents. They are written before the freeze, in a subfolder of the image folder, and are not
//! sent.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_criu::{DumpOptions, MAX_TRUSTED_RANGES, Skeleton, TrustedRange, write_trusted};
use mosix_pages::Source;
use mosix_protocol::peer::Trusted;

use super::Precopy;
use crate::mappings::EarlierFlags;

/// Subfolder of the image folder, of which only the plain files are sent.
const FOLDER: &str = "aside";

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
    /// round. Returns the private memory that CRIU will not scan, and the flags that it will not read.
    ///
    /// # Errors
    /// A file cannot be written.
    pub(super) fn complete(&self, source: &Source) -> Result<(Vec<Trusted>, BTreeMap<i32, EarlierFlags>)> {
        let trusted = trusted(source);
        let private = trusted.iter().map(|&Trusted { pid, start, end }| TrustedRange { pid, start, end });
        let ranges: Vec<TrustedRange> = source.segments().map(TrustedRange::shared).chain(private).collect();
        write_trusted(&self.trust, &ranges).context("cannot write the list of pre-copied memory ranges for CRIU")?;
        let mut flags = BTreeMap::new();
        for (pid, own_pid) in source.members() {
            let Some(earlier) = EarlierFlags::read(pid) else { continue };
            fs::write(self.smaps.join(own_pid.to_string()), &earlier.text).context("cannot copy its mappings")?;
            flags.insert(pid, earlier);
        }
        Ok((trusted, flags))
    }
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
}
