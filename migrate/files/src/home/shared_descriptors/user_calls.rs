//! Calls on a served description for which the kernel checks the caller. The calling thread has the credentials of the guest's user.

use std::fs::File;

use rustix::fs::{Mode, OFlags};
use rustix::io::Result;
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};

use crate::home::directories::syscalls::{get_attribute, link, list_attributes, read, set_attribute, write};
use crate::protocol::{CHUNK_BYTES, Done, UserCall};

pub(crate) fn execute(file: &File, call: UserCall) -> Result<Done> {
    let reopen = |access: OFlags| rustix::fs::open(link(file), access | OFlags::CLOEXEC, Mode::empty()).map(File::from);
    match call {
        UserCall::GetAttribute(name) => get_attribute(file, &name).map(Done::Bytes),
        UserCall::ListAttributes => list_attributes(file).map(Done::Bytes),
        UserCall::SetAttribute { name, value, flags } => set_attribute(file, &name, value.as_deref(), flags).map(|()| Done::Nothing),
        UserCall::PipeSize(None) => fcntl_getpipe_size(file).map(|bytes| Done::Count(bytes as u32)),
        UserCall::PipeSize(Some(bytes)) => fcntl_setpipe_size(file, bytes as usize).map(|bytes| Done::Count(bytes as u32)),
        UserCall::Reopen(access) => reopen(OFlags::from_bits_retain((access & libc::O_ACCMODE).cast_unsigned())).map(|_| Done::Nothing),
        UserCall::Read { offset, bytes } => read(&reopen(OFlags::RDONLY)?, offset, bytes.min(CHUNK_BYTES)).map(Done::Bytes),
        UserCall::Write { offset, bytes } => write(&reopen(OFlags::WRONLY)?, offset, &bytes).map(Done::Count),
    }
}
