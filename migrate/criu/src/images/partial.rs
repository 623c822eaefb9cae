//! System calls that CRIU's stop has ended with a part of their count. The copy does the rest ([`mosix_sys::partial`]).

use std::collections::HashMap;
use std::path::Path;

use mosix_sys::partial::{Jump, Rest};
use mosix_sys::procfs::{innermost_pid, threads};

use super::ImageError;
use super::calls::is_32_bit;
use super::cores::Cores;
use super::messages::UserX86Regs;
use super::signals::interruption;

/// The threads whose calls may be partly done, by their own numbers.
#[derive(Debug, Default)]
pub(crate) struct PartialCalls(HashMap<i32, Rest>);

impl PartialCalls {
    /// To be called when CRIU has stopped the processes, and before their memory is read: it may write to it.
    pub(crate) fn prepare(pids: &[i32]) -> Self {
        let all = pids.iter().flat_map(|pid| threads(*pid).unwrap_or_default());
        Self(all.filter_map(|thread| Rest::prepare(thread).and_then(|rest| Some((innermost_pid(thread)?, rest)))).collect())
    }

    /// Makes the threads in the image folder `dir` do the rest. A pending signal with a handler leaves the count short, as without a move.
    pub(crate) fn update_images(&self, dir: &Path) -> Result<(), ImageError> {
        if self.0.is_empty() {
            return Ok(());
        }
        let mut cores = Cores::read(dir)?;
        for (thread, core) in cores.edit() {
            let rest = self.0.get(&thread).filter(|_| interruption(core).is_none());
            if let (Some(rest), Some(info)) = (rest, &mut core.thread_info) {
                info.gpregs = continued(info.gpregs, rest).unwrap_or(info.gpregs);
            }
        }
        cores.save()
    }
}

fn continued(now: UserX86Regs, rest: &Rest) -> Option<UserX86Regs> {
    if is_32_bit(&now) {
        return None;
    }
    let Jump { ip, rcx, r11 } = rest.jump(now.ip, now.cx, now.ax)?;
    Some(UserX86Regs { ip, cx: rcx, r11, ax: now.orig_ax, ..now })
}
