//! Emulates the x86-64 instructions by which programs use semaphores and shared values. Without I/O.
//!
//! A [`Run`] starts at the faulting instruction, and assumes the contents of the one cell that it touches. It continues over instructions that use
//! only registers, up to the first store to the cell. So the load, test and `cmpxchg` of sem_post(3) become one compare-and-exchange at home. If
//! the assumption was right, the run takes effect at that instant; if not, it is repeated with the real contents.

mod arithmetic;
#[cfg(test)]
mod tests;

use iced_x86::{Decoder, DecoderOptions, EncodingKind, Instruction, Mnemonic, OpKind, Register};
use mosix_files::memory::CELL_BYTES;

use arithmetic::{Operation, STATUS, ZERO, compute, holds, keep_carry, mask, sign_extend};

/// Maximum number of instructions in a run.
const MAX_INSTRUCTIONS: usize = 24;
/// Further moves that are emulated only as stores: those of a short memcpy(3) or memset(3), and of a complex number.
const VECTOR_STORES: [Mnemonic; 10] = {
    use Mnemonic::{Movaps, Movdqu, Movupd, Movups, Vmovd, Vmovdqu, Vmovq, Vmovsd, Vmovss, Vmovups};
    [Movaps, Movdqu, Movupd, Movups, Vmovd, Vmovdqu, Vmovq, Vmovsd, Vmovss, Vmovups]
};

/// The registers of a thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Cpu {
    /// By their numbers in instructions: `rax`, `rcx`, `rdx`, `rbx`, `rsp`, `rbp`, `rsi`, `rdi`, `r8` to `r15`.
    pub(crate) general: [u64; 16],
    pub(crate) rip: u64,
    pub(crate) flags: u64,
    /// The SSE register that the first instruction uses: see [`Access::vector`].
    pub(crate) vector: u128,
}

/// A part of the program.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Code<'a> {
    pub(crate) start: u64,
    pub(crate) bytes: &'a [u8],
}

impl Code<'_> {
    fn at(&self, address: u64) -> Option<Instruction> {
        let bytes = self.bytes.get(usize::try_from(address.checked_sub(self.start)?).ok()?..)?;
        Some(Decoder::with_ip(64, bytes, address, DecoderOptions::NONE).decode()).filter(|instruction| !instruction.is_invalid())
    }
}

/// What the next instruction of a thread touches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Access {
    /// Address of the cell.
    pub(crate) cell: u64,
    /// Number of the SSE register.
    pub(crate) vector: Option<usize>,
}

/// `None`: the instruction has no memory operand.
pub(crate) fn access(cpu: &Cpu, code: Code<'_>) -> Option<Access> {
    let instruction = code.at(cpu.rip)?;
    let operand = (0..instruction.op_count()).find(|operand| instruction.op_kind(*operand) == OpKind::Memory)?;
    let address = cpu.address(&instruction, operand)?;
    Some(Access { cell: address - address % CELL_BYTES, vector: vector_operand(&instruction).map(Register::number) })
}

fn vector_operand(instruction: &Instruction) -> Option<Register> {
    (0..instruction.op_count()).map(|operand| instruction.op_register(operand)).find(|register| register.is_xmm())
}

/// The effect of some instructions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) cpu: Cpu,
    /// Address of the cell.
    cell: u64,
    /// The contents of the cell afterwards.
    pub(crate) contents: u128,
    /// Masks of the bytes that were read, and of those that were written.
    pub(crate) read: u128,
    pub(crate) written: u128,
    /// It ends with a locked instruction.
    pub(crate) is_atomic: bool,
    accesses: usize,
}

/// Runs a thread whose next instruction touches `cell`, which has these `contents`. `None`: that instruction is not emulated.
pub(crate) fn run(cpu: &Cpu, code: Code<'_>, cell: u64, contents: u128) -> Option<Run> {
    let mut now = Run { cpu: *cpu, cell, contents, read: 0, written: 0, is_atomic: false, accesses: 0 };
    // Ends with the last access: the real CPU runs what follows.
    let mut done: Option<Run> = None;
    for _ in 0..MAX_INSTRUCTIONS {
        let Some(instruction) = code.at(now.cpu.rip) else { break };
        let is_vector = vector_operand(&instruction).is_some();
        if is_vector && done.is_some() || now.step(&instruction).is_none() || now.accesses == 0 {
            break;
        }
        if done.is_none_or(|done| done.accesses < now.accesses) {
            done = Some(now);
        }
        if now.written != 0 || now.is_atomic {
            break;
        }
    }
    done
}

