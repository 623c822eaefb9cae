//! Reading of folders. Home's own positions are used: a process that moves in the middle of a folder goes on where it was.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use fuser::{Errno, Generation, ReplyDirectoryPlus};

use super::answers::{attr, common_ttl, find, learn, look_then, some};
use super::guest::Guest;
use super::job::Caller;
use super::names::{Known, Moment, Shown};
use crate::lock;
use crate::trees::protocol::{Attributes, Call, Listing, Named, Value};

/// Longest folder that can be read.
const MAX_NAMES: usize = 2_000_000;
/// Names that are answered at a time; the kernel takes fewer.
const MAX_ANSWERED: usize = 1024;
/// Positions after `.` and `..`, which come first. Home has none that are so small.
const AFTER_DOTS: [u64; 2] = [1, 2];

/// An open folder.
#[derive(Debug, Clone)]
pub(super) struct Reading {
    folder: u64,
    /// Once something has been read.
    names: Option<Arc<Vec<Named>>>,
    /// The position after which they begin; 0: they are all.
    start: u64,
    /// Where the last answer began among them.
    place: usize,
}

impl Reading {
    pub(super) fn new(folder: u64) -> Self {
        Self { folder, names: None, start: 0, place: 0 }
    }
}

/// A name as the kernel gets it.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) named: Named,
    /// Of `.` and `..`: the kernel's number of the folder.
    pub(super) dots: Option<u64>,
}

type Names = Result<Arc<Vec<Named>>, Errno>;
type Then = Box<dyn FnOnce(&Arc<Guest>, Names) + Send>;

/// What waits for the names of a folder. It gets them if they are all, and were asked for by itself.
pub(super) type Learnt = Box<dyn FnOnce(&Arc<Guest>, Option<Arc<Vec<Named>>>) + Send>;

/// Learns the first names of a folder, which are mostly all. If they are asked for already, `then` waits for that.
pub(super) fn learn_then(guest: &Arc<Guest>, user: Caller, folder: u64, then: Learnt) {
    let Ok(place) = guest.place(folder, None) else { return then(guest, None) };
    let mut learning = lock(&guest.learning);
    if let Some(waiting) = learning.get_mut(&folder) {
        return waiting.push(then);
    }
    learning.insert(folder, Vec::new());
    drop(learning);
    guest.call(user, Call::List { folder: place, after: 0 }, move |guest, moment, result| {
        let mut all = None;
        if let Ok(Value::Listing(Listing { folder: attributes, names, has_more })) = result {
            let mut known = lock(&guest.names);
            known.list(folder, moment, attributes, &names);
            known.doubt_written(folder, &lock(&guest.behind));
            if !has_more {
                let names = Arc::new(names);
                known.complete(folder, moment, &names);
                all = Some(names);
            }
        }
        let others = lock(&guest.learning).remove(&folder);
        then(guest, all);
        others.into_iter().flatten().for_each(|then| then(guest, None));
    });
}

