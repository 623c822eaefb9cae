//! From glibc 2.41 on, a cancellation point such as `wait4` leaves its system call to shared helpers. This finds the place to which they return.

use std::collections::BTreeSet;

use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction, InstructionInfoFactory, Mnemonic, OpAccess, Register};

use super::Site;
use super::memory::JUMP_BYTES;

/// A deeper call, or one after the system call, cancels the thread and does not return.
const MAX_DEPTH: usize = 3;
/// Maximum number of instructions that are followed.
const MAX_STEPS: usize = 512;

/// The only `ret` of the function at `start`, with the padding behind it. `None` unless `argument` is there as the system call has left it.
/// `code` returns the bytes from an address on.
pub(super) fn end_of<'a>(start: u64, argument: Register, code: impl Fn(u64) -> Option<&'a [u8]>) -> Option<Site> {
    let decode = |address| Some(Decoder::with_ip(64, code(address)?, address, DecoderOptions::NONE).decode());
    let (mut factory, mut seen, mut ends) = (InstructionInfoFactory::new(), BTreeSet::new(), BTreeSet::new());
    let mut paths = vec![(start, Vec::new(), false)];
    while let Some(path) = paths.pop() {
        if !seen.insert(path.clone()) {
            continue;
        }
        let (address, mut callers, has_called) = path;
        let one: Instruction = decode(address).filter(|_| seen.len() <= MAX_STEPS)?;
        let mut used = factory.info(&one).used_registers().iter();
        if has_called && used.any(|used| used.register().full_register() == argument && used.access() != OpAccess::Read) {
            return None;
        }
        let (next, target) = (one.next_ip(), one.near_branch_target());
        match one.flow_control() {
            _ if one.code() == Code::Syscall => paths.push((next, callers, true)),
            FlowControl::Next => paths.push((next, callers, has_called)),
            FlowControl::UnconditionalBranch => paths.push((target, callers, has_called)),
            FlowControl::ConditionalBranch => paths.extend([next, target].map(|address| (address, callers.clone(), has_called))),
            FlowControl::Call if has_called || callers.len() == MAX_DEPTH => {}
            FlowControl::Call => paths.push((target, [callers, vec![next]].concat(), false)),
            FlowControl::Return if has_called => match callers.pop() {
                Some(caller) => paths.push((caller, callers, true)),
                None => drop(ends.insert(address)),
            },
            _ => return None,
        }
    }
    let address = ends.pop_first().filter(|_| ends.is_empty())?;
    let padding = decode(address + 1).filter(|one| one.mnemonic() == Mnemonic::Nop && one.len() >= JUMP_BYTES - 1);
    padding.and(Some(Site { address, replaced: code(address)?.get(..JUMP_BYTES)?.to_vec() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_helper_must_keep_the_argument_and_the_return_needs_padding() {
        let (call_and_return, system_call, nop) = ([0xe8, 5, 0, 0, 0, 0xc3], [0x0f, 0x05], [0x0f, 0x1f, 0x40, 0x00]);
        let (clear_r10, clear_r9) = ([0x45, 0x31, 0xd2], [0x45, 0x31, 0xc9]);
        let end = |padding: [u8; 4], afterwards: [u8; 3]| {
            let code = [&call_and_return[..], &padding, &clear_r10, &system_call, &afterwards, &[0xc3]].concat();
            end_of(0, Register::R10, |address| code.get(address as usize..)).map(|site| site.address)
        };
        assert_eq!([end(nop, clear_r9), end(nop, clear_r10), end([0x55; 4], clear_r9)], [Some(5), None, None]);
    }
}