impl Cpu {
    fn get(&self, register: Register) -> Option<u64> {
        Some(self.general[number_of(register)?] & mask(register.size()))
    }

    fn set(&mut self, register: Register, value: u64) -> Option<()> {
        let (whole, mask) = (&mut self.general[number_of(register)?], mask(register.size()));
        // Writing 32 bits clears the upper half.
        *whole = value & mask | if register.size() < 4 { *whole & !mask } else { 0 };
        Some(())
    }

    fn address(&self, instruction: &Instruction, operand: u32) -> Option<u64> {
        instruction.virtual_address(operand, 0, |register, _, _| match register {
            Register::ES | Register::CS | Register::SS | Register::DS => Some(0),
            _ => self.get(register),
        })
    }
}

fn number_of(register: Register) -> Option<usize> {
    let is_high_byte = matches!(register, Register::AH | Register::CH | Register::DH | Register::BH);
    (register.is_gpr() && !is_high_byte).then(|| register.full_register().number())
}

impl Run {
    /// Executes one instruction. After `None` the state is unusable.
    fn step(&mut self, instruction: &Instruction) -> Option<()> {
        self.cpu.rip = instruction.next_ip();
        self.is_atomic = instruction.has_lock_prefix() || instruction.mnemonic() == Mnemonic::Xchg;
        if vector_operand(instruction).is_some() {
            return self.step_vector(instruction);
        }
        match instruction.mnemonic() {
            Mnemonic::Nop => Some(()),
            Mnemonic::Mov | Mnemonic::Movzx => self.load(instruction, 1).and_then(|value| self.store(instruction, 0, value)),
            Mnemonic::Movsx | Mnemonic::Movsxd => {
                let value = sign_extend(self.load(instruction, 1)?, size(instruction, 1)?);
                self.store(instruction, 0, value)
            }
            Mnemonic::Lea => self.store(instruction, 0, self.cpu.address(instruction, 1)?),
            Mnemonic::Add => self.combine(instruction, Operation::Add).and_then(|sum| self.store(instruction, 0, sum)),
            Mnemonic::Sub => self.combine(instruction, Operation::Subtract).and_then(|rest| self.store(instruction, 0, rest)),
            Mnemonic::And => self.combine(instruction, Operation::And).and_then(|bits| self.store(instruction, 0, bits)),
            Mnemonic::Cmp => self.combine(instruction, Operation::Subtract).map(drop),
            Mnemonic::Test => self.combine(instruction, Operation::And).map(drop),
            Mnemonic::Inc => self.count(instruction, Operation::Add),
            Mnemonic::Dec => self.count(instruction, Operation::Subtract),
            Mnemonic::Xadd => {
                let (old, sum) = (self.load(instruction, 0)?, self.combine(instruction, Operation::Add)?);
                self.store_both(instruction, sum, old)
            }
            Mnemonic::Xchg => {
                let (old, new) = (self.load(instruction, 0)?, self.load(instruction, 1)?);
                self.store_both(instruction, new, old)
            }
            Mnemonic::Cmpxchg => self.compare_exchange(instruction),
            _ if instruction.is_jmp_short_or_near() => self.jump(instruction, true),
            _ if instruction.is_jcc_short_or_near() => self.jump(instruction, holds(instruction.condition_code(), self.cpu.flags)?),
            _ => None,
        }
    }

    /// Loads and stores of one number by an SSE register.
    fn step_vector(&mut self, instruction: &Instruction) -> Option<()> {
        let is_move = matches!(instruction.mnemonic(), Mnemonic::Movss | Mnemonic::Movsd | Mnemonic::Movd | Mnemonic::Movq);
        // Loads of AVX also clear the upper half of their register. AVX-512 has masks, and more registers.
        let is_store = instruction.encoding() != EncodingKind::EVEX && (is_move || VECTOR_STORES.contains(&instruction.mnemonic()));
        match (instruction.op0_kind(), instruction.op1_kind()) {
            (OpKind::Memory, _) if is_store && instruction.memory_size().size() as u64 == CELL_BYTES => {
                self.cpu.address(instruction, 0).filter(|address| *address == self.cell)?;
                (self.contents, self.written, self.accesses) = (self.cpu.vector, u128::MAX, self.accesses + 1);
            }
            (OpKind::Memory, _) if is_store => return self.store(instruction, 0, self.cpu.vector as u64),
            (_, OpKind::Memory) if is_move => self.cpu.vector = self.load(instruction, 1)?.into(),
            (_, OpKind::Memory) if instruction.mnemonic() == Mnemonic::Cvtss2sd => {
                let number = f64::from(f32::from_bits(self.load(instruction, 1)? as u32));
                self.cpu.vector = self.cpu.vector >> 64 << 64 | u128::from(number.to_bits());
            }
            _ => return None,
        }
        Some(())
    }

