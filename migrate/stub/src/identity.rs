//! Gives a stub the process group, session and name that its process has taken.

use std::io;
use std::ops::Range;
use std::time::Instant;

use mosix_sys::procfs::Stat;
use mosix_sys::sys;
use mosix_sys::tracee::{self, Failure, Injector};

use crate::error::StubError;
use crate::keeper::{Keeper, ORDER_LIMIT};
use crate::{procfs, stub_image};

/// Longest command line that is shown, bytes. It lies on the stub's stack, far below what the kernel put there.
const COMMAND_LINE_BYTES: usize = 4096;
const COMMAND_LINE_BELOW: u64 = 16 << 10;

impl Keeper {
    pub(crate) fn regroup(&mut self, pid: i32, group: i32, session: i32) -> Result<(), StubError> {
        let (_, own_group, own_session) = procfs::family(pid).unwrap_or_default();
        let (name, number, arguments) = if session == pid && own_session != pid {
            ("setsid", libc::SYS_setsid, [0, 0])
        } else if group != own_group {
            ("setpgid", libc::SYS_setpgid, [0, group as u64])
        } else {
            return Ok(());
        };
        self.inject_even_if_stopped(pid, Instant::now() + ORDER_LIMIT, |stub| {
            stub.call(number, &arguments).map(|result| note(pid, name, result))
        })
    }

    pub(crate) fn rename(&mut self, pid: i32, comm: &[u8], command_line: &[u8]) -> Result<(), StubError> {
        let show = |stub: &mut Injector| show_name(stub, comm).and_then(|()| show_command_line(stub, command_line));
        self.inject_even_if_stopped(pid, Instant::now() + ORDER_LIMIT, show)
    }
}

fn show_name(stub: &mut Injector, comm: &[u8]) -> Result<(), Failure> {
    let place = (stub.base.rsp - 512) & !63;
    let mut name = [0; 16];
    name.iter_mut().zip(comm.iter().take(15)).for_each(|(to, from)| *to = *from);
    sys::write_memory(stub.pid, place, &name).map_err(tracee::os("writing to a stub"))?;
    note(stub.pid, "PR_SET_NAME", stub.call(libc::SYS_prctl, &[libc::PR_SET_NAME as u64, place])?);
    Ok(())
}

/// Writes it to the stack and tells the kernel where it is. That needs all the limits of an address space; the others mean nothing for a stub.
fn show_command_line(stub: &mut Injector, command_line: &[u8]) -> Result<(), Failure> {
    let text = command_line.get(..COMMAND_LINE_BYTES).unwrap_or(command_line);
    // What is shown may be longer than what is told.
    if text.is_empty() || std::fs::read(format!("/proc/{}/cmdline", stub.pid)).is_ok_and(|shown| shown.starts_with(text)) {
        return Ok(());
    }
    let mut text = text.to_vec();
    if text.last() != Some(&0) {
        text.push(0);
    }
    let start = (stub.base.rsp - COMMAND_LINE_BELOW) & !63;
    if let Err(error) = sys::write_memory(stub.pid, start, &text) {
        // Its stack may be limited to less.
        note(stub.pid, "writing its command line", Err(error));
        return Ok(());
    }
    let arguments = memory_map(stub, start..start + text.len() as u64, -1)?;
    note(stub.pid, "PR_SET_MM_MAP", stub.call(libc::SYS_prctl, &arguments)?);
    Ok(())
}

/// Prepares a prctl(2) that sets the place of the command line and, unless its descriptor is -1, the program. Returns the arguments.
pub(crate) fn memory_map(stub: &Injector, Range { start, end }: Range<u64>, program: i32) -> Result<[u64; 4], Failure> {
    let code = stub_image::ENTRY & !0xfff;
    let (code_end, heap) = (stub_image::ENTRY + 9, code + 0x10000);
    let environment = Stat::of_thread(stub.pid, stub.pid).ok().and_then(|stat| stat.environment()).unwrap_or(end..end);
    // struct prctl_mm_map: code, data, heap, stack, arguments, environment, no new auxiliary vector, program
    let (texts, program) = ([start, end, environment.start, environment.end], u64::from(program.cast_unsigned()) << 32);
    let map: [&[u64]; 3] = [&[code, code_end, code, code_end, heap, heap, stub.base.rsp], &texts, &[0, program]];
    let bytes: Vec<u8> = map.concat().iter().flat_map(|word| word.to_le_bytes()).collect();
    let place = (stub.base.rsp - 1024) & !63;
    sys::write_memory(stub.pid, place, &bytes).map_err(tracee::os("writing to a stub"))?;
    Ok([libc::PR_SET_MM as u64, libc::PR_SET_MM_MAP as u64, place, bytes.len() as u64])
}

/// What cannot be had stays as it was.
pub(crate) fn note(pid: i32, call: &'static str, result: io::Result<u64>) {
    if let Err(error) = result {
        tracing::debug!(pid, call, %error, "a stub could not be made like its guest");
    }
}
