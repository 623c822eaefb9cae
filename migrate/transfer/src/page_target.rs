//! Destination of the pages at the target node: the memory of the waiting CRIU, or files in the image folder.
//!
//! These files are *parent images* (`mosix_criu::images::parent`), to which CRIU's own images refer for pages that they do not contain: one
//! store for each process, and one for each shared memory segment if the processes are rebuilt in their stubs. Requests to the waiting CRIU go
//! through the guest's task.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use antidote::{Mutex, MutexGuard};
use anyhow::{Context, Result};
use mosix_criu::images::parent::{self, Owner};
use mosix_criu::{Region, shared_id};
use mosix_pages::range::Range;
use mosix_pages::window::Window;
use mosix_pages::wire::Segment;
use mosix_pages::{Place, Room};
use mosix_protocol::agent::MemoryOrder;

use super::{PARENT_LINK, STORE_DIR};

/// Time limit for an answer of the waiting CRIU.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Sends an order to the waiting CRIU by way of the guest's task; the sender receives the answer. False if the guest is gone.
type Order = Box<dyn Fn(MemoryOrder, SyncSender<Result<u64, String>>) -> bool + Send + Sync>;

/// Handling of the windows that the source announces.
pub enum Windows {
    /// Windows are created in the waiting CRIU.
    Made {
        /// Process ID of the waiting CRIU in the shim's namespace.
        waiting_pid: i32,
        /// Sends orders to the waiting CRIU.
        order: Order,
    },
    /// Windows are mapped in the stubs, at their final addresses. The function returns whether it has mapped one.
    InStubs(Box<dyn Fn(&Region) -> bool + Send + Sync>),
}

/// Destination of one transfer, with all that has been created for it. Clones share their state.
#[derive(Clone)]
pub struct PageTarget {
    dir: PathBuf,
    windows: Arc<Windows>,
    made: Arc<Mutex<Made>>,
}

#[derive(Default)]
pub(super) struct Made {
    /// Regions in the waiting CRIU.
    pub(super) regions: Vec<Region>,
    /// Shared memory in stores, by CRIU's ID: the file and its length.
    pub(super) shared: HashMap<u64, (File, u64)>,
    processes: HashMap<u16, i32>,
    segments: HashMap<u32, File>,
    stores: u32,
}

/// Makes the store folder in the image folder `dir`, and links it as the parent images.
///
/// # Errors
/// The folder, its initial images or the link cannot be created.
pub fn make_stores(dir: &Path) -> Result<()> {
    let stores = dir.join(STORE_DIR);
    std::fs::create_dir(&stores).with_context(|| format!("cannot create {}", stores.display()))?;
    parent::begin(&stores)?;
    symlink(STORE_DIR, dir.join(PARENT_LINK)).context("cannot link the stores")
}

impl PageTarget {
    /// Creates the destination for the image folder `dir`, which [`make_stores`] has prepared.
    pub fn new(dir: &Path, windows: Windows) -> Self {
        Self { dir: dir.join(STORE_DIR), windows: Arc::new(windows), made: Arc::default() }
    }

    /// The restore can do without some pages, which a post-copy delivers.
    pub(super) fn can_defer(&self) -> bool {
        matches!(*self.windows, Windows::Made { .. })
    }

