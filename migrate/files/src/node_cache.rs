//! File contents that several guests of one session read cross the link to their node once; those of `/usr`, once for all sessions of a home.
//!
//! Home still makes each open(2) and read(2), with the guest's permissions. If it has sent the same bytes to that node before ([`Sent`]), it answers
//! with their digest, and the guest's end takes them from the node's [`Store`]. So nothing in the store can be stale. Bytes that it lacks are asked for again.

mod arrays;
mod sent;
mod store;

use serde::{Deserialize, Serialize};

pub(crate) use self::arrays::ArrayFile;
pub use self::sent::Sent;
pub use self::store::Store;
use crate::trees::protocol::{Outcome, Value};

/// Names some bytes. It includes a secret of the session, so no other session or home can name or replace them.
pub type Digest = [u8; 32];

/// How a guest's end uses its store for one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// A random number that changes when the store is emptied.
    pub store: u128,
    /// The store lacks what home has sent before.
    pub wants_bytes: bool,
}

/// Where the contents of an answer are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contents {
    /// In the answer; the guest's end stores them.
    Included(Digest),
    /// In the store, or still on their way to it.
    JustSent(Digest),
    /// In the store.
    Stored(Digest),
}

/// The file contents in the result of an open(2) or read(2).
fn bytes_of(outcome: &mut Outcome) -> Option<&mut Vec<u8>> {
    match &mut outcome.result {
        Ok(Value::Bytes(bytes)) => Some(bytes),
        Ok(Value::Opened { contents: Some(bytes), .. }) => Some(bytes),
        _ => None,
    }
}

fn random() -> std::io::Result<u128> {
    let uuid = std::fs::read_to_string("/proc/sys/kernel/random/uuid")?;
    u128::from_str_radix(&uuid.trim_end().replace('-', ""), 16).map_err(std::io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Done;

    /// A read of a page of `byte`. Returns whether the page was sent, and whether the guest has it.
    fn read(sent: &mut Sent, store: &Store, wants_bytes: bool, byte: u8) -> (bool, bool) {
        let page = Outcome { as_of: 1, result: Ok(Value::Bytes(vec![byte; 4096])) };
        let offer = Offer { wants_bytes, ..store.offer().unwrap() };
        let Done::Cached(mut outcome, contents) = sent.shorten(offer, Done::Tree(page.clone())) else { panic!("a plain answer") };
        let (was_sent, is_complete) = (outcome == page, store.complete(&mut outcome, contents));
        assert_eq!(is_complete, outcome == page);
        (was_sent, is_complete)
    }

    #[test]
    fn equal_bytes_are_sent_once_per_session_and_node() {
        let ([node, other], sent) = ([(); 2].map(|()| tempfile::tempdir().unwrap()), &mut Sent::default());
        let [first, second, elsewhere] = [&node, &node, &other].map(|dir| Store::open(dir.path()).unwrap());
        assert_eq!(read(sent, &first, false, 1), (true, true));
        assert_eq!(read(sent, &second, false, 1), (false, true));
        assert_eq!(read(sent, &second, false, 2), (true, true));
        assert_eq!(read(sent, &elsewhere, false, 1), (true, true));
        assert_eq!(read(&mut Sent::default(), &second, false, 1), (true, true));
    }

    #[test]
    fn bytes_that_never_arrived_are_sent_again() {
        let (node, sent) = (tempfile::tempdir().unwrap(), &mut Sent::default());
        let store = Store::open(node.path()).unwrap();
        sent.shorten(store.offer().unwrap(), Done::Tree(Outcome { as_of: 1, result: Ok(Value::Bytes(vec![1; 4096])) }));
        assert_eq!([false, true, false].map(|wants| read(sent, &store, wants, 1)), [(false, false), (true, true), (false, true)]);
    }

    #[test]
    fn the_store_is_removed_after_its_last_user() {
        let (node, sent) = (tempfile::tempdir().unwrap(), &mut Sent::default());
        let store = Store::open(node.path()).unwrap();
        read(sent, &store, false, 1);
        Store::remove_if_unused(node.path());
        assert_eq!(read(sent, &store, false, 1), (false, true));
        drop(store);
        Store::remove_if_unused(node.path());
        assert_eq!(node.path().read_dir().unwrap().count(), 0);
        assert_eq!(read(sent, &Store::open(node.path()).unwrap(), false, 1), (true, true));
    }

    #[test]
    fn a_full_store_is_replaced_by_the_next_guest() {
        let (node, sent) = (tempfile::tempdir().unwrap(), &mut Sent::default());
        let store = Store::open_within(node.path(), 8192).unwrap();
        assert_eq!([1, 2, 3].map(|byte| read(sent, &store, false, byte)), [(true, true); 3]);
        assert_eq!(store.offer(), None);
        assert_eq!(read(sent, &Store::open_within(node.path(), 8192).unwrap(), false, 1), (true, true));
    }
}
