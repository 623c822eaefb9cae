//! Processes without a program: such a one has a page of code and some of data, and makes the system calls that it was given. So it costs the kernel's memory for a
//! process and three or four pages.
//!
//! It is forked from the agent, blocks all signals and unmaps everything else. All that is unsafe about it is here.

use std::ffi::{CStr, c_long};
use std::io;
use std::ops::Range;

use crate::sys::{self, Fork};

/// Where the code is: above any usual `vm.mmap_min_addr`, and below all programs and libraries.
const CODE: Range<u64> = 0x10_0000..0x10_1000;
/// Calls, and what they point to.
const DATA: Range<u64> = 0x10_1000..0x10_6000;
/// End of what a process may map, but for one that asks for more.
const END_OF_MEMORY: u64 = 0x7fff_ffff_f000;
/// At least the length of [`make_calls`].
const CODE_BYTES: usize = 64;

/// The kernel's set of signals.
const SIGNAL_SET_BYTES: usize = 8;

/// A system call: its number and arguments, and the address of the next one.
type Call = [u64; 8];
const CALL_BYTES: u64 = size_of::<Call>() as u64;

/// Makes the call at the address in `r12`, then the next one, and so on. Is copied, and so must not refer to any other place.
#[unsafe(naked)]
unsafe extern "C" fn make_calls() -> ! {
    std::arch::naked_asm!(
        "2: mov rax, [r12]",
        "mov rdi, [r12 + 8]",
        "mov rsi, [r12 + 16]",
        "mov rdx, [r12 + 24]",
        "mov r10, [r12 + 32]",
        "mov r8, [r12 + 40]",
        "mov r9, [r12 + 48]",
        "syscall",
        "mov r12, [r12 + 56]",
        "jmp 2b",
    )
}

/// What such a process does: calls that it makes once, and calls that it repeats until it is killed. None may have a result that matters for the others.
pub(crate) struct Calls {
    data: Vec<u8>,
    once: Vec<[u64; 7]>,
    repeated: Vec<[u64; 7]>,
}

impl Calls {
    /// Begins with those by which it leaves the agent behind.
    pub(crate) fn new() -> Self {
        let mut calls = Self { data: Vec::new(), once: Vec::new(), repeated: Vec::new() };
        let all = calls.keep(&[0xff; SIGNAL_SET_BYTES]);
        calls.once(libc::SYS_rt_sigprocmask, &[libc::SIG_SETMASK as u64, all, 0, SIGNAL_SET_BYTES as u64]);
        // The kernel writes there each time when the process has lost its CPU.
        for (address, length) in sequence_areas() {
            calls.once(libc::SYS_rseq, &[address, length, UNREGISTER, SIGNATURE]);
        }
        calls.once(libc::SYS_munmap, &[DATA.end, END_OF_MEMORY - DATA.end]);
        calls
    }

    /// Keeps bytes for the calls; returns their address, which is a multiple of 8.
    pub(crate) fn keep(&mut self, bytes: &[u8]) -> u64 {
        let address = DATA.start + self.data.len() as u64;
        self.data.extend_from_slice(bytes);
        self.data.resize(self.data.len().next_multiple_of(8), 0);
        address
    }

    /// A call that is made once.
    pub(crate) fn once(&mut self, number: c_long, arguments: &[u64]) {
        self.once.push(call(number, arguments));
    }

    /// One that is made again and again, in turn with the others.
    pub(crate) fn repeat(&mut self, number: c_long, arguments: &[u64]) {
        self.repeated.push(call(number, arguments));
    }

    /// All of it as it lies in memory, and the address of the first call.
    fn laid_out(mut self) -> (Vec<u8>, u64) {
        let first = DATA.start + self.data.len() as u64;
        let count = self.once.len() + self.repeated.len();
        for (index, call) in self.once.iter().chain(&self.repeated).enumerate() {
            let next = if index + 1 == count { self.once.len() } else { index + 1 };
            let next = first + next as u64 * CALL_BYTES;
            self.data.extend(call.iter().chain([&next]).flat_map(|word| word.to_ne_bytes()));
        }
        (self.data, first)
    }
}

fn call(number: c_long, arguments: &[u64]) -> [u64; 7] {
    let mut call = [0; 7];
    call[0] = number as u64;
    call.iter_mut().skip(1).zip(arguments).for_each(|(to, from)| *to = *from);
    call
}

/// Where these processes begin: mapped in the agent, and so in each that it forks.
pub(crate) struct Nursery(());

impl Drop for Nursery {
    fn drop(&mut self) {
        for range in [CODE, DATA] {
            // SAFETY: `open` has mapped these pages, and only `self` has used them.
            unsafe { libc::munmap(range.start as *mut _, length(&range)) };
        }
    }
}

