//! Home's end: makes a guest's calls on the real objects.

mod blocks;
mod mapping;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mosix_files::memory::{CELL_BYTES, Exchange, MemoryCall, is_post};
use mosix_files::protocol::Done;
use mosix_files::trees::nameless::Nameless;
use mosix_protocol::shared_memory::{Kind, MAX_OBJECTS};
use mosix_sys::fd_table;
use rustix::fs::FallocateFlags;
use rustix::thread::futex;

use blocks::Reader;
use mapping::Mapping;

/// A wait ends after this long, and the guest repeats it. This bounds the life of a thread whose guest has gone.
const LONGEST_WAIT: futex::Timespec = futex::Timespec { tv_sec: 10, tv_nsec: 0 };
/// Time that a woken guest has to take the semaphore before another waiter is woken.
const HEAD_START: Duration = Duration::from_millis(2);
const ALL: u32 = i32::MAX.cast_unsigned();

type Result<T> = std::result::Result<T, i32>;

/// The objects that one holder has attached.
#[derive(Debug)]
pub struct Objects {
    /// User and group of the guest.
    user: (u32, u32),
    all: BTreeMap<u16, Arc<Object>>,
    next_number: u16,
    reader: Reader,
}

#[derive(Debug)]
struct Object {
    file: File,
    kind: Kind,
    mapping: Mapping,
}

impl Objects {
    /// For a guest with this user and group ID.
    #[must_use]
    pub fn new(user: (u32, u32)) -> Self {
        Self { user, all: BTreeMap::new(), next_number: 0, reader: Reader::default() }
    }

    /// Makes a call without blocking. `answer` gets the result: of a wait or a call on blocks later and in another thread, else before this returns.
    pub fn call(&mut self, call: MemoryCall, answer: impl FnOnce(Result<Done>) + Send + 'static) {
        match call {
            MemoryCall::Attach(original) => {
                answer(self.attach(&original).map(|()| Done::Nothing).map_err(|error| error.raw_os_error().unwrap_or(libc::EINVAL)));
            }
            MemoryCall::Exchange(exchange) => {
                answer(self.get(exchange.object).and_then(|object| object.exchange(&exchange)).map(Done::Cell))
            }
            MemoryCall::Wait { object, expected } => match self.get(object).cloned() {
                // Without a thread `answer` is dropped, which the guest takes for a spurious wake.
                Ok(object) => drop(std::thread::Builder::new().name("semaphore".into()).spawn(move || object.wait(expected, answer))),
                Err(errno) => answer(Err(errno)),
            },
            MemoryCall::Detach(object) => answer(self.all.remove(&object).map(|_| Done::Nothing).ok_or(libc::EBADF)),
            MemoryCall::Read { object, block } => {
                let object = self.get(object).cloned();
                self.reader.run(move || answer(object.and_then(|object| blocks::read(&object.file, block)).map(Done::Bytes)));
            }
            MemoryCall::Digests { object, blocks } => {
                let object = self.get(object).cloned();
                self.reader.run(move || answer(object.and_then(|object| blocks::digests(&object.file, blocks)).map(Done::Bytes)));
            }
            MemoryCall::Load { .. } => answer(Err(libc::EINVAL)),
        }
    }

    fn get(&self, number: u16) -> Result<&Arc<Object>> {
        self.all.get(&number).ok_or(libc::EBADF)
    }

    fn attach(&mut self, original: &Nameless) -> io::Result<()> {
        if self.all.len() >= MAX_OBJECTS || self.next_number == u16::MAX {
            return Err(io::Error::from_raw_os_error(libc::EMFILE));
        }
        let place = original.open(None)?;
        let (link, status) = (fd_table::link(place.as_raw_fd()), place.metadata()?);
        let kind = Kind::of(&fs::read_link(&link)?.to_string_lossy(), status.len()).filter(|_| status.is_file());
        let kind = kind.ok_or(io::ErrorKind::InvalidInput)?;
        if !may_write(self.user, (status.uid(), status.gid()), status.mode()) {
            return Err(io::Error::from_raw_os_error(libc::EACCES));
        }
        let file = File::options().read(true).write(true).open(link)?;
        if kind != Kind::Array {
            allocate(&file, 0, status.len())?;
        }
        let mapping = Mapping::of(&file, status.len().next_multiple_of(CELL_BYTES) as usize)?;
        let object = Object { file, kind, mapping };
        // The process may have been frozen between a post and its `FUTEX_WAKE`, which has no effect on a stand-in.
        object.wake(ALL);
        self.all.insert(self.next_number, Arc::new(object));
        self.next_number += 1;
        Ok(())
    }
}

/// An access to a hole in a full file system would raise SIGBUS here.
fn allocate(file: &File, offset: u64, bytes: u64) -> rustix::io::Result<()> {
    rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, offset, bytes)
}

fn may_write((uid, gid): (u32, u32), (owner, group): (u32, u32), mode: u32) -> bool {
    uid == 0 || uid == owner || mode & libc::S_IWOTH != 0 || gid == group && mode & libc::S_IWGRP != 0
}

