//! Finds code that may read a CPU clock, in programs whose C library cannot be patched. In doubt, it may.
//!
//! A linker includes only the functions that are used, but nearly every program has clock_gettime(2). So the first argument of each call of
//! that is followed back to a constant, through the functions that pass it on.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;

use iced_x86::{Code as Opcode, Decoder, DecoderOptions, FlowControl, Instruction, InstructionInfoFactory, Mnemonic, OpAccess, Register};
use object::read::elf::{Dyn as _, ElfFile64, ProgramHeader as _};
use object::{
    LittleEndian, Object as _, ObjectSection as _, ObjectSymbol as _, ObjectSymbolTable as _, ReadCache, RelocationTarget, SectionKind,
};

use super::code::{Cache, Code};

/// Library functions that read a CPU clock, or lead to any other code.
const READERS: [&str; 5] = ["clock", "getrusage", "times", "dlopen", "dlsym"];
/// Those that may, each with the test of its first argument.
const SUSPECTS: [(&str, Test); 2] = [("clock_gettime", is_cpu_clock), ("syscall", |number| returns_cpu_time(number.into()))];
/// The functions of the Go packages `syscall` and `golang.org/x/sys/unix` that return CPU times. Even a stripped program names them.
const GO_READERS: [&str; 5] = ["syscall.Getrusage\0", "syscall.Times\0", "unix.Getrusage\0", "unix.Times\0", "unix.ClockGettime\0"];
/// Larger code is not read.
const MAX_BYTES: u64 = 64 << 20;
/// Maximum distance from the number of a call to its `syscall` instruction.
const NEAR_BYTES: u64 = 64;

type Test = fn(u32) -> bool;
type Elf<'a> = ElfFile64<'a, LittleEndian, &'a ReadCache<&'a File>>;

impl Code {
    /// Whether it is written in Go.
    #[must_use]
    pub fn is_go(&self) -> bool {
        static KNOWN: Cache<bool> = Cache::new();
        KNOWN.get(self, |file| Ok(Elf::parse(&ReadCache::new(file)).is_ok_and(|elf| is_go(&elf)))).unwrap_or(false)
    }

    /// Whether this file may read a CPU clock. A shared C library does not count: its users do.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn may_read_cpu_time(&self) -> io::Result<bool> {
        static KNOWN: Cache<bool> = Cache::new();
        KNOWN.get(self, |file| Ok(Elf::parse(&ReadCache::new(file)).ok().and_then(|elf| may_read(&elf)).unwrap_or(true)))
    }

    /// Whether this program needs another library than the C library, which its loader may have yet to map.
    #[must_use]
    pub fn needs_libraries(&self) -> bool {
        static KNOWN: Cache<bool> = Cache::new();
        KNOWN.get(self, |file| Ok(Elf::parse(&ReadCache::new(file)).is_ok_and(|elf| needed_libraries(&elf) > Some(1)))).unwrap_or(false)
    }
}

fn needed_libraries(elf: &Elf<'_>) -> Option<usize> {
    let entries = elf.elf_program_headers().iter().find_map(|segment| segment.dynamic(LittleEndian, elf.data()).ok()?)?;
    Some(entries.iter().filter(|entry| entry.d_tag(LittleEndian) == object::elf::DT_NEEDED).count())
}

fn is_go(elf: &Elf<'_>) -> bool {
    elf.section_by_name(".go.buildinfo").is_some()
}

/// `None` if that is unknown.
fn may_read(elf: &Elf<'_>) -> Option<bool> {
    let bytes = |section: &object::read::elf::ElfSection64<'_, '_, _, _>| section.size() <= MAX_BYTES;
    if is_go(elf) {
        let table = [".gopclntab", ".data.rel.ro.gopclntab", ".data.rel.ro"].into_iter().find_map(|name| elf.section_by_name(name));
        let names = table.filter(bytes)?.data().ok()?;
        return Some(GO_READERS.iter().any(|name| memchr::memmem::find(names, name.as_bytes()).is_some()));
    }
    let has = |is_defined, names: &[&str]| {
        elf.dynamic_symbols().any(|symbol| symbol.is_undefined() != is_defined && symbol.name().is_ok_and(|name| names.contains(&name)))
    };
    if has(true, &["_dl_debug_state"]) || has(true, &["gnu_get_libc_version"]) {
        return Some(false);
    }
    if has(false, &READERS) {
        return Some(true);
    }
    let suspect = |(slot, relocation): (u64, object::Relocation)| {
        let RelocationTarget::Symbol(index) = relocation.target() else { return None };
        let name = elf.dynamic_symbol_table()?.symbol_by_index(index).ok()?.name().ok()?;
        SUSPECTS.into_iter().find(|(suspect, _)| *suspect == name).map(|(_, test)| (slot, test))
    };
    let mut flow = Flow { slots: elf.dynamic_relocations().into_iter().flatten().filter_map(suspect).collect(), ..Flow::default() };
    for section in elf.sections().filter(|section| section.kind() == SectionKind::Text) {
        flow.add(section.address(), Some(&section).filter(|section| bytes(section))?.data().ok()?);
    }
    (!flow.branches.is_empty()).then(|| flow.may_read())
}

