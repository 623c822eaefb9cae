//! The guest's semaphores, shared values and arrays that stay at home ([`mosix_shm`]).
//!
//! [`HomeMemory`] is init's part: it gives the restored processes stand-ins, or at home the originals. The supervisor emulates the accesses
//! ([`server`]), keeps threads waiting on semaphores ([`waits`]), maps further [`arrays`], and recalls system calls on shared data ([`buffers`]).
//! A post follows the guest's earlier output ([`outbound`]).

mod arrays;
pub(crate) mod buffers;
mod layout;
pub(crate) mod server;
mod waits;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mosix_criu::freezer::{Freezer, WAITING_ROOM};
use mosix_criu::images::renamed;
use mosix_criu::images::shared::{Redirected, redirect};
use mosix_protocol::local::MoveError;
use mosix_protocol::shared_memory::{Kind, STAND_INS, StandIn};
use mosix_shm::departure::{self, Object};
use mosix_sys::{Threads, visit};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use self::layout::Layout;
use crate::files::Files;
use crate::order::outbound;

/// Time limit for making one restored process create a userfaultfd.
const VISIT_LIMIT: Duration = Duration::from_secs(30);

/// Init's part.
#[derive(Default)]
pub(crate) struct HomeMemory {
    /// Takes userfaultfds to the supervisor. `None`: the guest is at home, or cannot be recalled.
    to_server: Option<OwnedFd>,
    fence: Option<outbound::Requests>,
    /// The mappings of stand-ins in the images.
    mappings: Vec<Redirected>,
    /// The originals until CRIU has mapped them; away, the userfaultfds. If the last descriptor of one is closed, the stand-ins become plain memory.
    kept: Vec<OwnedFd>,
}

impl HomeMemory {
    /// For a guest that is away. `link` leads to the file server.
    pub(crate) fn with_server(link: UnixStream) -> Result<(Self, server::Ends)> {
        let (to_server, from_init) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let (requests, fence) = outbound::pair()?;
        Ok((Self { to_server: Some(to_server), fence: Some(requests), ..Self::default() }, server::Ends::new(from_init, link, fence)?))
    }

    /// The images are complete: gives their mappings of home's objects a file on this node.
    pub(crate) fn provide(&mut self, images_dir: &Path, files: &mut Files, is_home: bool, has_network: bool) -> Result<()> {
        let objects = departure::listed(images_dir).context("cannot read the list of semaphores")?;
        if objects.is_empty() {
            return Ok(());
        }
        if is_home {
            let paths = objects.iter().map(|object| Ok((object.key.clone(), self.open_original(object)?))).collect::<Result<_>>()?;
            redirect(images_dir, &paths)?;
            return name_descriptors(images_dir, &objects, files);
        }
        ensure!(
            self.to_server.is_some(),
            "the process shares semaphores with its home, which this node can serve only together with home's files"
        );
        if objects.iter().any(|object| object.kind() == Some(Kind::Array)) {
            // The copy of an array expires with each refresh of cached files, and packets bypass that.
            ensure!(
                files.are_cached(),
                "the process shares an array with its home, which this node can serve only together with home's files"
            );
            // Home does not offer such a process to an environment, unless it has mapped the array since.
            ensure!(!files.is_in_environment(), MoveError::transient("the process has just mapped a shared array; try again"));
            ensure!(!has_network, "the process shares an array with other processes, and has home's network: they move only together");
        }
        files.attach(objects.iter().map(|object| object.original.clone()).collect()).context("its home cannot serve its semaphores")?;
        crate::workshop::create(Path::new(STAND_INS))?;
        let mut paths = BTreeMap::new();
        for (number, object) in (0..).zip(&objects) {
            let path = PathBuf::from(object.stand_in(number));
            object.create_stand_in(&path).with_context(|| format!("cannot create {}", path.display()))?;
            paths.insert(object.key.clone(), path);
        }
        self.mappings = redirect(images_dir, &paths)?;
        name_descriptors(images_dir, &objects, files)?;
        let layout = Layout { objects, data: self.data_addresses(), arrays: self.array_addresses() };
        layout.publish().context("cannot record the addresses of its shared values")
    }

    /// The addresses at which the guest has arrays, or can get them later.
    fn array_addresses(&self) -> Vec<Range<u64>> {
        let mut all = self.addresses(Kind::Array);
        all.extend((!all.is_empty()).then_some(arrays::WINDOW));
        all
    }

