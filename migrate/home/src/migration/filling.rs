//! Home's part of a [post-copy](mosix_transfer::postcopy): the move is answered when the guest has all its pages. If home is the source, the
//! stubs keep these pages until then.

use mosix_api::control::PostCopy;
use mosix_protocol::local::MoveError;
use mosix_runtime::stubs;
use mosix_stub::KeptMemory;
use mosix_transfer::postcopy::{Supplier, Supply};

use super::outcome::Arrived;
use crate::deputy::DeputyTask;

/// The post-copy of one move.
#[derive(Default)]
pub(crate) struct Filling {
    /// Set while the body at home is sent, if that may end with a post-copy.
    supplier: Option<Supplier>,
    supply: Option<Supply>,
    /// Set while the guest runs without all its pages.
    arrived: Option<Box<Arrived>>,
    figures: Option<PostCopy>,
}

impl Filling {
    pub(super) fn offer(&mut self, supplier: Option<Supplier>) {
        self.supplier = supplier;
    }

    /// The body at home has been sent, perhaps without some pages.
    pub(super) fn sent(&mut self) {
        self.supply = self.supplier.take().and_then(|supplier| supplier.take());
    }

    /// The memory that the stubs must keep.
    pub(super) fn kept_memory(&self) -> KeptMemory {
        self.supply.as_ref().map(|supply| supply.kept().clone()).unwrap_or_default()
    }

    pub(super) fn await_pages(&mut self, arrived: Arrived) {
        self.arrived = Some(Box::new(arrived));
    }

    pub(crate) fn set_figures(&mut self, figures: PostCopy) {
        self.figures = Some(figures);
    }

    pub(super) fn figures(&self) -> Option<PostCopy> {
        self.figures
    }
}

impl DeputyTask {
    pub(crate) fn filling(&mut self) -> Option<&mut Filling> {
        self.migration.as_mut().map(|migration| &mut migration.filling)
    }

    /// The guest needs no more pages from the stubs.
    pub(super) async fn free_pages(&mut self) {
        let Some(supply) = self.filling().and_then(|filling| filling.supply.take()) else { return };
        stubs::free_memory(&self.node.watcher, supply.kept().keys().copied().collect(), self.members.signal_queue().clone()).await;
        self.migration.iter_mut().for_each(super::Migration::stop_following);
    }

    /// Answers the order of a post-copy: the guest has all its pages, or has ended without needing them.
    pub(crate) fn filled(&mut self) {
        if let Some(arrived) = self.filling().and_then(|filling| filling.arrived.take()) {
            self.info.borrow_mut().moving = false;
            self.answer(*arrived);
        }
    }

    /// Answers the order of a post-copy whose guest is lost.
    pub(crate) fn fail_filling(&mut self, error: MoveError) {
        if let Some(arrived) = self.filling().and_then(|filling| filling.arrived.take()) {
            arrived.order.fail(error);
        }
    }
}
