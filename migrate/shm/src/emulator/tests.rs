//! Compares single instructions with this CPU, and checks semaphores in every order of their steps.

use std::arch::asm;
use std::collections::HashSet;

use mosix_files::memory::Exchange;
use proptest::prelude::*;

use super::*;

/// Indices in [`Cpu::general`].
const RAX: usize = 0;
const RDX: usize = 2;
const RDI: usize = 7;

/// `rax`, `rdx`, `xmm0`, the status flags and the cell.
type State = (u64, u64, u128, u64, u128);

/// Runs an instruction on this CPU and in the emulator, with `rdi` at the cell. Returns both results.
macro_rules! both {
    ($before:expr, $instruction:literal) => {{
        let (mut rax, mut rdx, vector, mut flags, mut cell): State = $before;
        let (mut xmm0, start, end): (u128, usize, usize);
        xmm0 = vector;
        // SAFETY: the instruction uses only the declared registers and the cell, and only status flags are set.
        unsafe {
            asm!(
                "movdqu xmm0, [{vector}]", "push {flags}", "popfq", "2:", $instruction, "3:", "pushfq", "pop {flags}",
                "movdqu [{vector}], xmm0", "lea {start}, [rip + 2b]", "lea {end}, [rip + 3b]",
                vector = in(reg) &raw mut xmm0, flags = inout(reg) flags, start = out(reg) start, end = out(reg) end,
                inout("rax") rax, inout("rdx") rdx, in("rdi") &raw mut cell, out("xmm0") _,
            );
        }
        // SAFETY: these are the bytes of the instruction above.
        let bytes = unsafe { std::slice::from_raw_parts(start as *const u8, end - start) };
        ($instruction, (rax, rdx, xmm0, flags & STATUS, cell), emulated(bytes, $before))
    }};
}

const CELL: u64 = 0x7000;

fn emulated(bytes: &[u8], (rax, rdx, vector, flags, contents): State) -> State {
    let mut cpu = Cpu { rip: 0x1000, flags, vector, ..Cpu::default() };
    (cpu.general[RAX], cpu.general[RDX], cpu.general[RDI]) = (rax, rdx, CELL);
    let code = Code { start: cpu.rip, bytes };
    assert_eq!(access(&cpu, code).unwrap().cell, CELL);
    let run = run(&cpu, code, CELL, contents).unwrap();
    assert_eq!(run.cpu.rip, cpu.rip + bytes.len() as u64);
    assert_eq!((run.contents ^ contents) & !run.written, 0);
    (run.cpu.general[RAX], run.cpu.general[RDX], run.cpu.vector, run.cpu.flags, run.contents)
}

fn number() -> impl Strategy<Value = u64> {
    let edges = [0, 1, 0x7f, 0x80, 0x7fff_ffff, 0x8000_0000, 0xffff_ffff, 1 << 32, i64::MAX as u64, 1 << 63, u64::MAX];
    prop_oneof![any::<u64>(), proptest::sample::select(edges.to_vec())]
}

proptest! {
    #[test]
    fn instructions_do_what_this_cpu_does(rax in number(), rdx in number(), low in number(), high in number(), vector: u128, flags: u64) {
        let before: State = (rax, rdx, vector, flags & STATUS, u128::from(high) << 64 | u128::from(low));
        for (instruction, real, emulated) in [
            both!(before, "mov rax, [rdi]"), both!(before, "mov eax, [rdi + 8]"), both!(before, "mov al, [rdi + 15]"),
            both!(before, "mov [rdi + 4], edx"), both!(before, "mov [rdi + 2], dx"), both!(before, "mov qword ptr [rdi + 8], -2"),
            both!(before, "movzx eax, word ptr [rdi + 6]"), both!(before, "movsx rax, byte ptr [rdi]"),
            both!(before, "movsx eax, word ptr [rdi]"), both!(before, "movsxd rdx, dword ptr [rdi]"),
            both!(before, "cmp [rdi], rax"), both!(before, "cmp dword ptr [rdi], -1"), both!(before, "cmp al, [rdi]"),
            both!(before, "lock add [rdi], rdx"), both!(before, "lock sub [rdi + 4], edx"), both!(before, "add eax, [rdi]"),
            both!(before, "lock inc dword ptr [rdi]"), both!(before, "lock dec qword ptr [rdi + 8]"),
            both!(before, "lock xadd [rdi], rdx"), both!(before, "lock xadd [rdi], eax"), both!(before, "xchg [rdi + 8], edx"),
            both!(before, "lock cmpxchg [rdi], rdx"), both!(before, "lock cmpxchg [rdi], edx"), both!(before, "lock cmpxchg [rdi], dl"),
            both!(before, "movsd xmm0, [rdi + 8]"), both!(before, "movsd [rdi], xmm0"), both!(before, "movss xmm0, [rdi + 4]"),
            both!(before, "movss [rdi], xmm0"), both!(before, "movq xmm0, qword ptr [rdi]"), both!(before, "movd dword ptr [rdi], xmm0"),
            both!(before, "cvtss2sd xmm0, dword ptr [rdi]"), both!(before, "movups [rdi], xmm0"), both!(before, "movdqu [rdi], xmm0"),
        ] {
            prop_assert_eq!(real, emulated, "{}", instruction);
        }
        let with_avx = || [
            both!(before, "vmovq qword ptr [rdi + 8], xmm0"), both!(before, "vmovd dword ptr [rdi + 4], xmm0"),
            both!(before, "vmovsd qword ptr [rdi], xmm0"), both!(before, "vmovss dword ptr [rdi], xmm0"), both!(before, "vmovdqu [rdi], xmm0"),
        ];
        for (instruction, real, emulated) in is_x86_feature_detected!("avx").then(with_avx).into_iter().flatten() {
            prop_assert_eq!(real, emulated, "{}", instruction);
        }
        // These leave the adjust flag undefined.
        let defined = |(rax, rdx, vector, flags, cell): State| (rax, rdx, vector, flags & !0x10, cell);
        for (instruction, real, emulated) in [both!(before, "test [rdi], edx"), both!(before, "and [rdi + 8], rax")] {
            prop_assert_eq!(defined(real), defined(emulated), "{}", instruction);
        }
    }
}