    /// The addresses of shared data, which the kernel of this node must not access.
    pub(crate) fn data_addresses(&self) -> Vec<Range<u64>> {
        [self.addresses(Kind::Values), self.array_addresses()].concat()
    }

    fn open_original(&mut self, object: &Object) -> Result<PathBuf> {
        let name = || format!("cannot open {}", String::from_utf8_lossy(&object.original.path));
        let file: File = object.original.open(None).with_context(name)?;
        let path = format!("/proc/1/fd/{}", file.as_raw_fd()).into();
        self.kept.push(file.into());
        Ok(path)
    }

    /// The addresses at which any process has stand-ins of this kind, with neighbours joined.
    pub(crate) fn addresses(&self, kind: Kind) -> Vec<Range<u64>> {
        let mut all = addresses_of(&self.mappings, &[kind]);
        all.sort_by_key(|range| range.start);
        all.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            if touches {
                last.end = last.end.max(next.end);
            }
            touches
        });
        all
    }

    pub(crate) fn has_arrays(&self) -> bool {
        !self.addresses(Kind::Array).is_empty()
    }

    pub(crate) fn has_stand_ins(&self) -> bool {
        !self.mappings.is_empty()
    }

    /// The supervisor's requests, if it can have any.
    pub(crate) fn fence(&mut self) -> Option<&mut outbound::Requests> {
        self.fence.as_mut()
    }

    /// Readable when the supervisor has a request, or has ended.
    pub(crate) fn interest(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
        self.fence.as_ref().filter(|_| self.has_stand_ins()).map(AsFd::as_fd)
    }

    /// The supervisor has ended, with the userfaultfds of the guest's forked processes. If any process is left, it must not run on.
    pub(crate) fn server_has_ended(&mut self, guest: &Freezer) -> Result<()> {
        self.fence = None;
        guest.kill().context("cannot kill a guest whose semaphores are not served")
    }

    /// CRIU has detached: makes the stand-ins fault. After an error none of it has run, and it stays frozen.
    pub(crate) fn arm(&mut self, guest: &Freezer) -> Result<()> {
        let Some(to_server) = self.to_server.as_ref().filter(|_| self.has_stand_ins()) else {
            self.kept.clear();
            return Ok(());
        };
        let room = Freezer::known(guest.dir().join(WAITING_ROOM));
        for mappings in self.mappings.chunk_by(|one, next| one.pid == next.pid) {
            let (pid, addresses) = (mappings[0].pid, addresses_of(mappings, &[Kind::Semaphore, Kind::Values]));
            let armed = visit(pid, Threads::All, VISIT_LIMIT, |stopped| {
                // A frozen process runs no injected call.
                let armed = match guest.enter(pid) {
                    Ok(()) => mosix_shm::guest::arm(stopped, pid, &addresses),
                    Err(error) => Ok(Err(error)),
                };
                if room.enter(pid).is_err() {
                    let _ = mosix_sys::sys::kill(pid, libc::SIGKILL);
                }
                armed
            });
            let uffd = armed?.context("cannot register its semaphores with a userfaultfd")?;
            for array in addresses_of(mappings, &[Kind::Array]) {
                mosix_shm::guest::trap_array(uffd.as_fd(), &array).context("cannot write-protect its shared arrays")?;
            }
            mosix_sys::descriptors::send(to_server.as_fd(), uffd.as_fd()).context("the supervisor of system calls has ended")?;
            self.kept.push(uffd);
        }
        Ok(())
    }
}

fn addresses_of(mappings: &[Redirected], kinds: &[Kind]) -> Vec<Range<u64>> {
    let is_wanted = |mapping: &&Redirected| mapping.path.to_str().and_then(StandIn::at).is_some_and(|found| kinds.contains(&found.kind));
    mappings.iter().filter(is_wanted).map(|mapping| mapping.addresses.clone()).collect()
}

/// An array is external to the images, and so are its descriptors. Makes CRIU open those that are not served by their path.
fn name_descriptors(images_dir: &Path, objects: &[Object], files: &Files) -> Result<()> {
    let arrays = objects.iter().filter(|object| object.kind() == Some(Kind::Array) && !files.serves(&object.key));
    let paths = arrays.map(|array| (array.key.clone(), OsStr::from_bytes(&array.original.path).into())).collect();
    Ok(renamed::give_names(images_dir, &paths)?)
}
