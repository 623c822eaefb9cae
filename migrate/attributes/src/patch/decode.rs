//! Chooses the instructions of a function that jumps replace. Without I/O.

use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction, Mnemonic, Register};
use serde::{Deserialize, Serialize};

use super::memory::{JUMP_BYTES, jump};

/// An instruction that a jump can replace. It does the same at any address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Site {
    pub(crate) address: u64,
    /// As it is in the library's file.
    pub(crate) replaced: Vec<u8>,
}

impl Site {
    /// The same in a library that is loaded at `base`.
    pub(crate) fn loaded_at(&self, base: u64) -> Self {
        Self { address: base + self.address, replaced: self.replaced.clone() }
    }

    /// Code for the address `at` that runs the replaced instruction, and continues behind it. `None`: that is out of reach.
    pub(crate) fn resume(&self, at: u64) -> Option<Vec<u8>> {
        let length = self.replaced.len() as u64;
        Some([self.replaced.clone(), jump(at.checked_add(length)?, self.address.checked_add(length)?)?].concat())
    }
}

/// `mov eax, NUMBER` and `syscall`.
pub(super) struct SystemCall {
    pub(super) address: u64,
    /// The comparison of the result, if it follows directly.
    pub(super) test: Option<Site>,
}

/// The start of a function.
pub(super) struct Function<'a> {
    pub(super) address: u64,
    code: &'a [u8],
    /// Without `endbr64`.
    body: Vec<Instruction>,
}

impl<'a> Function<'a> {
    pub(super) fn decode(address: u64, code: &'a [u8]) -> Self {
        let all = Decoder::with_ip(64, code, address, DecoderOptions::NONE).into_iter().take_while(|one| !one.is_invalid());
        Self { address, code, body: all.skip_while(|one| one.code() == Code::Endbr64).collect() }
    }

    fn rest(&self, from: &Instruction) -> &[u8] {
        &self.code[(from.ip() - self.address) as usize..]
    }

    fn site(&self, one: &Instruction) -> Option<Site> {
        let is_movable = one.flow_control() == FlowControl::Next && !one.is_ip_rel_memory_operand();
        (is_movable && one.len() >= JUMP_BYTES).then(|| Site { address: one.ip(), replaced: self.rest(one)[..one.len()].to_vec() })
    }

    /// The first system call with a constant number.
    pub(super) fn system_call(&self) -> Option<SystemCall> {
        self.system_calls().next()
    }

    pub(super) fn system_calls(&self) -> impl Iterator<Item = SystemCall> {
        let loads_number =
            |one: &Instruction| (one.code(), one.op0_register(), one.len()) == (Code::Mov_r32_imm32, Register::EAX, JUMP_BYTES);
        let is_test = |one: &&Instruction| one.mnemonic() == Mnemonic::Cmp && one.op0_register().full_register() == Register::RAX;
        let calls = self.body.windows(2).enumerate().filter(move |(_, pair)| loads_number(&pair[0]) && pair[1].code() == Code::Syscall);
        calls.map(move |(index, pair)| {
            let test = self.body.get(index + 2).filter(is_test).and_then(|one| self.site(one));
            SystemCall { address: pair[0].ip(), test }
        })
    }

    /// The first instruction.
    pub(super) fn start(&self) -> Option<Site> {
        self.site(self.body.first()?)
    }

    /// The test of the result in a function that begins with its system call.
    pub(super) fn after_first_call(&self) -> Option<Site> {
        self.system_call().filter(|call| call.address == self.body[0].ip())?.test
    }

    /// The second of two loads into `rax` with which a function begins that calls the vDSO.
    pub(super) fn vdso_load(&self) -> Option<Site> {
        let loads = self.body.first_chunk::<2>()?;
        loads.iter().all(|one| one.code() == Code::Mov_r64_rm64 && one.op0_register() == Register::RAX).then(|| self.site(&loads[1]))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDBR64: &[u8] = &[0xf3, 0x0f, 0x1e, 0xfa];
    /// `mov eax, 98` and `syscall`.
    const CALL: &[u8] = &[0xb8, 98, 0, 0, 0, 0x0f, 0x05];
    /// `cmp rax, -4096`.
    const TEST: &[u8] = &[0x48, 0x3d, 0x00, 0xf0, 0xff, 0xff];
    const PUSH_RBP: &[u8] = &[0x55];
    /// `mov rax, [rip + 16]` and `mov rax, [rax + 0x2e0]`.
    const LOADS: [&[u8]; 2] = [&[0x48, 0x8b, 0x05, 0x10, 0, 0, 0], &[0x48, 0x8b, 0x80, 0xe0, 2, 0, 0]];

    fn offset(parts: &[&[u8]], choose: impl Fn(&Function<'_>) -> Option<Site>) -> Option<u64> {
        choose(&Function::decode(0x1000, &parts.concat())).map(|site| site.address - 0x1000)
    }

    #[test]
    fn bytes_within_another_instruction_are_no_system_call() {
        let test = |function: &Function<'_>| function.system_call()?.test;
        assert_eq!(offset(&[PUSH_RBP, CALL, TEST], test), Some(8));
        let load_constant = [0x48, 0xb9, 0];
        assert_eq!(offset(&[&load_constant, CALL, TEST], test), None);
    }

    #[test]
    fn a_clock_function_must_not_have_used_its_stack() {
        assert_eq!(offset(&[ENDBR64, CALL, TEST], |it| it.after_first_call()), Some(11));
        assert_eq!(offset(&[PUSH_RBP, CALL, TEST], |it| it.after_first_call()), None);
        assert_eq!(offset(&LOADS, |it| it.vdso_load()), Some(7));
        assert_eq!(offset(&[PUSH_RBP, LOADS[0], LOADS[1]], |it| it.vdso_load()), None);
        assert_eq!(offset(&[LOADS[0], &LOADS[1][..3]], |it| it.vdso_load()), None, "cut off");
    }
}
