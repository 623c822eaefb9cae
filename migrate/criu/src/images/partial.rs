//! System calls that CRIU's stop has ended with a part of their count. The copy does the rest ([`mosix_sys::partial`]).

use std::collections::HashMap;
use std::path::Path;

use mosix_sys::partial::{Jump, Rest};
use mosix_sys::procfs::{innermost_pid, threads};
use prost::Message;

use super::ImageError;
use super::calls::{COMPAT, REGISTERS, THREAD_INFO};
use super::cores::{self, change};
use super::signals::interruption;

/// Those of `user_x86_regs_entry` that matter here.
#[derive(Clone, Copy, PartialEq, Message)]
struct Registers {
    #[prost(uint64, optional, tag = "7")]
    r11: Option<u64>,
    #[prost(uint64, optional, tag = "11")]
    ax: Option<u64>,
    #[prost(uint64, optional, tag = "12")]
    cx: Option<u64>,
    #[prost(uint64, optional, tag = "16")]
    orig_ax: Option<u64>,
    #[prost(uint64, optional, tag = "17")]
    ip: Option<u64>,
    #[prost(int32, optional, tag = "28")]
    mode: Option<i32>,
}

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
        cores::rewrite(dir, |thread, core| {
            let rest = self.0.get(&thread).filter(|_| interruption(core).is_none())?;
            change(core, THREAD_INFO, |thread| change(thread, REGISTERS, |registers| continued(registers, rest)))
        })
    }
}

/// Of a field that comes twice the last one counts.
fn continued(registers: &[u8], rest: &Rest) -> Option<Vec<u8>> {
    let now = Registers::decode(registers).ok().filter(|now| now.mode != Some(COMPAT))?;
    let Jump { ip, rcx, r11 } = rest.jump(now.ip?, now.cx?, now.ax?)?;
    let new = Registers { ip: Some(ip), cx: Some(rcx), r11: Some(r11), ax: now.orig_ax, ..Registers::default() };
    Some([registers, &new.encode_to_vec()].concat())
}