impl Object {
    fn exchange(&self, exchange: &Exchange) -> Result<u128> {
        // Beyond the end of a truncated file this process would get SIGBUS.
        if !self.file.metadata().is_ok_and(|status| status.len() > exchange.offset.into()) {
            return Err(libc::EFAULT);
        }
        if self.kind == Kind::Array {
            allocate(&self.file, exchange.offset.into(), 1).map_err(rustix::io::Errno::raw_os_error)?;
        }
        let mut assumed = exchange.expected;
        loop {
            let new = exchange.apply(assumed).unwrap_or(assumed);
            let old = self.mapping.compare_exchange(exchange.offset as usize, assumed, new).ok_or(libc::EFAULT)?;
            if old == assumed {
                if exchange.offset == 0 && is_post(old, new) {
                    self.wake(1);
                }
                return Ok(old);
            }
            if exchange.written == 0 || exchange.apply(old).is_none() {
                return Ok(old);
            }
            assumed = old;
        }
    }

    fn wake(&self, count: u32) {
        if self.kind == Kind::Semaphore {
            let _ = futex::wake(self.mapping.futex(), futex::Flags::empty(), count);
        }
    }

    fn wait(&self, expected: u32, answer: impl FnOnce(Result<Done>)) {
        let is_woken = futex::wait(self.mapping.futex(), futex::Flags::empty(), expected, Some(&LONGEST_WAIT)).is_ok();
        answer(Ok(Done::Nothing));
        // A post wakes only one waiter, and the guest's thread may have timed out, moved or ended.
        if is_woken {
            std::thread::sleep(HEAD_START);
            let is_whole = self.file.metadata().is_ok_and(|status| status.len() > 0);
            if is_whole && self.mapping.futex().load(Ordering::SeqCst) != expected {
                self.wake(1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    const WORD: u128 = u32::MAX as u128;

    fn call(objects: &mut Objects, call: MemoryCall) -> Receiver<Result<Done>> {
        let (tell, told) = channel();
        objects.call(call, move |result| drop(tell.send(result)));
        told
    }

    /// A deleted semaphore of root's with the count 0.
    fn semaphore() -> Option<(File, MemoryCall)> {
        if !nix::unistd::geteuid().is_root() {
            println!("skipped: needs root to open a file by its handle");
            return None;
        }
        let file = tempfile::Builder::new().prefix("sem.").tempfile_in("/dev/shm").unwrap().into_file();
        file.set_len(32).unwrap();
        let original = Nameless::at(&format!("/proc/self/fd/{}", file.as_raw_fd()), None).unwrap();
        Some((file, MemoryCall::Attach(original)))
    }

    fn change(from: u128, to: u128) -> MemoryCall {
        MemoryCall::Exchange(Exchange { read: WORD, expected: from, written: WORD, new: to, ..Exchange::default() })
    }

    #[test]
    fn an_exchange_changes_only_its_bytes_and_only_if_they_match() {
        let Some((file, attach)) = semaphore() else { return };
        let mut objects = Objects::new((0, 0));
        assert_eq!(call(&mut objects, attach).recv(), Ok(Ok(Done::Nothing)));
        file.write_all_at(&[9], 8).unwrap();
        let results = [change(1, 0), change(0, 5), change(0, 7)].map(|exchange| call(&mut objects, exchange).recv().unwrap());
        assert_eq!(results, [0, 0, 5].map(|count| Ok(Done::Cell(9 << 64 | count))));
        file.set_len(0).unwrap();
        assert_eq!(call(&mut objects, change(5, 6)).recv(), Ok(Err(libc::EFAULT)));
    }

    #[test]
    fn one_post_reaches_a_waiter_behind_one_that_has_gone() {
        let Some((_file, attach)) = semaphore() else { return };
        let mut objects = Objects::new((0, 0));
        call(&mut objects, attach).recv().unwrap().unwrap();
        let waits = [0; 3].map(|expected| call(&mut objects, MemoryCall::Wait { object: 0, expected }));
        assert!(waits[0].recv_timeout(Duration::from_millis(50)).is_err());
        call(&mut objects, change(0, 1)).recv().unwrap().unwrap();
        // Shorter than the time after which a wait ends by itself.
        let limit = Duration::from_secs(LONGEST_WAIT.tv_sec.cast_unsigned() - 2);
        assert!(waits.iter().all(|wait| wait.recv_timeout(limit) == Ok(Ok(Done::Nothing))));
    }

    #[test]
    fn a_guest_gets_no_object_of_another_user() {
        let Some((_file, attach)) = semaphore() else { return };
        let mut objects = Objects::new((1000, 1000));
        assert_eq!(call(&mut objects, attach).recv(), Ok(Err(libc::EACCES)));
        assert_eq!(call(&mut objects, change(0, 1)).recv(), Ok(Err(libc::EBADF)));
    }
}
