//! Leaves out of an answer the contents that the holder has in its [node's cache](mosix_files::node_cache).

use std::rc::Rc;

use mosix_files::What;
use mosix_files::node_cache::{Offer, Sent};
use mosix_files::protocol::Done;

use super::system_files::SystemFiles;
use crate::Home;

/// The state of one connection.
#[derive(Default)]
pub(super) struct CachedContents(SystemFiles);

/// What is to be done to one answer.
pub(super) struct Shortening {
    offer: Option<(Offer, Rc<Home>)>,
    is_of_system: bool,
}

impl CachedContents {
    /// Must see all questions. Takes the holder's offer out of one.
    pub(super) fn unwrap(&mut self, home: &Rc<Home>, what: What) -> (What, Shortening) {
        let is_of_system = matches!(&what, What::Cached(.., call) | What::Tree(_, call) if self.0.note(call));
        let (what, offer) = match what {
            // A single guest has nobody to share with.
            What::Cached(offer, user, call) => {
                (What::Tree(user, call), (is_of_system || home.deputies.borrow().len() > 1).then(|| (offer, home.clone())))
            }
            what => (what, None),
        };
        (what, Shortening { offer, is_of_system })
    }
}

impl Shortening {
    pub(super) fn apply(self, result: Result<Done, i32>) -> Result<Done, i32> {
        match (result, self.offer) {
            (Ok(answer), Some((offer, home))) if self.is_of_system => {
                let open = || Sent::of_all_sessions(&home.node.config.state_dir);
                Ok(home.sent_system.borrow_mut().get_or_insert_with(open).shorten(offer, answer))
            }
            (Ok(answer), Some((offer, home))) => Ok(home.sent.borrow_mut().shorten(offer, answer)),
            (result, _) => result,
        }
    }
}