/// Gives names of an open folder from a position on; none at its end.
pub(super) fn read_then(
    guest: &Arc<Guest>,
    user: Caller,
    handle: u64,
    offset: u64,
    then: impl FnOnce(&Arc<Guest>, Result<Vec<Item>, Errno>) + Send + 'static,
) {
    let Some(Reading { folder, names, start, place }) = lock(&guest.listings).get(&handle).cloned() else {
        return then(guest, Err(Errno::EBADF));
    };
    // Who begins again sees what is there now.
    let goes_on = names.filter(|_| offset != 0).and_then(|names| Some((begin(&names, start, offset, place)?, names)));
    // Positions are opaque: only home knows what follows one that was taken before a move.
    let (start, place) = goes_on.as_ref().map_or((if offset > AFTER_DOTS[1] { offset } else { 0 }, 0), |(place, _)| (start, *place));
    let known = match goes_on {
        Some((_, names)) => Some(names),
        None if start == 0 && guest.trusts(user) => lock(&guest.names).listing(folder),
        None => None,
    };
    let answer = move |guest: &Arc<Guest>, result: Names| {
        let names = match result {
            Ok(names) => names,
            Err(error) => return then(guest, Err(error)),
        };
        let items = items(guest, folder, &names, offset, place);
        lock(&guest.listings)
            .entry(handle)
            .and_modify(|reading| (reading.names, reading.start, reading.place) = (Some(names), start, place));
        then(guest, Ok(items));
    };
    match known {
        Some(names) => answer(guest, Ok(names)),
        None if start != 0 || !guest.trusts(user) => all_then(guest, user, (folder, start), (Vec::new(), None), Box::new(answer)),
        None => {
            let then = move |guest: &Arc<Guest>, names: Option<Arc<Vec<Named>>>| {
                let known = names.or_else(|| lock(&guest.names).listing(folder));
                match known {
                    Some(names) => answer(guest, Ok(names)),
                    // It is long, or others change it.
                    None => all_then(guest, user, (folder, 0), (Vec::new(), None), Box::new(answer)),
                }
            };
            let ahead = lock(&guest.names).ahead(folder);
            learn_then(guest, user, folder, Box::new(then));
            ahead.into_iter().for_each(|next| learn_then(guest, user, next, Box::new(|_, _| ())));
        }
    }
}

/// Asks for the names that follow these, which begin after position `start`, and of which the first are of this moment.
fn all_then(guest: &Arc<Guest>, user: Caller, (folder, start): (u64, u64), (mut names, first): (Vec<Named>, Option<Moment>), then: Then) {
    let place = match guest.place(folder, None) {
        Ok(place) => place,
        Err(error) => return then(guest, Err(error)),
    };
    let after = names.last().map_or(start, |last| last.next);
    guest.call(user, Call::List { folder: place, after }, move |guest, moment, result| {
        let listing = match result {
            Ok(Value::Listing(listing)) => listing,
            result => return then(guest, Err(result.err().unwrap_or(Errno::EIO))),
        };
        let first = first.unwrap_or(moment);
        let mut known = lock(&guest.names);
        known.list(folder, moment, listing.folder, &listing.names);
        known.doubt_written(folder, &lock(&guest.behind));
        drop(known);
        names.extend(listing.names);
        if names.len() > MAX_NAMES {
            return then(guest, Err(Errno::EOVERFLOW));
        }
        if listing.has_more {
            return all_then(guest, user, (folder, start), (names, Some(first)), then);
        }
        let names = Arc::new(names);
        if start == 0 {
            lock(&guest.names).complete(folder, first, &names);
        }
        then(guest, Ok(names));
    });
}

/// The first name after a position, among those that follow `start`; most look for one behind the last answer.
fn begin(names: &[Named], start: u64, offset: u64, last: usize) -> Option<usize> {
    if offset == start || start == 0 && offset <= AFTER_DOTS[1] {
        return Some(0);
    }
    let before = |from: usize| names.get(from..)?.iter().position(|named| named.next == offset).map(|place| from + place + 1);
    before(last).or_else(|| before(0))
}

fn items(guest: &Guest, folder: u64, names: &[Named], offset: u64, place: usize) -> Vec<Item> {
    let parent = lock(&guest.names).parent(folder);
    let dots = [(b".".as_slice(), folder), (b"..".as_slice(), parent)].into_iter().zip(AFTER_DOTS);
    let dots = dots.filter(|(_, next)| *next > offset).map(|((name, node), next)| {
        let attributes = Attributes { mode: libc::S_IFDIR, links: 2, ..Attributes::default() };
        Item { named: Named { name: name.to_vec(), next, attributes }, dots: Some(node) }
    });
    dots.chain(names.iter().skip(place).take(MAX_ANSWERED).map(|named| Item { named: named.clone(), dots: None })).collect()
}

