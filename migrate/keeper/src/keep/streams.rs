//! The keeper's pseudo-terminal and pipes, which replace those of the job's old parent.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use anyhow::Result;
use mosix_api::jobs::Stream;
use mosix_api::stored::layout::Layout;
use mosix_criu::images::sockets::inherit_key;
use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio};

use crate::store::Folder;

pub(super) struct Streams {
    /// The keeper's ends, which never block.
    pub(super) own: BTreeMap<Stream, File>,
    /// The job's ends. That of the terminal stays open here, since the job may close and reopen it.
    theirs: BTreeMap<Stream, OwnedFd>,
    /// The job's Unix connections to other jobs.
    sockets: Vec<OwnedFd>,
}

impl Streams {
    pub(super) fn create(folder: &Folder, layout: &Layout, sockets: Vec<OwnedFd>) -> Result<Self> {
        let mut streams = Self { own: BTreeMap::new(), theirs: BTreeMap::new(), sockets };
        for stream in layout.ends.iter().map(|end| end.stream) {
            let (own, theirs): (OwnedFd, OwnedFd) = match stream {
                Stream::Terminal => nix::pty::openpty(None, None).map(|pty| (pty.master, pty.slave))?,
                Stream::Stdin => std::io::pipe().map(|(reader, writer)| (writer.into(), reader.into()))?,
                Stream::Stdout | Stream::Stderr => std::io::pipe().map(|(reader, writer)| (reader.into(), writer.into()))?,
            };
            [&own, &theirs].into_iter().try_for_each(|end| fcntl_setfd(end, FdFlags::CLOEXEC))?;
            ioctl_fionbio(&own, true)?;
            std::os::unix::fs::fchown(&theirs, Some(layout.uid), None)?;
            if stream == Stream::Terminal {
                rustix::process::ioctl_tiocsctty(&theirs)?;
            }
            streams.own.insert(stream, own.into());
            streams.theirs.insert(stream, theirs);
        }
        if let Some((mut pipe, unread)) = streams.own.get(&Stream::Stdin).zip(std::fs::read(folder.images().join(crate::save::INPUT)).ok())
        {
            rustix::pipe::fcntl_setpipe_size(pipe, unread.len().max(rustix::pipe::fcntl_getpipe_size(pipe)?))?;
            pipe.write_all(&unread)?;
        }
        Ok(streams)
    }

    /// Of a job that has only a standard output and a standard error.
    pub(super) fn of_outputs(pipes: [File; 2]) -> Result<Self> {
        pipes.iter().try_for_each(|pipe| ioctl_fionbio(pipe, true))?;
        Ok(Self { own: [Stream::Stdout, Stream::Stderr].into_iter().zip(pipes).collect(), theirs: BTreeMap::new(), sockets: Vec::new() })
    }

    /// The job's ends, by CRIU's names. The terminal may have two names, and CRIU closes the descriptor of each.
    pub(super) fn for_criu(&self, layout: &Layout) -> Result<Vec<(String, OwnedFd)>> {
        let ends = layout.ends.iter().flat_map(|end| end.keys.iter().filter_map(|key| Some((key.clone(), self.theirs.get(&end.stream)?))));
        let sockets = (0..=u16::MAX).map(inherit_key).zip(&self.sockets);
        ends.chain(sockets).map(|(key, fd)| Ok((key, fd.try_clone()?))).collect()
    }

    pub(super) fn terminal(&self) -> Option<BorrowedFd<'_>> {
        self.theirs.get(&Stream::Terminal).map(AsFd::as_fd)
    }

    pub(super) fn type_keys(&self, keys: &[u8]) -> std::io::Result<()> {
        self.own.get(&Stream::Terminal).map_or(Ok(()), |mut terminal| terminal.write_all(keys))
    }

    /// The job has its ends.
    pub(super) fn hand_over(&mut self) {
        self.sockets.clear();
        self.theirs.retain(|stream, _| *stream == Stream::Terminal);
    }
}
