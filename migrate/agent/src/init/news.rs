//! What the guest hears from home may be of a file that somebody has changed before: then it must see that.
//!
//! Files that are cached are refreshed first, and what came meanwhile waits behind it. Home's answer comes by another connection, and may be late: so init goes
//! on to listen to mosix-shim, and to look whether that is still there.

use super::*;

/// Orders that wait. More than this wait for the files one by one.
const MAX_WAITING: usize = 1024;

#[derive(Default)]
pub(super) struct News {
    orders: VecDeque<ToAgent>,
    /// So many of them came before the files were last looked at.
    covered: usize,
}

impl Agent {
    /// Obeys an order, or has it wait for the files.
    pub(super) fn obey_in_time(&mut self, order: ToAgent) -> Result<()> {
        if matches!(order, ToAgent::Kill | ToAgent::Abort | ToAgent::Beat | ToAgent::Processes(_)) {
            return self.obey(order);
        }
        let is_cached = self.phase == Phase::Running && self.files.as_ref().is_some_and(Files::are_cached);
        if self.news.orders.is_empty() && !(is_cached && tells_something(&order)) {
            return self.obey(order);
        }
        // The commit protocol waits for nothing but what came before.
        if !order.is_daily() || self.news.orders.len() >= MAX_WAITING {
            self.refresh_files()?;
            self.deliver_news(usize::MAX)?;
            return self.obey(order);
        }
        self.news.orders.push_back(order);
        self.look_at_files()
    }

    /// Either the files are refreshed, or nothing serves them any more.
    pub(super) fn files_are_fresh(&mut self) -> Result<()> {
        let Some(files) = self.files.as_mut().filter(|files| files.is_refreshing()) else { bail!("what serves home's files has ended") };
        files.is_refreshed(Duration::from_millis(self.setup.silence_ms))?;
        self.deliver_news(self.news.covered)?;
        self.look_at_files()
    }

    /// Waits until the guest sees all that others have changed until now.
    pub(super) fn refresh_files(&mut self) -> Result<()> {
        let Some(files) = self.files.as_mut().filter(|files| files.are_cached()) else { return Ok(()) };
        // After that it has no home any more, and must not run on.
        let patience = Duration::from_millis(self.setup.silence_ms);
        files.is_refreshed(patience)?;
        files.refresh()?;
        files.is_refreshed(patience)
    }

    /// For all that waits now.
    fn look_at_files(&mut self) -> Result<()> {
        match self.files.as_mut().filter(|files| !self.news.orders.is_empty() && !files.is_refreshing()) {
            Some(files) => {
                self.news.covered = self.news.orders.len();
                files.refresh()
            }
            None => Ok(()),
        }
    }

    fn deliver_news(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            let Some(order) = self.news.orders.pop_front().filter(|_| self.phase != Phase::Over) else { break };
            self.obey(order)?;
        }
        self.news.covered = 0;
        Ok(())
    }
}

/// Whether the guest may learn from it that somebody has done something.
pub(super) fn tells_something(order: &ToAgent) -> bool {
    match order {
        // These keys reach a whole job. A shell must have its signal before it learns that a child on another node has died of it.
        ToAgent::Signal { signo: libc::SIGINT | libc::SIGQUIT, .. } => false,
        ToAgent::Signal { .. }
        | ToAgent::Data { .. }
        | ToAgent::Connect { .. }
        | ToAgent::EndOfInput { .. }
        | ToAgent::Closed { .. }
        | ToAgent::Terminal { .. } => true,
        ToAgent::Setup(_)
        | ToAgent::Memory(_)
        | ToAgent::Restore { .. }
        | ToAgent::Commit
        | ToAgent::Abort
        | ToAgent::Pending
        | ToAgent::Credit { .. }
        | ToAgent::Take { .. }
        | ToAgent::Unseen { .. }
        | ToAgent::Root { .. }
        | ToAgent::Dump { .. }
        | ToAgent::GoOn { .. }
        | ToAgent::Thaw
        | ToAgent::Release
        | ToAgent::Kill
        | ToAgent::Processes(_)
        | ToAgent::SetupWithTrees(..)
        | ToAgent::Site(_)
        | ToAgent::Stays
        | ToAgent::Beat
        | ToAgent::Borrow
        | ToAgent::BorrowWithSockets
        | ToAgent::Returned { .. } => false,
    }
}