/// A call or a jump, with the last instruction before it that has changed the first argument.
struct Branch {
    from: u64,
    /// A slot for an imported function counts as the function.
    to: u64,
    is_call: bool,
    changed_at: u64,
    constant: Option<u32>,
}

#[derive(Default)]
struct Flow {
    /// The entries of the global offset table for the [`SUSPECTS`].
    slots: BTreeMap<u64, Test>,
    branches: Vec<Branch>,
    system_calls: BTreeSet<u64>,
    /// The instructions that load the number of a call which can return CPU time, each with that number.
    numbers: Vec<(u64, i64)>,
    /// The addresses that are used otherwise than by a branch.
    pointers: BTreeSet<u64>,
}

fn returns_cpu_time(number: i64) -> bool {
    [libc::SYS_clock_gettime, libc::SYS_getrusage, libc::SYS_times].contains(&number)
}

/// The value that an instruction loads into a register.
fn constant(one: &Instruction) -> Option<u32> {
    match one.code() {
        Opcode::Mov_r32_imm32 | Opcode::Mov_rm64_imm32 => Some(one.immediate32()),
        Opcode::Xor_r32_rm32 | Opcode::Xor_rm32_r32 => (one.op0_register() == one.op1_register()).then_some(0),
        _ => None,
    }
}

impl Flow {
    fn add(&mut self, address: u64, code: &[u8]) {
        let (mut factory, mut argument) = (InstructionInfoFactory::new(), (0, None));
        for one in Decoder::with_ip(64, code, address, DecoderOptions::NONE) {
            let (from, is_call) = (one.ip(), matches!(one.flow_control(), FlowControl::Call | FlowControl::IndirectCall));
            let memory = one.is_ip_rel_memory_operand().then(|| one.ip_rel_memory_address());
            let slot = memory.filter(|slot| self.slots.contains_key(slot));
            match Some(one.near_branch_target()).filter(|to| *to != 0).or(slot) {
                _ if one.mnemonic() == Mnemonic::Syscall => drop(self.system_calls.insert(from)),
                Some(to) if one.flow_control() != FlowControl::Next => {
                    self.branches.push(Branch { from, to, is_call, changed_at: argument.0, constant: argument.1 });
                }
                _ => self.pointers.extend(slot.or(memory.filter(|_| one.mnemonic() == Mnemonic::Lea))),
            }
            self.numbers.extend(constant(&one).map(|number| (from, number.into())).filter(|(_, number)| returns_cpu_time(*number)));
            let mut used = factory.info(&one).used_registers().iter();
            if is_call || used.any(|used| used.register().full_register() == Register::RDI && used.access() != OpAccess::Read) {
                argument = (from, constant(&one));
            }
        }
    }