    fn jump(&mut self, instruction: &Instruction, is_taken: bool) -> Option<()> {
        (instruction.op0_kind() == OpKind::NearBranch64).then(|| {
            if is_taken {
                self.cpu.rip = instruction.near_branch_target();
            }
        })
    }

    fn combine(&mut self, instruction: &Instruction, operation: Operation) -> Option<u64> {
        let (result, flags) = compute(operation, self.load(instruction, 0)?, self.load(instruction, 1)?, size(instruction, 0)?);
        self.set_flags(flags);
        Some(result)
    }

    fn count(&mut self, instruction: &Instruction, operation: Operation) -> Option<()> {
        let (result, flags) = compute(operation, self.load(instruction, 0)?, 1, size(instruction, 0)?);
        self.set_flags(keep_carry(self.cpu.flags, flags));
        self.store(instruction, 0, result)
    }

    fn compare_exchange(&mut self, instruction: &Instruction) -> Option<()> {
        let bytes = size(instruction, 0).filter(|_| instruction.op0_kind() == OpKind::Memory)?;
        let accumulator =
            [Register::AL, Register::AX, Register::EAX, Register::RAX].into_iter().find(|register| register.size() == bytes)?;
        let (old, new) = (self.load(instruction, 0)?, self.load(instruction, 1)?);
        let (_, flags) = compute(Operation::Subtract, self.cpu.get(accumulator)?, old, bytes);
        self.set_flags(flags);
        if flags & ZERO != 0 { self.store(instruction, 0, new) } else { self.cpu.set(accumulator, old) }
    }

    /// Memory first, because the register may be part of the address.
    fn store_both(&mut self, instruction: &Instruction, memory: u64, register: u64) -> Option<()> {
        (instruction.op0_kind() == OpKind::Memory).then_some(())?;
        self.store(instruction, 0, memory)?;
        self.store(instruction, 1, register)
    }

    fn set_flags(&mut self, flags: u64) {
        self.cpu.flags = self.cpu.flags & !STATUS | flags;
    }

    fn load(&mut self, instruction: &Instruction, operand: u32) -> Option<u64> {
        match instruction.op_kind(operand) {
            OpKind::Register => self.cpu.get(instruction.op_register(operand)),
            OpKind::Memory => {
                let (shift, bits) = self.place(instruction, operand)?;
                self.read |= bits;
                Some(((self.contents & bits) >> shift) as u64)
            }
            _ => instruction.try_immediate(operand).ok(),
        }
    }

    fn store(&mut self, instruction: &Instruction, operand: u32, value: u64) -> Option<()> {
        if instruction.op_kind(operand) == OpKind::Register {
            return self.cpu.set(instruction.op_register(operand), value);
        }
        let (shift, bits) = self.place(instruction, operand)?;
        self.written |= bits;
        self.contents = self.contents & !bits | u128::from(value) << shift & bits;
        Some(())
    }

    /// The first bit and the mask of a memory operand. `None`: it is not within the cell.
    fn place(&mut self, instruction: &Instruction, operand: u32) -> Option<(u64, u128)> {
        let (offset, bytes) = (self.cpu.address(instruction, operand)?.checked_sub(self.cell)?, size(instruction, operand)?);
        self.accesses += 1;
        (offset <= CELL_BYTES - bytes as u64).then(|| (8 * offset, u128::from(mask(bytes)) << (8 * offset)))
    }
}

/// Size of a register or memory operand. `None`: it has more than 8 bytes.
fn size(instruction: &Instruction, operand: u32) -> Option<usize> {
    let is_memory = instruction.op_kind(operand) == OpKind::Memory;
    Some(if is_memory { instruction.memory_size().size() } else { instruction.op_register(operand).size() })
        .filter(|bytes| (1..=8).contains(bytes))
}