/// Answers with names and what they lead to.
pub(super) fn read_plus(guest: &Arc<Guest>, user: Caller, (folder, handle): (u64, u64), offset: u64, reply: ReplyDirectoryPlus) {
    read_then(guest, user, handle, offset, move |guest, result| {
        let items = some!(result, reply);
        add_all(guest, user, (folder, handle), items.into(), false, reply);
    });
}

/// What is not known has to be asked for: old attributes would cut off what the guest has written meanwhile. An answer ends before such a name, if it has
/// begun. An empty one would be the end of the folder.
fn add_all(
    guest: &Arc<Guest>,
    user: Caller,
    (folder, handle): (u64, u64),
    mut items: VecDeque<Item>,
    mut has_some: bool,
    mut reply: ReplyDirectoryPlus,
) {
    let mut next = None;
    while let Some(Item { named, dots }) = items.pop_front() {
        next = Some(named.next);
        let shown = match dots {
            // Of these two the kernel does not count references.
            Some(node) => Shown { node, attributes: named.attributes, keeps_name: false, keeps_attributes: false },
            None => match find(guest, user, folder, &named.name) {
                Known::Node(shown) => shown,
                Known::Absent => continue,
                _ if let Some(shown) = listed(guest, user, folder, &named.name) => shown,
                _ if has_some => break,
                _ => return ask_for_one(guest, user, (folder, handle), named, items, reply),
            },
        };
        if add(guest, &named, &shown, &mut reply) {
            if dots.is_none() {
                lock(&guest.names).release(shown.node, 1);
            }
            break;
        }
        has_some = true;
    }
    match next {
        Some(next) if !has_some => read_plus(guest, user, (folder, handle), next, reply),
        _ => reply.ok(),
    }
}

/// What the kernel is to ask for when it needs it. It is held for it.
fn listed(guest: &Guest, user: Caller, folder: u64, name: &[u8]) -> Option<Shown> {
    let mut names = lock(&guest.names);
    let shown = names.listed_folder(folder, name).filter(|_| guest.trusts(user))?;
    names.hold(shown.node);
    Some(shown)
}

fn ask_for_one(
    guest: &Arc<Guest>,
    user: Caller,
    (folder, handle): (u64, u64),
    named: Named,
    items: VecDeque<Item>,
    mut reply: ReplyDirectoryPlus,
) {
    let entry = some!(guest.entry(folder, &named.name), reply);
    look_then(guest, user, folder, entry, None, move |guest, moment, result| {
        let attributes = match result {
            Ok(Value::Attributes(attributes)) => attributes,
            Err(error) if error.code() == libc::ENOENT => return add_all(guest, user, (folder, handle), items, false, reply),
            // It may be listed, but not looked at.
            _ => named.attributes,
        };
        let shown = learn(guest, (folder, &named.name), moment, attributes);
        let _ = add(guest, &named, &shown, &mut reply);
        add_all(guest, user, (folder, handle), items, true, reply);
    });
}

/// Returns whether there was no room for it.
fn add(guest: &Guest, named: &Named, shown: &Shown, reply: &mut ReplyDirectoryPlus) -> bool {
    let ttl = common_ttl(guest, shown);
    let attr = attr(shown.node, &shown.attributes);
    reply.add(attr.ino, named.next, OsStr::from_bytes(&named.name), &ttl, &attr, Generation(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_goes_on_where_it_was() {
        let named = |next| Named { name: Vec::new(), next, attributes: Attributes::default() };
        let names = [10, 40, 30, 90].map(named);
        assert_eq!([0, 2, 10, 30, 90].map(|offset| begin(&names, 0, offset, 0)), [0, 0, 1, 3, 4].map(Some));
        assert_eq!(begin(&names, 0, 40, 3), Some(2), "it went back");
        assert_eq!(begin(&names, 0, 35, 0), None, "that one has gone: home must be asked");
        assert_eq!([35, 2].map(|offset| begin(&names, 35, offset, 0)), [Some(0), None]);
    }
}
