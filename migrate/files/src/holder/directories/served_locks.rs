//! Record locks on a file in a tree that the process also has as a served file, because it was locked when the process left.
//!
//! A process's locks on one file never conflict. Those on the served file are the stub's, so the others must be as well.

use fuser::INodeNo;

use super::guest::{Guest, NOBODY};
use super::job::Job;
use crate::holder::requests::ToJob;
use crate::holder::shared::Shared;
use crate::holder::shared_descriptors::handles::Holder;
use crate::lock;
use crate::protocol::{Done, Lock, Owner, What};
use crate::trees::protocol::{Call, Inode};

impl Guest {
    /// The job's description through which this lock must be taken, if any. May wait for home.
    pub(super) fn served_for(&self, job: &Job, node: u64, asked: &Lock) -> Option<u16> {
        let inode = lock(&self.names).place(node)?.inode;
        if !job.has_served(inode.number) {
            return None;
        }
        if let Ok(Done::Count(file)) = job.ask(ToJob::ServedFor(inode, *asked)) { file.try_into().ok() } else { None }
    }
}

impl Shared {
    /// See [`Guest::served_for`].
    pub(crate) fn served_for(&self, inode: Inode, asked: &Lock) -> Option<u16> {
        let Owner::Process(pid) = asked.owner else { return None };
        let served = self.shown(INodeNo(inode.number)).filter(|served| !served.stream)?;
        let unfit = match i32::from(asked.kind) {
            libc::F_RDLCK => Some(libc::O_WRONLY),
            libc::F_WRLCK => Some(libc::O_RDONLY),
            _ => None,
        };
        let fits = |holder: &Holder| (holder.node, holder.pid) == (served.node, pid) && Some(holder.access) != unfit;
        let file = self.description_of(self.holders().into_iter().find(fits)?).unwrap_or(served.node);
        // Two file systems may use one inode number.
        self.home.ask(file, &What::Tree(*NOBODY, Box::new(Call::IsServed(inode)))).is_ok().then_some(file)
    }
}
