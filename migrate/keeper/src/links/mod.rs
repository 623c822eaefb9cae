//! What links a job to other jobs of its node: connections, FIFOs, locks and mapped files. A link survives if both of its ends are stopped
//! before either is dumped, and restored before either runs.

pub(crate) mod fifo;
mod locks;
mod rules;
pub(crate) mod semaphores;
pub(crate) mod tcp;
mod unix;

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use mosix_api::stored::layout::Layout;
use mosix_api::stored::links::{Links, Partner, UnixConnection};
use mosix_eligibility::eligible::Plan;
use mosix_eligibility::facts::Group;
use mosix_eligibility::judging::judge_job;
use mosix_protocol::local::MoveError;
use mosix_sys::procfs::Stat;
use serde::{Deserialize, Serialize};
pub(crate) use unix::capture_sockets;
pub use unix::connect;

use crate::archive;
use crate::layout;
use crate::store::{self, Folder};

/// In the image directory.
pub(crate) const FILE: &str = "links.json";

/// A job as it runs or was saved, with its links.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Examination {
    /// Its streams and files.
    pub layout: Layout,
    pub(crate) links: Links,
}

fn partner(pid: i32, action: &str, path: &str) -> Partner {
    let name = Stat::read(pid).map(|stat| stat.name().to_owned()).unwrap_or_default();
    Partner { pid, why: format!("process {pid} ({name}) {action} {path}") }
}

impl Examination {
    /// The directories and files that were saved with the job.
    pub(crate) fn archives(&self, folder: &Folder) -> impl Iterator<Item = archive::Saved<'_>> {
        let (images, owner, boot) = (folder.images(), (self.layout.uid, self.layout.gid), self.links.boot.as_str());
        let archives = self.layout.archives.iter().enumerate();
        archives.map(move |(index, archive)| archive::Saved { archive, file: archive::file_in(&images, index), owner, boot })
    }

    /// Before a shutdown: keeps files that were deleted while the job was parked from returning. A new archive may take `room` bytes.
    pub fn forget_deleted(&self, folder: &Folder, room: u64) -> Result<()> {
        self.archives(folder).try_for_each(|saved| saved.forget_deleted(room))
    }

    /// Examines the job with these roots, which CRIU may hold.
    pub(crate) fn of(roots: &[i32], is_held: bool) -> Result<Self> {
        let (first, others) = roots.split_first().context("the job has just ended")?;
        let (plan, group) = judge_job(*first, others, is_held)?;
        Ok(Self { layout: layout::describe(&plan, &group, is_held)?, links: find(&plan, &group, is_held)? })
    }

    /// Reads that of a saved job. A job without the file has no links.
    pub fn load(folder: &Folder) -> Result<Self> {
        Ok(Self { layout: layout::load(folder)?, links: store::load(&folder.images().join(FILE))?.unwrap_or_default() })
    }

    /// What CRIU must leave out.
    pub(crate) fn external(&self) -> Vec<String> {
        let semaphores = self.links.semaphores.iter().map(|semaphore| semaphore.key.clone());
        self.layout.external().into_iter().chain(semaphores).chain(self.links.unix.iter().map(UnixConnection::external)).collect()
    }
}

fn find(plan: &Plan, group: &Group, is_held: bool) -> Result<Links> {
    let members: BTreeSet<i32> = group.members().map(|member| member.pid).chain(group.ended.iter().copied()).collect();
    let mut partners = locks::waiters(group, is_held)?;
    for member in group.members() {
        for map in member.maps.iter().filter(|map| map.shared && map.writable) {
            partners.extend(map.holders.iter().map(|pid| partner(*pid, "shares the mapped file", &map.name)));
        }
        for fd in member.fds.iter().filter(|fd| fifo::is_fifo(fd)) {
            partners.extend(fd.inode_holders.iter().map(|pid| partner(*pid, "shares the FIFO", &fd.link)));
        }
    }
    partners.retain(|partner| !members.contains(&partner.pid));
    Ok(Links {
        batch: None,
        boot: store::boot(),
        namespace: std::fs::metadata("/proc/self/ns/pid")?.ino(),
        foreground: crate::shell::is_interactive(group.root.pid).then_some(group.root.tpgid),
        tcp: tcp::connections(group, is_held)?,
        unix: unix::connections(plan, group, is_held)?,
        fifos: fifo::fifos(group)?,
        semaphores: semaphores::semaphores(group)?,
        partners,
    })
}

/// Makes the images of jobs that have just been dumped agree about the data in transit.
pub fn reconcile(jobs: &[(Folder, Examination)]) -> Result<()> {
    let dumps: Vec<(PathBuf, &Links)> = jobs.iter().map(|(folder, job)| (folder.partial_images(), &job.links)).collect();
    tcp::join(&dumps).map_err(MoveError::transient)?;
    fifo::keep_contents_once(&dumps)
}
