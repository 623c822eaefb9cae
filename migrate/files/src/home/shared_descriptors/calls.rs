//! Home's end: does to a description what the guest asked for. Never waits for anybody: what would is `EAGAIN`.

use std::fs::File;
use std::io::IoSlice;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileTypeExt;

use mosix_sys::fd_table;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{AtFlags, FallocateFlags, FlockOperation, SeekFrom, StatxFlags};
use rustix::io::ReadWriteFlags;

use crate::home::directories::syscalls::space;
use crate::home::lock_gate;
use crate::protocol::{CHUNK_BYTES, Done, Jump, Lock, Owner, Place, Stat, What};
use crate::trees::protocol::Space;

/// Does it. Pipes must be in non-blocking mode. Locks of processes are taken by their stubs, what waits, closes or asks for
/// versions is the caller's business: here all of them are `ENOSYS`.
///
/// # Errors
/// The kernel's error number.
pub fn execute(file: &File, what: &What) -> Result<Done, i32> {
    let result = match what {
        What::Read { at, bytes } => read(file, *at, (*bytes).min(CHUNK_BYTES)),
        What::Write { at, bytes } => write(file, *at, bytes),
        What::Move(jump) => go_to(file, *jump).map(Done::Offset),
        What::Stat => rustix::fs::fstat(file).map(|stat| Done::Stat(shown(&stat))),
        What::Truncate { bytes } => rustix::fs::ftruncate(file, *bytes).map(|()| Done::Nothing),
        What::Sync { data_only: true } => rustix::fs::fdatasync(file).map(|()| Done::Nothing),
        What::Sync { data_only: false } => rustix::fs::fsync(file).map(|()| Done::Nothing),
        What::Find { offset, hole } => find(file, *offset, *hole),
        What::Allocate { mode, offset, bytes } => {
            rustix::fs::fallocate(file, FallocateFlags::from_bits_retain(*mode), *offset, *bytes).map(|()| Done::Nothing)
        }
        What::Space if file.metadata().is_ok_and(|found| found.file_type().is_fifo()) => {
            rustix::io::ioctl_fionread(file).and_then(|unread| Ok(Done::Space(Space { blocks: (unread, 0, 0), ..space(file)? })))
        }
        What::Space => space(file).map(Done::Space),
        What::Poll => return poll(file),
        What::Lock(lock) => return lock_gate::pass(|| take(file, lock)),
        What::TestLock(lock) => return lock_gate::pass(|| test(file, lock)),
        What::Await { .. }
        | What::Close
        | What::LockAndCheck(_)
        | What::Check
        | What::AwaitChange { .. }
        | What::Tree(..)
        | What::Memory(_)
        | What::Fragment { .. }
        | What::As(..)
        | What::Cached(..)
        | What::NextJob
        | What::Environment
        | What::Delegation(..) => {
            return Err(libc::ENOSYS);
        }
    };
    result.map_err(rustix::io::Errno::raw_os_error)
}

fn read(file: &File, at: Place, most: u32) -> rustix::io::Result<Done> {
    let mut bytes = vec![0; most as usize];
    let count = match at {
        Place::At(offset) => read_all(file, &mut bytes, offset)?,
        Place::End => 0,
        Place::Here(jump) => {
            jump.map(|jump| go_to(file, jump)).transpose()?;
            rustix::io::read(file, &mut bytes)?
        }
    };
    bytes.truncate(count);
    Ok(Done::Bytes(bytes))
}

