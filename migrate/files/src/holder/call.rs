//! Which system call a thread of the guest is in: FUSE does not tell whether a read has a position of its own (pread), nor of which kind a lock is.
//!
//! The thread sleeps in the call until it is answered, so `/proc/TID/syscall` shows it.

use std::fs;
use std::time::Duration;

use crate::protocol::Owner;

/// A thread that has just asked may still be on its way to sleep, or wait for a CPU; then the file says `running`. The pause between looks doubles.
const SHORTEST_PAUSE: Duration = Duration::from_micros(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(2);

/// A system call with its arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Call {
    number: i64,
    arguments: [u64; 6],
}

impl Call {
    /// That of a thread which waits for an answer, and so is certain to sleep; `None` if it is in none (a page fault), or cannot be seen.
    pub(crate) fn of(tid: u32) -> Option<Self> {
        let mut pause = SHORTEST_PAUSE;
        loop {
            let line = fs::read_to_string(format!("/proc/{tid}/syscall")).ok()?;
            if !line.starts_with("running") {
                return Self::parse(&line);
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_ascii_whitespace();
        let number = fields.next()?.parse().ok().filter(|number| *number >= 0)?;
        let mut arguments = [0; 6];
        for argument in &mut arguments {
            *argument = u64::from_str_radix(fields.next()?.trim_start_matches("0x"), 16).ok()?;
        }
        Some(Self { number, arguments })
    }

    pub(crate) fn is_chown(&self) -> bool {
        [libc::SYS_chown, libc::SYS_fchown, libc::SYS_lchown, libc::SYS_fchownat].contains(&self.number)
    }

    /// It reads or writes where the description stands, and moves that on.
    pub(crate) fn goes_on(&self, writes: bool) -> bool {
        // preadv2(2) with -1 does.
        const FROM_HERE: u64 = u64::MAX;
        match self.number {
            libc::SYS_read | libc::SYS_readv | libc::SYS_write | libc::SYS_writev => true,
            libc::SYS_preadv2 | libc::SYS_pwritev2 => self.arguments[3] == FROM_HERE,
            // Without a place for an offset.
            libc::SYS_sendfile => writes || self.arguments[2] == 0,
            libc::SYS_splice | libc::SYS_copy_file_range => self.arguments[if writes { 3 } else { 1 }] == 0,
            _ => false,
        }
    }

    /// Address and length of each buffer that thread `tid` writes with this call; `None` if they cannot be read.
    pub(crate) fn written_buffers(&self, tid: u32) -> Option<Vec<(u64, usize)>> {
        let [_, address, count, ..] = self.arguments;
        match self.number {
            libc::SYS_write | libc::SYS_pwrite64 => Some(vec![(address, count as usize)]),
            libc::SYS_writev | libc::SYS_pwritev | libc::SYS_pwritev2 => {
                let mut vector = vec![0; count.min(libc::UIO_MAXIOV as u64) as usize * size_of::<libc::iovec>()];
                mosix_sys::sys::read_memory(tid.cast_signed(), address, &mut vector).ok().filter(|read| *read == vector.len())?;
                let buffer = |[address, length]: &[[u8; 8]; 2]| (u64::from_ne_bytes(*address), usize::from_ne_bytes(*length));
                Some(vector.as_chunks().0.as_chunks().0.iter().map(buffer).filter(|(_, length)| *length > 0).collect())
            }
            _ => Some(Vec::new()),
        }
    }

    /// It opens a file for reading only.
    pub(crate) fn opens_to_read(&self) -> bool {
        let flags = match self.number {
            libc::SYS_open => self.arguments[1],
            libc::SYS_openat => self.arguments[2],
            _ => return false,
        };
        flags as i32 & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDONLY
    }

    /// Whose the lock is that it takes, tests or gives back.
    pub(crate) fn locks(&self, process: i32) -> Option<Owner> {
        let command = i32::try_from(self.arguments[1]).unwrap_or(-1);
        match (self.number, command) {
            (libc::SYS_flock, _) => Some(Owner::Flock),
            (libc::SYS_fcntl, libc::F_OFD_SETLK | libc::F_OFD_SETLKW | libc::F_OFD_GETLK) => Some(Owner::Description),
            (libc::SYS_fcntl, _) => Some(Owner::Process(process)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::SeqCst;

    use super::*;

    fn call(number: i64, arguments: [u64; 4]) -> Call {
        let [a, b, c, d] = arguments;
        let line = format!("{number} {a:#x} {b:#x} {c:#x} {d:#x} 0x0 0x0 0x7ffd 0x7f00\n");
        Call::parse(&line).unwrap()
    }

    #[test]
    fn only_calls_with_an_offset_leave_the_position() {
        for (number, arguments, writes, goes_on) in [
            (libc::SYS_read, [3, 1, 1, 0], false, true),
            (libc::SYS_pread64, [3, 1, 1, 0], false, false),
            (libc::SYS_pwritev2, [3, 1, 1, u64::MAX], true, true),
            (libc::SYS_pwritev2, [3, 1, 1, 5], true, false),
            (libc::SYS_sendfile, [1, 3, 0x7f00, 9], false, false),
            (libc::SYS_sendfile, [3, 1, 0x7f00, 9], true, true),
            (libc::SYS_splice, [3, 0, 1, 0x7f00], false, true),
            (libc::SYS_io_submit, [3, 0, 0, 0], false, false),
        ] {
            assert_eq!(call(number, arguments).goes_on(writes), goes_on, "{number} {arguments:?}");
        }
        assert_eq!(Call::parse("-1 0x7ffd 0x7f00"), None, "a page fault");
        assert_eq!(Call::parse(""), None);
    }

    #[test]
    fn a_thread_that_takes_long_to_fall_asleep_is_waited_for() {
        let (reader, writer) = std::io::pipe().unwrap();
        let tid = std::sync::atomic::AtomicI32::new(0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                tid.store(rustix::thread::gettid().as_raw_pid(), SeqCst);
                let started = std::time::Instant::now();
                while started.elapsed() < Duration::from_millis(300) {}
                rustix::io::read(&reader, &mut [0u8; 1]).unwrap();
            });
            while tid.load(SeqCst) == 0 {}
            let call = Call::of(tid.load(SeqCst).cast_unsigned());
            drop(writer);
            assert_eq!(call.map(|call| call.number), Some(libc::SYS_read));
        });
    }

    #[test]
    fn the_call_tells_whose_a_lock_is() {
        let lock = |command: i32| call(libc::SYS_fcntl, [3, command as u64, 0, 0]).locks(9);
        assert_eq!(lock(libc::F_SETLKW), Some(Owner::Process(9)));
        assert_eq!(lock(libc::F_OFD_SETLK), Some(Owner::Description));
        assert_eq!(call(libc::SYS_flock, [3, 2, 0, 0]).locks(9), Some(Owner::Flock));
        assert_eq!(call(libc::SYS_close, [3, 0, 0, 0]).locks(9), None);
    }
}