impl Nursery {
    /// Maps it. There must be no other.
    pub(crate) fn open() -> io::Result<Self> {
        map(&CODE)?;
        map(&DATA)?;
        let code = make_calls as *const () as *const u8;
        // SAFETY: the function's code is readable, and so is what the linker puts behind it; the target was just mapped, writable and for nobody else.
        unsafe { std::ptr::copy_nonoverlapping(code, CODE.start as *mut u8, CODE_BYTES) };
        // SAFETY: nobody has a reference to the page.
        let protected = unsafe { libc::mprotect(CODE.start as *mut _, length(&CODE), libc::PROT_READ | libc::PROT_EXEC) };
        if protected < 0 { Err(io::Error::last_os_error()) } else { Ok(Self(())) }
    }

    /// Starts a process with this number.
    pub(crate) fn start(&mut self, pid: i32, calls: Calls) -> io::Result<()> {
        let (data, first) = calls.laid_out();
        if data.len() > length(&DATA) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // SAFETY: the pages were mapped by `open`, and only `self`, which is borrowed mutably, writes there.
        unsafe { std::ptr::copy_nonoverlapping(data.as_ptr(), DATA.start as *mut u8, data.len()) };
        match sys::fork_as(pid)? {
            Fork::Parent(_) => Ok(()),
            // SAFETY: this process is a copy that nobody else knows. The code at that place runs the calls that were just written, and never returns; it uses no stack.
            Fork::Child => unsafe {
                std::arch::asm!("jmp {code}", code = in(reg) CODE.start, in("r12") first, options(noreturn));
            },
        }
    }
}

fn length(range: &Range<u64>) -> usize {
    (range.end - range.start) as usize
}

fn map(range: &Range<u64>) -> io::Result<()> {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
    // SAFETY: a new mapping where there is none.
    let place = unsafe { libc::mmap(range.start as *mut _, length(range), libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) };
    if place == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// `RSEQ_FLAG_UNREGISTER`, and the signature of glibc on x86.
const UNREGISTER: u64 = 1;
const SIGNATURE: u64 = 0x5305_3053;
/// Length of a restartable sequence area as most kernels and versions of glibc have it.
const AREA_BYTES: u64 = 32;

/// Where glibc may have registered the restartable sequence area of this thread, with the lengths that it may have. Without one there is nothing to do.
fn sequence_areas() -> Vec<(u64, u64)> {
    let offset = symbol(c"__rseq_offset").map(|place| {
        // SAFETY: glibc has a `ptrdiff_t` with this name, which never changes.
        unsafe { *place.cast::<isize>() }
    });
    let size = symbol(c"__rseq_size").map(|place| {
        // SAFETY: glibc has an `unsigned int` with this name, which never changes.
        unsafe { *place.cast::<u32>() }
    });
    let (Some(offset), Some(size)) = (offset, size.filter(|size| *size > 0)) else { return Vec::new() };
    let thread: u64;
    // SAFETY: on x86-64 the first word of a thread's own memory is its address.
    unsafe { std::arch::asm!("mov {}, qword ptr fs:[0]", out(reg) thread, options(nostack, readonly, preserves_flags)) };
    let address = thread.wrapping_add_signed(offset as i64);
    let longer = u64::from(size).next_multiple_of(AREA_BYTES);
    if longer == AREA_BYTES { vec![(address, AREA_BYTES)] } else { vec![(address, AREA_BYTES), (address, longer)] }
}

fn symbol(name: &CStr) -> Option<*const u8> {
    // SAFETY: the name ends with a NUL and lives through the call.
    let place = unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) };
    (!place.is_null()).then_some(place.cast_const().cast())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn calls_are_made_in_order_and_the_last_ones_repeated() {
        let mut calls = Calls { data: Vec::new(), once: Vec::new(), repeated: Vec::new() };
        assert_eq!([calls.keep(b"one"), calls.keep(b"two")], [DATA.start, DATA.start + 8]);
        calls.once(5, &[1, 2]);
        calls.repeat(6, &[]);
        calls.repeat(7, &[3]);
        let (data, first) = calls.laid_out();
        let word = |at: usize| u64::from_ne_bytes(data[16 + at * 8..][..8].try_into().unwrap());
        assert_eq!((first, word(0), word(1), word(2)), (DATA.start + 16, 5, 1, 2));
        assert_eq!([word(7), word(15), word(23)], [first + 64, first + 128, first + 64]);
    }

    /// A number that is free: the process must be made with one.
    #[test]
    fn a_process_without_a_program_does_what_it_was_given() {
        let mut nursery = Nursery::open().unwrap();
        let (mut read, write) = std::io::pipe().unwrap();
        let mut calls = Calls::new();
        let text = calls.keep(b"here");
        calls.once(libc::SYS_write, &[write.as_raw_fd() as u64, text, 4]);
        calls.repeat(libc::SYS_pause, &[]);
        let pid = (20_000..30_000).find(|pid| !std::path::Path::new(&format!("/proc/{pid}")).exists()).unwrap();
        if let Err(error) = nursery.start(pid, calls) {
            return println!("skipped: no process with a number of our choice: {error}");
        }
        let mut said = [0; 4];
        read.read_exact(&mut said).unwrap();
        assert_eq!(&said, b"here");
        let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
        assert!(maps.lines().count() <= 3, "{maps}");
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL).unwrap();
        assert_eq!(sys::wait_child(pid, true).map(|news| news.status), Some(libc::SIGKILL));
    }
}