/// Less only at the end of the file: the guest's kernel takes anything less for the end.
pub(crate) fn read_all(file: &File, bytes: &mut [u8], offset: u64) -> rustix::io::Result<usize> {
    let mut count = 0;
    while count < bytes.len() {
        match rustix::io::pread(file, &mut bytes[count..], offset + count as u64) {
            Ok(0) => break,
            Ok(more) => count += more,
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(count)
}

fn write(file: &File, at: Place, bytes: &[u8]) -> rustix::io::Result<Done> {
    let count = match at {
        Place::At(offset) => rustix::io::pwrite(file, bytes, offset)?,
        Place::End => rustix::io::pwritev2(file, &[IoSlice::new(bytes)], 0, ReadWriteFlags::APPEND)?,
        // This offset stands for the position, which then moves.
        Place::Here(Some(Jump::End)) => rustix::io::pwritev2(file, &[IoSlice::new(bytes)], u64::MAX, ReadWriteFlags::APPEND)?,
        Place::Here(jump) => {
            jump.map(|jump| go_to(file, jump)).transpose()?;
            rustix::io::write(file, bytes)?
        }
    };
    Ok(Done::Count(count as u32))
}

fn go_to(file: &File, jump: Jump) -> rustix::io::Result<u64> {
    let to = match jump {
        Jump::To(offset) => SeekFrom::Start(offset),
        Jump::By(bytes) => SeekFrom::Current(bytes),
        Jump::End => SeekFrom::End(0),
    };
    rustix::fs::seek(file, to)
}

/// Whether two descriptions are of one file. No file server is asked.
#[must_use]
pub fn is_same_file(one: &File, other: &File) -> bool {
    let id = |file: &File| {
        let found = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
        Some((found.stx_dev_major, found.stx_dev_minor, found.stx_ino))
    };
    id(one).is_some_and(|found| Some(found) == id(other))
}

/// A second description of the same file, with all rights that can be had: locks of its own.
pub(crate) fn open_again(file: &File) -> std::io::Result<File> {
    let path = fd_table::link(file.as_raw_fd());
    File::options().read(true).write(true).open(&path).or_else(|_| File::open(&path)).or_else(|_| File::options().write(true).open(&path))
}

/// On a description of our own: asking moves the position.
fn find(file: &File, offset: u64, hole: bool) -> rustix::io::Result<Done> {
    let own = File::open(fd_table::link(file.as_raw_fd())).map_err(|_| rustix::io::Errno::NXIO)?;
    let from = if hole { SeekFrom::Hole(offset) } else { SeekFrom::Data(offset) };
    rustix::fs::seek(&own, from).map(Done::Offset)
}

/// What has come of all events.
fn poll(file: &File) -> Result<Done, i32> {
    use nix::poll::{PollFd, PollFlags, PollTimeout};
    let events = PollFlags::POLLIN | PollFlags::POLLPRI | PollFlags::POLLOUT | PollFlags::POLLRDNORM | PollFlags::POLLWRNORM;
    let mut fds = [PollFd::new(file.as_fd(), events)];
    nix::poll::poll(&mut fds, PollTimeout::ZERO).map_err(|errno| errno as i32)?;
    Ok(Done::Events(fds[0].revents().unwrap_or(PollFlags::empty()).bits()))
}

pub(crate) fn take(file: &File, lock: &Lock) -> Result<Done, i32> {
    match lock.owner {
        Owner::Process(_) => return Err(libc::ENOSYS),
        Owner::Description => drop(fcntl(file, FcntlArg::F_OFD_SETLK(&record(lock))).map_err(|errno| errno as i32)?),
        Owner::Flock => {
            let operation = match i32::from(lock.kind) {
                libc::F_RDLCK => FlockOperation::NonBlockingLockShared,
                libc::F_WRLCK => FlockOperation::NonBlockingLockExclusive,
                _ => FlockOperation::NonBlockingUnlock,
            };
            rustix::fs::flock(file, operation).map_err(rustix::io::Errno::raw_os_error)?;
        }
    }
    Ok(Done::Nothing)
}

fn test(file: &File, lock: &Lock) -> Result<Done, i32> {
    if lock.owner != Owner::Description {
        return Err(libc::ENOSYS);
    }
    let mut found = record(lock);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut found)).map_err(|errno: Errno| errno as i32)?;
    let holder = (i32::from(found.l_type) != libc::F_UNLCK)
        .then_some((Lock { kind: found.l_type, start: found.l_start, length: found.l_len, ..*lock }, found.l_pid));
    Ok(Done::Holder(holder))
}

