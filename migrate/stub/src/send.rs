//! Signals that a process sends at home while it is away: its stub sends them. So the kernel decides with the rights of the process, and the receiver sees its number.

use std::io;
use std::time::Instant;

use mosix_sys::sys::{self, SigInfo};
use mosix_sys::tracee;

use crate::error::StubError;
use crate::keeper::{Keeper, ORDER_LIMIT};

impl Keeper {
    /// `value`: that of sigqueue(3). The inner result is the call's own.
    pub(crate) fn send(&mut self, pid: i32, to: i32, signal: i32, value: Option<u64>) -> Result<io::Result<()>, StubError> {
        self.inject(pid, Instant::now() + ORDER_LIMIT, |stub| {
            let (to, number) = (to as u64, signal as u64);
            let Some(value) = value else { return Ok(stub.call(libc::SYS_kill, &[to, number])?.map(drop)) };
            let user = stub.call(libc::SYS_getuid, &[])?.unwrap_or_default();
            let info = SigInfo::queued(signal, value).from_process(pid, user as u32);
            let place = (stub.base.rsp - 512) & !63;
            sys::write_memory(pid, place, &info.to_bytes()).map_err(tracee::os("writing to a stub"))?;
            Ok(stub.call(libc::SYS_rt_sigqueueinfo, &[to, number, place])?.map(drop))
        })
    }
}