    fn may_read(&self) -> bool {
        let starts: BTreeSet<u64> = self.branches.iter().filter(|it| it.is_call).map(|it| it.to).chain([0, u64::MAX]).collect();
        let targets: BTreeSet<u64> = self.branches.iter().map(|it| it.to).collect();
        // A function that is only jumped to counts as a part of the one before it.
        let function = |at: u64| starts.range(..=at).next_back().map_or(0, |it| *it)..starts.range(at + 1..).next().map_or(at, |it| *it);
        let has_call = |from, to| self.system_calls.range(from..to).next().is_some();
        let certain = |branch: &Branch| branch.constant.filter(|_| targets.range(branch.changed_at + 1..=branch.from).next().is_none());
        let is_generic =
            |it: &Branch| it.constant.is_some_and(|number| returns_cpu_time(number.into())) && has_call(it.to, function(it.to).end);
        let (clocks, others): (Vec<_>, Vec<_>) = self.numbers.iter().partition(|(_, number)| *number == libc::SYS_clock_gettime);
        if self.branches.iter().any(is_generic) || others.into_iter().any(|(at, _): (u64, i64)| has_call(at, at + NEAR_BYTES)) {
            return true;
        }
        // Each of these is reached with a first argument that its test must not accept.
        let in_kernel = clocks.into_iter().map(|(at, _)| at).filter(|at| has_call(*at, function(*at).end));
        let imported = self.slots.iter().map(|(at, test)| (*at..at + 1, *at, *test));
        let mut places: Vec<_> = in_kernel.map(|at| (function(at), at, is_cpu_clock as Test)).chain(imported).collect();
        let mut seen = BTreeSet::new();
        while let Some((whole, end, reads)) = places.pop() {
            if self.pointers.range(whole.start..=end).next().is_some() {
                return true;
            }
            let is_entry = |it: &&Branch| (whole.start..=end).contains(&it.to) && (it.is_call || !whole.contains(&it.from));
            let is_inner = |it: &&Branch| (whole.start..=end).contains(&it.to) && !is_entry(it);
            if self.branches.iter().filter(is_inner).filter_map(|it| it.constant).any(reads) {
                return true;
            }
            for entry in self.branches.iter().filter(is_entry) {
                match certain(entry) {
                    Some(argument) if !reads(argument) => {}
                    None if entry.changed_at < function(entry.from).start => {
                        places.extend(seen.insert(entry.from).then(|| (function(entry.from), entry.from, reads)));
                    }
                    _ => return true,
                }
            }
        }
        false
    }
}

/// The clocks of given processes and threads have negative numbers.
fn is_cpu_clock(clock: u32) -> bool {
    matches!(clock.cast_signed(), ..0 | libc::CLOCK_PROCESS_CPUTIME_ID | libc::CLOCK_THREAD_CPUTIME_ID)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn each_way_to_a_cpu_clock_is_found_and_the_wall_clocks_are_not() {
        const START: &str = "#define _GNU_SOURCE\n#include <pthread.h>\n#include <stdio.h>\n#include <time.h>\n#include <unistd.h>
            #include <sys/resource.h>\n#include <sys/times.h>\nstatic struct timespec t[99];
            __attribute__((noipa)) static int get(int clock) { return clock_gettime(clock, t) + 1; }\n";
        let others = [
            "printf(\"%d\", n)",
            "clock_gettime(CLOCK_MONOTONIC, t) + time(0)",
            "get(CLOCK_REALTIME) + 1",
            "pthread_create(0, 0, 0, 0) + syscall(39)",
        ];
        let readers = [
            "clock()",
            "times((void *)t)",
            "getrusage(RUSAGE_SELF, (void *)t)",
            "clock_gettime(CLOCK_THREAD_CPUTIME_ID, t)",
            "clock_gettime(n, t)",
            "clock_gettime(n ? CLOCK_PROCESS_CPUTIME_ID : CLOCK_MONOTONIC, t) + 1",
            "get(CLOCK_MONOTONIC) + get(CLOCK_PROCESS_CPUTIME_ID)",
            "syscall(98, 0, t)",
        ];
        let (dir, mut wrong) = (tempfile::tempdir().unwrap(), Vec::new());
        for compiler in ["gcc -static", "musl-gcc -static", "musl-gcc"] {
            if Command::new("musl-gcc").output().is_err() && compiler.starts_with("musl") {
                return println!("skipped in part: no musl-gcc, which `cargo xtask setup` installs");
            }
            for (body, reads) in others.map(|body| (body, false)).into_iter().chain(readers.map(|body| (body, true))) {
                std::fs::write(dir.path().join("a.c"), format!("{START}int main(int n) {{ return 3 + ({body}); }}")).unwrap();
                let built = Command::new("sh").args(["-c", &format!("{compiler} -w -O2 -s a.c")]).current_dir(dir.path()).status();
                assert!(built.unwrap().success());
                let file = File::open(dir.path().join("a.out")).unwrap();
                wrong
                    .extend((may_read(&Elf::parse(&ReadCache::new(&file)).unwrap()) != Some(reads)).then(|| format!("{compiler}: {body}")));
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
    }
}