#[test]
fn other_instructions_and_operands_across_cells_are_not_emulated() {
    let mut cpu = Cpu::default();
    cpu.general[RDI] = CELL;
    let (vector_load, unaligned, string, high_byte) = ([0x0f, 0x10, 0x07], [0x48, 0x8b, 0x47, 0x0c], [0xf3, 0xa4], [0x8a, 0x27]);
    for bytes in [&vector_load[..], &unaligned, &string, &high_byte, &[]] {
        assert_eq!(run(&cpu, Code { start: 0, bytes }, CELL, 0), None, "{bytes:x?}");
    }
}

/// Takes a lock with a compare-and-exchange, spinning while the count is 0; increments a counter by a load and a store in the next cell; posts.
const WORKER: &[u8] = &[
    0x48, 0x8b, 0x07, // 0: mov rax, [rdi]
    0x85, 0xc0, // test eax, eax
    0x74, 0xf9, // je 0
    0x48, 0x8d, 0x50, 0xff, // lea rdx, [rax - 1]
    0xf0, 0x48, 0x0f, 0xb1, 0x17, // lock cmpxchg [rdi], rdx
    0x75, 0xee, // jne 0
    0x8b, 0x4f, 0x10, // mov ecx, [rdi + 16]
    0x0f, 0x0b, // ud2: a run must end here
    0xff, 0xc1, // inc ecx
    0x89, 0x4f, 0x10, // mov [rdi + 16], ecx
    0x48, 0x8b, 0x07, // 28: mov rax, [rdi]
    0x48, 0x8d, 0x50, 0x01, // lea rdx, [rax + 1]
    0xf0, 0x48, 0x0f, 0xb1, 0x17, // lock cmpxchg [rdi], rdx
    0x75, 0xf2, // jne 28
];

/// Three workers on three nodes, each with what its node has last seen of both cells, and home's cells.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct World {
    workers: [([u64; 16], u64, u64, [u128; 2]); 3],
    cells: [u128; 2],
}

impl World {
    /// One worker runs to its next fault, and its node makes one exchange at home. `None`: it has finished.
    fn step(mut self, worker: usize) -> Option<Self> {
        let (general, rip, flags, seen) = &mut self.workers[worker];
        let (mut cpu, code) = (Cpu { general: *general, rip: *rip, flags: *flags, vector: 0 }, Code { start: 0, bytes: WORKER });
        let cell = loop {
            let instruction = code.at(cpu.rip)?;
            if let Some(access) = access(&cpu, code).filter(|_| instruction.mnemonic() != Mnemonic::Lea) {
                break access.cell;
            }
            let mut native = Run { cpu, cell: 0, contents: 0, read: 0, written: 0, is_atomic: false, accesses: 0 };
            assert!(native.step(&instruction).is_some() || instruction.mnemonic() == Mnemonic::Ud2);
            cpu = native.cpu;
        };
        let index = ((cell - CELL) / CELL_BYTES) as usize;
        let assumed = run(&cpu, code, cell, seen[index]).unwrap();
        let exchange =
            Exchange { read: assumed.read, expected: seen[index], written: assumed.written, new: assumed.contents, ..Exchange::default() };
        let new = exchange.apply(self.cells[index]);
        self.cells[index] = new.unwrap_or(self.cells[index]);
        seen[index] = self.cells[index];
        let cpu = if new.is_some() { assumed.cpu } else { cpu };
        (*general, *rip, *flags) = (cpu.general, cpu.rip, cpu.flags);
        Some(self)
    }
}

#[test]
fn a_counter_under_a_lock_is_exact_in_every_order_whatever_the_nodes_assume() {
    let mut general = [0; 16];
    general[RDI] = CELL;
    // After a move a node knows nothing; it may also remember a count that was never true for this worker.
    let start = World { workers: [[0, 0], [1, 7], [2, 0]].map(|seen| (general, 0, 0, seen)), cells: [1, 0] };
    let (mut known, mut open, mut ends) = (HashSet::from([start]), vec![start], 0);
    while let Some(world) = open.pop() {
        assert!(world.cells[0] <= 1, "{world:?}");
        let next: Vec<World> = (0..3).filter_map(|worker| world.step(worker)).collect();
        if next.is_empty() {
            assert_eq!(world.cells, [1, 3]);
            ends += 1;
        }
        assert!(next.is_empty() || next.iter().any(|next| *next != world), "a deadlock: {world:?}");
        open.extend(next.into_iter().filter(|next| known.insert(*next)));
    }
    assert!(ends >= 6 && known.len() > 100, "{ends} ends of {} states", known.len());
}