    pub(super) fn made(&self) -> MutexGuard<'_, Made> {
        self.made.lock()
    }

    /// Sends an order to the waiting CRIU. `Ok(Err(..))`: CRIU refuses.
    fn ask(order: &Order, what: MemoryOrder) -> io::Result<Result<u64, String>> {
        let (answer, answered) = std::sync::mpsc::sync_channel(1);
        if !order(what, answer) {
            return Err(io::Error::other("the guest's agent has exited"));
        }
        answered.recv_timeout(TIMEOUT).map_err(|_| io::Error::other("the waiting CRIU does not answer"))
    }

    fn add_file(&self, owner: Owner) -> io::Result<File> {
        let number = {
            let mut made = self.made();
            made.stores += 1;
            made.stores
        };
        let path = parent::add(&self.dir, owner, number).map_err(io::Error::other)?;
        OpenOptions::new().read(true).write(true).open(path)
    }

    fn make_segment(&self, segment: &Segment) -> io::Result<File> {
        if let Windows::Made { waiting_pid, order } = &*self.windows {
            let Segment { inode, sealing, .. } = *segment;
            let made = Self::ask(order, MemoryOrder::Shared { inode, sealing, name: segment.name.clone() })?;
            let descriptor = made.map_err(|why| io::Error::other(format!("CRIU does not take shared memory: {why}")))?;
            return OpenOptions::new().read(true).write(true).open(format!("/proc/{waiting_pid}/fd/{descriptor}"));
        }
        let id = shared_id(segment.inode);
        let file = self.add_file(Owner::Shared(id))?;
        self.made().shared.insert(id, (file.try_clone()?, segment.bytes));
        Ok(file)
    }
}

impl Place for PageTarget {
    fn add_window(&self, process: u16, window: &Window) -> io::Result<Option<Room>> {
        let pid = self.made().processes.get(&process).copied().ok_or_else(|| io::Error::other("a window of an unknown process"))?;
        let (start, length_bytes, no_reserve) = (window.range.start, window.range.bytes(), window.no_reserve);
        let region = Region { pid, start, length_bytes, no_reserve, copy_only: false };
        let (waiting_pid, order) = match &*self.windows {
            Windows::Made { waiting_pid, order } => (waiting_pid, order),
            Windows::InStubs(map) if map(&region) => {
                self.made().regions.push(region);
                return Ok(Some(Room { pid, address: start }));
            }
            Windows::InStubs(_) => return Ok(None),
        };
        match Self::ask(order, MemoryOrder::Window { pid, start, length_bytes, no_reserve })? {
            Ok(address) => {
                self.made().regions.push(region);
                Ok(Some(Room { pid: *waiting_pid, address }))
            }
            // CRIU has no room for the window: its pages go to the store.
            Err(why) => {
                tracing::debug!("a window was refused: {why}");
                Ok(None)
            }
        }
    }

    fn add_store(&self, process: u16, pid: i32) -> io::Result<File> {
        self.made().processes.insert(process, pid);
        self.add_file(Owner::Process(pid))
    }

    fn add_segment(&self, segment: &Segment) -> io::Result<File> {
        let known = self.made().segments.get(&segment.id).map(File::try_clone);
        let file = match known {
            Some(file) => file?,
            None => self.make_segment(segment)?,
        };
        // Truncates, so that old contents do not reappear if the segment grows again.
        file.set_len(segment.bytes)?;
        if let Some((_, bytes)) = self.made().shared.get_mut(&shared_id(segment.inode)) {
            *bytes = segment.bytes;
        }
        self.made().segments.insert(segment.id, file.try_clone()?);
        Ok(file)
    }

    fn free(&self, process: u16, range: Range) {
        let pid = self.made().processes.get(&process).copied();
        if let (Windows::Made { order, .. }, Some(pid)) = (&*self.windows, pid) {
            let _ = Self::ask(order, MemoryOrder::Empty { pid, start: range.start, length_bytes: range.bytes() });
        }
    }

    fn gone(&self, process: u16) {
        let Some(pid) = self.made().processes.remove(&process) else { return };
        // Best effort: windows that are left use memory until the end of the move.
        if let Windows::Made { order, .. } = &*self.windows
            && matches!(Self::ask(order, MemoryOrder::Gone { pid }), Ok(Ok(_)))
        {
            self.made().regions.retain(|region| region.pid != pid);
        }
        let pagemap = self.dir.join(Owner::Process(pid).pagemap());
        if let Ok(map) = mosix_criu::images::pagemap::PageMap::read(&pagemap) {
            let _ = std::fs::remove_file(self.dir.join(parent::pages(map.pages_id)));
        }
        let _ = std::fs::remove_file(pagemap);
    }
}