fn record(lock: &Lock) -> libc::flock {
    libc::flock { l_type: lock.kind, l_whence: libc::SEEK_SET as i16, l_start: lock.start, l_len: lock.length, l_pid: 0 }
}

fn shown(stat: &rustix::fs::Stat) -> Stat {
    let time = |seconds: i64, nanoseconds: u64| (seconds, u32::try_from(nanoseconds).unwrap_or(0));
    Stat {
        bytes: stat.st_size.unsigned_abs(),
        blocks: stat.st_blocks.unsigned_abs(),
        mode: stat.st_mode,
        links: u32::try_from(stat.st_nlink).unwrap_or(u32::MAX),
        uid: stat.st_uid,
        gid: stat.st_gid,
        times: [time(stat.st_atime, stat.st_atime_nsec), time(stat.st_mtime, stat.st_mtime_nsec), time(stat.st_ctime, stat.st_ctime_nsec)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Seek, Write};

    fn file(text: &str) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file.rewind().unwrap();
        file
    }

    fn read_text(file: &File, at: Place, bytes: u32) -> String {
        match execute(file, &What::Read { at, bytes }) {
            Ok(Done::Bytes(bytes)) => String::from_utf8(bytes).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn what_the_guest_reads_is_read_for_all() {
        let mut file = file("one two three");
        assert_eq!(read_text(&file, Place::Here(None), 4), "one ");
        assert_eq!(read_text(&file, Place::At(8), 5), "three");
        assert_eq!(read_text(&file, Place::Here(Some(Jump::By(-2))), 1), "e");
        assert_eq!(execute(&file, &What::Move(Jump::To(4))), Ok(Done::Offset(4)));
        let mut rest = String::new();
        file.read_to_string(&mut rest).unwrap();
        assert_eq!(rest, "two three");
        assert_eq!(execute(&file, &What::Find { offset: 0, hole: true }), Ok(Done::Offset(13)));
        assert_eq!(file.stream_position().unwrap(), 13);
    }

    #[test]
    fn a_pipe_is_never_waited_for() {
        let (reader, writer) = nix::unistd::pipe2(nix::fcntl::OFlag::O_NONBLOCK).unwrap();
        let (reader, writer) = (File::from(reader), File::from(writer));
        let read = What::Read { at: Place::Here(None), bytes: 9 };
        assert_eq!(execute(&reader, &read), Err(libc::EAGAIN));
        assert_eq!(execute(&writer, &What::Write { at: Place::Here(None), bytes: vec![7] }), Ok(Done::Count(1)));
        assert!(matches!(execute(&reader, &What::Poll), Ok(Done::Events(events)) if events & libc::POLLIN != 0));
        assert_eq!(execute(&reader, &read), Ok(Done::Bytes(vec![7])));
        drop(writer);
        assert_eq!(execute(&reader, &read), Ok(Done::Bytes(vec![])));
    }

    #[test]
    fn locks_of_descriptions_are_their_own() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let open = || File::options().read(true).write(true).create(true).truncate(false).open(&path).unwrap();
        let (one, other) = (open(), open());
        for owner in [Owner::Flock, Owner::Description] {
            let lock = |kind: i32| Lock { owner, kind: kind as i16, start: 0, length: 0 };
            assert_eq!(execute(&one, &What::Lock(lock(libc::F_WRLCK))), Ok(Done::Nothing));
            assert_eq!(execute(&other, &What::Lock(lock(libc::F_RDLCK))), Err(libc::EAGAIN));
            assert_eq!(execute(&one, &What::Lock(lock(libc::F_UNLCK))), Ok(Done::Nothing));
            assert_eq!(execute(&other, &What::Lock(lock(libc::F_RDLCK))), Ok(Done::Nothing));
            assert_eq!(execute(&other, &What::Lock(lock(libc::F_UNLCK))), Ok(Done::Nothing));
        }
    }
}
