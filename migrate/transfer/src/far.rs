//! Dumps of processes with far pages (`mosix-paging`). CRIU does not see these, so they are read from the pager, without entering the process.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use antidote::Mutex;
use anyhow::{Context, Result, ensure};
use mosix_pages::far::{FarPages, FarProcesses};
use mosix_pages::range::{Range, RangeMap, RangeSet};
use mosix_pages::vma::{self, Class};
use mosix_protocol::paging::{Answer, MAX_READ_BYTES, Order, Role};
use mosix_protocol::peer::Trusted;

use crate::members::with_orphans;

/// Time limit for one answer, which may wait for a lender.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The processes of a group whose pagers export far pages. No page of theirs is evicted while this exists.
#[derive(Debug, Clone, Default)]
pub struct Far(pub(crate) FarProcesses);

/// The far pages at the freeze, by PID. Some may return during the dump, after CRIU has found them missing.
#[derive(Debug, Default)]
pub(crate) struct Frozen(BTreeMap<i32, RangeSet>);

impl Far {
    /// Asks the pagers of a node about a process and its descendants. A dump refuses a process that has far pages and is not found here.
    pub fn find(state_dir: &Path, root: i32) -> Self {
        // The pagers would take the PIDs of a job's namespace for those of other processes.
        if mosix_sys::job_namespace::outsiders::exist() {
            return Self::default();
        }
        let sockets = Role::existing(state_dir).into_iter().filter(|role| *role != Role::Lender).map(|role| role.socket(state_dir));
        let of_pager = |socket: std::path::PathBuf| {
            let pids = with_orphans(root).unwrap_or_default().into_iter();
            pids.filter_map(move |pid| Some((pid, Arc::new(Exported::open(&socket, pid).ok()?) as Arc<dyn FarPages>)))
        };
        Self(sockets.flat_map(of_pager).collect())
    }

    /// Whether no process has far pages.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has(&self, pid: i32) -> bool {
        self.0.contains_key(&pid)
    }

    /// To be called when the processes have stopped, before CRIU looks at their memory.
    pub(crate) fn freeze(&self) -> Result<Frozen> {
        let list = |(pid, far): (&i32, &Arc<dyn FarPages>)| Ok((*pid, far.list()?.iter().map(|(range, _)| range).collect()));
        self.0.iter().map(list).collect::<io::Result<_>>().map(Frozen).context("cannot list the far pages of the process")
    }

    /// Completes images that contain the memory.
    pub(crate) fn add_to_images(&self, frozen: &Frozen, dir: &Path) -> Result<()> {
        for ((pid, far), pages) in self.0.iter().zip(frozen.0.values()) {
            let mut buffer = vec![0; MAX_READ_BYTES as usize];
            let supply = |range: std::ops::Range<u64>, to: &mut dyn Write| {
                Range::new(range.start, range.end).chunks(MAX_READ_BYTES).try_for_each(|part| {
                    let bytes = far.read(&[part], &mut buffer)?;
                    to.write_all(&buffer[..bytes])
                })
            };
            let ranges: Vec<_> = pages.iter().map(|(range, ())| range.start..range.end).collect();
            mosix_criu::images::far::add(dir, *pid, &ranges, supply).context("cannot save the far pages of the process")?;
        }
        Ok(())
    }
}

impl Frozen {
    /// Fails unless a pre-copy carries all far pages. Outside `trusted` memory, the restored process gets only pages that CRIU has seen.
    pub(crate) fn check_covered(&self, trusted: &[Trusted]) -> Result<()> {
        for (pid, pages) in &self.0 {
            let claimed: RangeSet = trusted.iter().filter(|it| it.pid == *pid).map(|it| Range::new(it.start, it.end)).collect();
            let mappings = vma::read_smaps(*pid)?.into_iter().filter(|it| it.class() == Class::Anonymous && claimed.covers(it.range, ()));
            let covered: RangeSet = mappings.map(|it| it.range).collect();
            ensure!(
                pages.iter().all(|(range, ())| covered.covers(range, ())),
                "process {pid} has borrowed memory that a move cannot carry: that needs large readable mappings. \
                 It can move when it fits into this node"
            );
        }
        Ok(())
    }
}

/// A connection to the pager of one process. `None` after an error, which may have left half an answer.
#[derive(Debug)]
struct Exported {
    pid: i32,
    stream: Mutex<Option<BufReader<UnixStream>>>,
}

impl Exported {
    fn open(socket: &Path, pid: i32) -> io::Result<Self> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let exported = Self { pid, stream: Mutex::new(Some(BufReader::new(stream))) };
        exported.list().map(|_| exported)
    }

    /// `contents` is filled after [`Answer::Pages`].
    fn ask(&self, order: &Order, contents: &mut [u8]) -> io::Result<Answer> {
        let mut kept = self.stream.lock();
        let (mut stream, mut line) = (kept.take().ok_or(io::ErrorKind::NotConnected)?, String::new());
        stream.get_mut().write_all((serde_json::to_string(order)? + "\n").as_bytes())?;
        stream.read_line(&mut line)?;
        let answer = serde_json::from_str(&line)?;
        if answer == Answer::Pages {
            stream.read_exact(contents)?;
        }
        *kept = Some(stream);
        if let Answer::Failed(why) = answer { Err(io::Error::other(why)) } else { Ok(answer) }
    }
}

impl FarPages for Exported {
    fn list(&self) -> io::Result<RangeMap<u64>> {
        let Answer::Far(all) = self.ask(&Order::List { pid: self.pid }, &mut [])? else { return Err(io::ErrorKind::InvalidData.into()) };
        let mut pages = RangeMap::default();
        all.into_iter().for_each(|[start, end, version]| pages.insert(Range::new(start, end), version));
        Ok(pages)
    }

    fn read(&self, pieces: &[Range], buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = pieces.iter().map(|piece| piece.bytes() as usize).sum();
        let order = Order::Read { pid: self.pid, ranges: pieces.iter().map(|piece| [piece.start, piece.end]).collect() };
        match self.ask(&order, buffer.get_mut(..bytes).ok_or(io::ErrorKind::InvalidInput)?)? {
            Answer::Pages => Ok(bytes),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}
