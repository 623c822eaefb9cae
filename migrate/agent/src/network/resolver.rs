//! Names are looked up as at home: the guest's connections begin there, and so its resolver is home's, too.

use std::fs;
use std::io;
use std::path::Path;

use mosix_protocol::agent::Setup;
use nix::mount::{MsFlags, mount};

/// Lets the guest see home's versions of the files by which names are found. One that this node lacks, or has the same, is left out.
pub(crate) fn show(setup: &Setup) -> io::Result<()> {
    const NONE: Option<&str> = None;
    for (number, (path, contents)) in setup.names.iter().enumerate() {
        let own = fs::read(path);
        if own.as_ref().map_or(true, |own| own == contents) {
            continue;
        }
        // The name may go as soon as it is mounted.
        let copy = Path::new(&setup.images_dir).join(format!("names-{number}"));
        fs::write(&copy, contents)?;
        mount(Some(&copy), path.as_str(), NONE, MsFlags::MS_BIND, NONE)?;
        fs::remove_file(&copy)?;
    }
    Ok(())
}
