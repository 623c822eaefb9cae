//! The deputy's part in the file service: it admits holders, and closes in the stubs what the guest has closed.

use mosix_api::stored::layout::Descriptor;
use mosix_commit::MigrationId;
use mosix_stub::{ShownFiles, StubError};

use super::served::Connection;
use super::{FileEvent, open_files};
use crate::deputy::DeputyTask;

impl DeputyTask {
    pub(crate) async fn file_event(&mut self, event: FileEvent) {
        match event {
            FileEvent::Connected(migration_id, peer, stream) => self.serve_files(migration_id, &peer, stream),
            FileEvent::OwnFiles(reply) => {
                if let Some(served) = self.files.served().cloned() {
                    tokio::task::spawn_local(async move { drop(reply.send(served.own_files().await)) });
                }
            }
            FileEvent::Homecoming(agent, reply) => {
                if let Some(served) = self.files.served() {
                    served.trees().expect(agent, served.private_files(), reply);
                }
            }
            FileEvent::Unwritten(id, why) => self.output_is_lost(id, &why),
            FileEvent::Delegating(inode, done) => {
                self.reduce_to_paths(inode).await;
                let _ = done.send(());
            }
            FileEvent::ServedClosed(id, done) => {
                self.files.channel_closed(id);
                self.propagate_closes().await;
                let _ = done.send(());
            }
            FileEvent::Activity(reply) => drop(reply.send(self.files.served().map(|served| served.trees().activity()).unwrap_or_default())),
            FileEvent::Show(pid, changes, done) => {
                if self.show_files(pid, *changes).await {
                    let _ = done.send(());
                }
            }
            FileEvent::Closed(files) => {
                self.files.files_closed(files);
                self.propagate_closes().await;
            }
        }
    }

    /// Returns false if the stub cannot do that now.
    async fn show_files(&mut self, pid: i32, mut changes: ShownFiles) -> bool {
        if self.body.is_some() || self.migration.is_some() || !self.members.contains(pid) {
            return false;
        }
        // The number of a closed channel must not get another meaning.
        if self.plan.channels.iter().flat_map(|channel| &channel.fds).any(|end| end.pid == pid && ShownFiles::FDS.contains(&end.fd)) {
            changes.opened.clear();
        }
        let result = self.watcher_call(pid, move |watcher, pid| watcher.show_files(pid, changes)).await;
        if let Err(StubError::Gone { .. }) = result {
            self.was_killed(pid).await;
        }
        result.is_ok()
    }

    fn serve_files(&self, stamp: MigrationId, peer: &str, stream: Box<dyn Connection>) {
        // A small process may have arrived before its target has opened this stream.
        let target = if self.migration.as_ref().is_some_and(|migration| migration.has_link(stamp.epoch)) {
            self.order().map(|order| order.target)
        } else {
            self.holder.has_link(stamp.epoch).then(|| self.info.borrow().node)
        };
        if target.is_none_or(|target| self.node.name_of(target) != peer) {
            return tracing::warn!(group = stamp.group, "{peer} asks for files of a process that it was not offered");
        }
        if let Some(served) = self.files.served().cloned() {
            tokio::task::spawn_local(served.serve(self.home.clone(), (peer.to_owned(), stamp), stream));
        }
    }

    /// Reports lost output. The program may already have ended successfully, as if everything had been written, so this is the only report.
    fn output_is_lost(&self, id: u16, why: &str) {
        let pid = self.plan.root.pid;
        let fds = self.plan.channels.iter().filter(|channel| channel.id == id).flat_map(|channel| &channel.fds);
        let file = fds.filter_map(|end| std::fs::read_link(format!("/proc/{}/fd/{}", end.pid, end.fd)).ok()).next();
        let file = file.map_or_else(|| "a file".to_owned(), |file| file.display().to_string());
        let text = format!("a write to {file} has failed, so its output may be incomplete: {why}");
        tracing::error!(pid, "{text}");
        self.node.scheduler.note_for(self.plan.root.uid, "output", pid as u64, text);
    }

    /// Closes in the stubs what the guest has closed. Otherwise a process at home that waits for end-of-file on a pipe would wait until the
    /// guest ends.
    pub(crate) async fn propagate_closes(&mut self) {
        // The bodies are not stubs yet.
        if self.body.is_some() {
            return;
        }
        for (id, Descriptor { pid, fd }) in self.files.take_closed_channels(&self.plan.channels, self.members.alive()) {
            let result = self.watcher_call(pid, move |watcher, pid| watcher.close(pid, &[fd])).await;
            match result {
                // A stopped stub can do nothing until it is continued.
                Err(StubError::Stopped { .. }) => self.files.channel_closed(id),
                Err(StubError::Gone { .. }) => self.was_killed(pid).await,
                _ => {}
            }
        }
        self.close_files().await;
    }

    async fn close_files(&mut self) {
        for (pid, closed) in self.files.take_closed_files(&self.plan.channels, self.members.alive()) {
            let (now, mut later) = open_files::to_close(pid, &closed);
            if !now.is_empty() {
                let fds = now.clone();
                match self.watcher_call(pid, move |watcher, pid| watcher.close(pid, &fds)).await {
                    Err(StubError::Stopped { .. }) => later.extend(now),
                    Err(StubError::Gone { .. }) => self.was_killed(pid).await,
                    _ => {}
                }
            }
            self.files.files_closed(later.into_iter().map(|fd| Descriptor { pid, fd }));
        }
    }

    /// Has the stubs keep only the path of a file that they have open but never use. A file that is a channel, too, stays open.
    async fn reduce_to_paths(&mut self, inode: u64) {
        let files: Vec<Descriptor> = self.members.alive().iter().flat_map(|pid| open_files::descriptors_of(*pid, inode)).collect();
        if self.body.is_some() || self.plan.channels.iter().flat_map(|channel| &channel.fds).any(|end| files.contains(end)) {
            return;
        }
        for Descriptor { pid, fd } in files {
            if let Err(StubError::Gone { .. }) = self.watcher_call(pid, move |watcher, pid| watcher.reduce_to_paths(pid, &[fd])).await {
                self.was_killed(pid).await;
            }
        }
    }
}
