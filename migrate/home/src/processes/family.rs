//! Gives the stubs the children, threads, process groups and names of their processes.
//!
//! A guest's fork waits until its stub has forked, and gets that ID. So nobody can know a PID that home lacks, and no ID is in use twice. The
//! stub of an exited child stays a zombie until the guest has waited for it.
//!
//! While the bodies are becoming stubs, no stub can make calls yet. The holder's messages then wait ([`super::Members::defer_report`]).

use std::collections::BTreeMap;
use std::time::Instant;

use mosix_protocol::agent::{End, Fork, ForkResult, ToAgent};
use mosix_stub::Watcher;
use mosix_sys::procfs::{self, Stat};

use crate::Deputy;
use crate::deputy::DeputyTask;

impl DeputyTask {
    pub(crate) async fn fork(&mut self, fork: Fork) {
        let result = self.fork_stub(fork).await;
        // A signal to the process group that has missed the new stub must reach the parent before its call.
        self.flush_signals(Vec::new()).await;
        self.tell_guest(ToAgent::Forked(fork, result));
    }

    async fn fork_stub(&mut self, Fork { pid, is_thread, .. }: Fork) -> ForkResult {
        let signal_queue = self.members.signal_queue().clone();
        let call = move |watcher: &Watcher, pid| {
            if is_thread { watcher.add_thread(pid) } else { watcher.fork(pid, move |child, event| signal_queue.put(child, event)) }
        };
        let id = match self.order_member(pid, call).await {
            Some(Ok(id)) => id,
            Some(Err(error)) => return ForkResult::Failed(error.raw_os_error().unwrap_or(libc::EAGAIN)),
            None => return ForkResult::Again,
        };
        if !is_thread {
            let mut deputies = self.home.deputies.borrow_mut();
            let comm = deputies.get(&pid).map(|parent| parent.comm.clone()).unwrap_or_default();
            deputies.insert(id, Deputy { events: self.events.clone(), info: self.info.clone(), comm, uid: self.plan.root.uid });
            self.members.add_forked(id);
        }
        ForkResult::Created { id, start_ticks: Stat::of_thread(id, id).ok().and_then(|stat| stat.start_ticks()).unwrap_or(0) }
    }

    /// The guest is frozen, and repeats the forks whose answers it has not got.
    pub(crate) async fn cancel_forks(&mut self) {
        for (fork, id) in self.holder.take_created() {
            if fork.is_thread {
                self.end_threads(vec![id]).await;
            } else {
                self.members.exited(id, End::Exited(0), self.plan.root.pid);
                self.members.reaped.add(id);
            }
        }
    }

    pub(crate) async fn end_threads(&mut self, tids: Vec<i32>) {
        let mut by_process = BTreeMap::<i32, Vec<i32>>::new();
        for tid in tids {
            let process = procfs::leader_text(tid, "status").ok().and_then(|status| procfs::number(&status, "Tgid"));
            process.into_iter().filter(|pid| *pid != tid).for_each(|pid| by_process.entry(pid).or_default().push(tid));
        }
        for (pid, tids) in by_process {
            self.order_member(pid, move |watcher, pid| watcher.end_threads(pid, tids)).await;
        }
    }

    /// Frees the PIDs of the children for which the guest has waited, as far as their stubs have exited.
    pub(crate) async fn reap_children(&mut self) {
        for child in self.members.reaped.take_due(Instant::now()) {
            let parent_of = |stat: Stat| Some((stat.ppid().filter(|parent| self.members.contains(*parent))?, stat.has_exited()));
            match Stat::of_thread(child, child).ok().and_then(parent_of) {
                Some((parent, true)) => drop(self.order_member(parent, move |watcher, parent| watcher.reap(parent, child)).await),
                // The guest has waited for a placeholder, or the exit waits for output.
                Some((_, false)) if !self.members.contains(child) => self.members.reaped.postpone(child, Instant::now()),
                _ => {}
            }
        }
    }

    pub(crate) async fn regrouped(&mut self, pid: i32, pgid: i32, sid: i32) {
        // The next destination restores the root into this process group.
        if (pid, sid) == (self.plan.root.pid, self.plan.root.sid) && (pgid == pid || !self.members.contains(pgid)) {
            self.plan.root.pgid = pgid;
        }
        self.order_member(pid, move |watcher, pid| watcher.regroup(pid, pgid, sid)).await;
    }

    pub(crate) async fn renamed(&mut self, pid: i32, comm: Vec<u8>, command_line: Vec<u8>) {
        if let Some(deputy) = self.home.deputies.borrow_mut().get_mut(&pid).filter(|_| self.members.contains(pid)) {
            deputy.comm = String::from_utf8_lossy(&comm).into_owned();
        }
        self.order_member(pid, move |watcher, pid| watcher.rename(pid, comm, command_line)).await;
    }
}
