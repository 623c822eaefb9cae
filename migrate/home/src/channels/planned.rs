//! Checks that a descriptor still refers to the object that the plan names.
//!
//! The process runs while home opens its descriptors. A shell may redirect one for a single command and restore it before the plan is checked
//! again. Home would then connect the guest to the wrong file.

use std::os::fd::AsFd;

use anyhow::{Context, Result, ensure};
use mosix_eligibility::eligible::Channel;
use mosix_protocol::local::MoveError;
use rustix::fs::{AtFlags, StatxFlags, statx};

/// The error for a plan whose descriptors have changed since it was made.
pub(crate) fn changed() -> MoveError {
    MoveError::transient("the process's open files changed meanwhile; try again")
}

/// Returns `opened` if it is the pipe, socket or file of `channel`.
pub(crate) fn checked<T: AsFd>(channel: &Channel, opened: T) -> Result<T> {
    // The cached attributes suffice, and a file server may hang.
    let found = statx(&opened, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
    let inode = found.with_context(|| format!("cannot identify {}", channel.key))?.stx_ino;
    ensure!(inode_of(&channel.key).is_none_or(|planned| planned == inode), changed());
    Ok(opened)
}

/// The inode in a key of CRIU: `file[MOUNT:INODE]` in hexadecimal, or `pipe:[INODE]` and `socket:[INODE]` in decimal.
fn inode_of(key: &str) -> Option<u64> {
    let (_, numbers) = key.strip_suffix(']')?.split_once('[')?;
    match numbers.split_once(':') {
        Some((_, inode)) => u64::from_str_radix(inode, 16).ok(),
        None => numbers.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::{AsRawFd, OwnedFd};
    use std::os::unix::fs::MetadataExt;

    use mosix_eligibility::eligible::ChannelKind;
    use mosix_runtime::shortcut::Shortcut;
    use mosix_transfer::failure::classify;

    use super::*;
    use crate::channels::split_channels::own;
    use crate::channels::stdio::Stdio;

    fn channel(key: String, files: &[&File]) -> Channel {
        let fds = files.iter().map(|file| own(file.as_raw_fd())).collect();
        Channel { id: 1, kind: ChannelKind::PipeIn, key, external: None, fds }
    }

    #[tokio::test]
    async fn a_redirected_descriptor_is_not_taken_for_the_pipe() {
        let [pipe, other] = [(); 2].map(|()| File::from(OwnedFd::from(std::io::pipe().unwrap().0)));
        let (null, key) = (File::open("/dev/null").unwrap(), format!("pipe:[{}]", pipe.metadata().unwrap().ino()));
        let connect = |files: &[&File]| {
            let events = tokio::sync::mpsc::channel(1).0;
            let mut stdio = Stdio::new(events.clone(), Shortcut::new(events));
            stdio
                .connect(&channel(key.clone(), files), (1, 0, 0))
                .map_err(|error| classify(&error))
                .map_err(|error| (error.why, error.is_transient))
        };
        assert_eq!([connect(&[&null]), connect(&[&other])], [Err((changed().why, true)), Err((changed().why, true))]);
        assert_eq!(connect(&[&null, &pipe]), Ok(()));
    }

    #[test]
    fn a_served_file_is_identified_by_its_inode() {
        let [file, other] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        let channel = channel(format!("file[1c:{:x}]", file.metadata().unwrap().ino()), &[]);
        assert!(checked(&channel, &file).is_ok() && checked(&channel, &other).is_err());
    }
}
