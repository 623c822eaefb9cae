//! A TAP device: an Ethernet interface whose cable is a file.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IoSlice, Read as _, Write as _};
use std::os::fd::OwnedFd;

use antidote::{Mutex, MutexGuard};

use crate::{NetworkError, lane::Lanes, link::Links, sys};

/// Largest frame: a packet of 64 KiB, its Ethernet header and what the kernel says of it (`virtio_net_hdr`).
pub(crate) const MAX_FRAME_BYTES: usize = (64 << 10) + 14 + 10;
/// Largest MTU that the kernel allows for a TAP device. Packets of loopback are 15 bytes longer at most, and pass.
const MTU_BYTES: u32 = 65_521;
/// So many frames wait when nobody reads. They are TCP's windows and datagrams.
pub(crate) const QUEUE_FRAMES: u32 = 4096;

/// A TAP device. It ends with this.
pub(crate) struct Tap {
    file: File,
    name: String,
    index: u32,
    /// Frames that a relay kept back. They are the device's, since the next relay may be another one.
    kept: Mutex<VecDeque<Vec<u8>>>,
    lanes: Lanes,
}

impl Tap {
    /// Makes one in the thread's network namespace; it is up, has no address, and looks for no neighbours. `%d` in `name` becomes a number.
    pub(crate) fn make(name: &str, index: Option<u32>) -> Result<Self, NetworkError> {
        let (file, name) =
            sys::make_device(libc::IFF_TAP, name, index).map_err(NetworkError::os("creating a TAP device (/dev/net/tun)"))?;
        let index = nix::net::if_::if_nametoindex(name.as_str()).map_err(NetworkError::os("finding the TAP device"))?;
        // Else the kernel gives it an address of its own, and asks for routers.
        set(&format!("ipv6/conf/{name}/addr_gen_mode"), "1")?;
        Links::open()?.bring_up(index, MTU_BYTES, QUEUE_FRAMES).map_err(NetworkError::os("bringing up the TAP device"))?;
        Ok(Self { file, name, index, kept: Mutex::default(), lanes: Lanes::default() })
    }

    /// Its interface name.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Its interface number.
    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    /// Another descriptor of it, to wait for frames.
    pub(crate) fn descriptor(&self) -> io::Result<OwnedFd> {
        self.file.try_clone().map(OwnedFd::from)
    }

    /// Ways past the one who reads it.
    pub(crate) fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    /// Takes the next frame. `WouldBlock`: there is none.
    pub(crate) fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        (&self.file).read(buffer)
    }

    /// What was kept back.
    pub(crate) fn kept(&self) -> MutexGuard<'_, VecDeque<Vec<u8>>> {
        self.kept.lock()
    }

    /// Gives a frame to the kernel, as if it had come in there.
    pub(crate) fn write(&self, frame: &[u8]) -> io::Result<()> {
        (&self.file).write(frame).map(drop)
    }

    /// The same for one that lies in parts.
    pub(crate) fn write_parts(&self, parts: &[&[u8]; 3]) -> io::Result<()> {
        (&self.file).write_vectored(&parts.map(IoSlice::new)).map(drop)
    }
}

/// Writes a setting below `/proc/sys/net` of the thread's network namespace. One that this kernel does not have is not missed (IPv6 may be switched off).
pub(crate) fn set(name: &str, value: &str) -> Result<(), NetworkError> {
    match std::fs::write(format!("/proc/sys/net/{name}"), value) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(NetworkError::Setting { name: name.to_owned(), value: value.to_owned(), source: error })
        }
        _ => Ok(()),
    }
}
