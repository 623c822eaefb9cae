//! Makes a held thread run system calls. A call under ptrace costs two context switches, so most are queued, and run by a loop in the stub.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use mosix_stub::stub_image::OWN_MEMORY;
use mosix_sys::sys;
use mosix_sys::tracee::Injector;

const CODE: Range<u64> = OWN_MEMORY.end..OWN_MEMORY.end + 0x1000;
/// Buffers of the calls, followed by their table.
const DATA: Range<u64> = CODE.end..CODE.end + 0x2_0000;
/// The addresses that a process must not use.
pub(crate) const RESERVED: Range<u64> = OWN_MEMORY.start..DATA.end;
/// The queue is run when it has this size, so that any further call still fits.
const FULL_BYTES: usize = 0x1_0000;
/// A call in the table: its number, and six arguments.
const ENTRY_BYTES: usize = 56;
const END_OF_TABLE: u64 = 1 << 63;

/// Runs the table at `rbx` until its end, or until a call fails.
const LOOP: [&[u8]; 14] = [
    &[0x48, 0x8b, 0x03],                   // again: mov rax, [rbx]
    &[0x48, 0x85, 0xc0],                   // test rax, rax
    &[0x78, 0x26],                         // js done
    &[0x48, 0x8b, 0x7b, 0x08],             // mov rdi, [rbx + 8]
    &[0x48, 0x8b, 0x73, 0x10],             // mov rsi, [rbx + 16]
    &[0x48, 0x8b, 0x53, 0x18],             // mov rdx, [rbx + 24]
    &[0x4c, 0x8b, 0x53, 0x20],             // mov r10, [rbx + 32]
    &[0x4c, 0x8b, 0x43, 0x28],             // mov r8, [rbx + 40]
    &[0x4c, 0x8b, 0x4b, 0x30],             // mov r9, [rbx + 48]
    &[0x0f, 0x05],                         // syscall
    &[0x48, 0x83, 0xc3, 0x38],             // add rbx, 56
    &[0x48, 0x3d, 0x00, 0xf0, 0xff, 0xff], // cmp rax, -4096
    &[0x76, 0xd2],                         // jbe again
    &[0xcc],                               // done: int3
];

/// A system call with its name, and its arguments as words.
pub(super) struct Call(pub(super) &'static str, pub(super) libc::c_long, pub(super) Vec<u64>);

/// `syscall!(SYS_close, fd)` is that [`Call`].
macro_rules! syscall {
    ($name:ident $(, $argument:expr)*) => {
        $crate::build::calls::Call(&stringify!($name)["SYS_".len()..], libc::$name, vec![$($argument as u64),*])
    };
}
pub(super) use syscall;

pub(super) struct Thread {
    pub(super) tracee: Injector,
    queue: Vec<Call>,
    buffers: Vec<u8>,
}

impl Thread {
    pub(super) fn new(tracee: Injector) -> Self {
        Self { tracee, queue: Vec::new(), buffers: Vec::new() }
    }

    pub(super) fn tid(&self) -> i32 {
        self.tracee.pid
    }

    /// Maps the loop for all threads of the stub, and returns its `/proc/PID/mem`.
    pub(super) fn install_loop(&mut self) -> Result<File> {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED;
        for (range, protection) in [(CODE, libc::PROT_EXEC), (DATA, libc::PROT_WRITE)] {
            self.call(syscall!(SYS_mmap, range.start, range.end - range.start, libc::PROT_READ | protection, flags, u64::MAX, 0))?;
        }
        let memory = File::options().read(true).write(true).open(format!("/proc/{}/mem", self.tid()))?;
        memory.write_all_at(&LOOP.concat(), CODE.start).context("cannot write to the stub")?;
        Ok(memory)
    }

    /// Returns the address that these bytes will have during the next call.
    pub(super) fn buffer(&mut self, bytes: &[u8]) -> u64 {
        let address = DATA.start + self.buffers.len() as u64;
        self.buffers.extend(bytes);
        self.buffers.resize(self.buffers.len().next_multiple_of(8), 0);
        address
    }

    /// The same for a structure of 64-bit fields.
    pub(super) fn words(&mut self, words: &[u64]) -> u64 {
        self.buffer(&words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<_>>())
    }

    /// Reads a buffer that the last call has filled.
    pub(super) fn read(&self, address: u64, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        sys::read_memory(self.tid(), address, &mut bytes)?;
        Ok(bytes)
    }

    /// Queues a call that must succeed.
    pub(super) fn queue(&mut self, call: Call) -> Result<()> {
        self.queue.push(call);
        if self.buffers.len() + self.queue.len() * ENTRY_BYTES < FULL_BYTES { Ok(()) } else { self.flush() }
    }

    /// Runs the queued calls. If there are any, the action of SIGTRAP is reset.
    pub(super) fn flush(&mut self) -> Result<()> {
        let queue = std::mem::take(&mut self.queue);
        if queue.is_empty() && self.buffers.is_empty() {
            return Ok(());
        }
        let entry = |Call(_, number, arguments): &Call| [&[*number as u64], &arguments[..], &[0; 6][arguments.len()..]].concat();
        let table = self.words(&queue.iter().flat_map(entry).chain([END_OF_TABLE]).collect::<Vec<_>>());
        sys::write_memory(self.tid(), DATA.start, &std::mem::take(&mut self.buffers)).context("cannot write to the stub")?;
        if queue.is_empty() {
            return Ok(());
        }
        let end = self.tracee.run_to_breakpoint(libc::user_regs_struct { rip: CODE.start, rbx: table, ..self.tracee.base })?;
        sys::set_blocked(self.tid(), u64::MAX)?;
        let done = end.rbx.wrapping_sub(table) as usize / ENTRY_BYTES;
        let Call(name, _, arguments) = queue.get(done.wrapping_sub(1)).context("the stub has not run its calls")?;
        ensure!(end.rax == END_OF_TABLE, "{name}{arguments:x?}: {}", std::io::Error::from_raw_os_error(end.rax.wrapping_neg() as i32));
        Ok(())
    }

    /// Runs the queued calls, and then this one. The inner result is its own.
    pub(super) fn try_call(&mut self, Call(_, number, arguments): Call) -> Result<std::io::Result<u64>> {
        self.flush()?;
        Ok(self.tracee.call(number, &arguments)?)
    }

    /// The same for a call that must succeed.
    pub(super) fn call(&mut self, call: Call) -> Result<u64> {
        let name = call.0;
        self.try_call(call)?.context(name)
    }

    /// After a failure: drops the queue, and waits for a call that has timed out.
    pub(super) fn reset(&mut self, deadline: std::time::Instant) {
        (self.queue, self.buffers, self.tracee.deadline) = (Vec::new(), Vec::new(), deadline);
        let _ = self.tracee.come_to_rest();
    }
}
