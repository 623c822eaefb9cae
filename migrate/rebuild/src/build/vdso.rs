//! The vDSO and its data pages. A program keeps the addresses of its functions, so home's must have the same ones at the same place.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use mosix_criu::images::messages::Vma;
use mosix_protocol::local::MoveError;
use mosix_sys::procfs;

use super::calls::{Thread, syscall};
use super::registers;
use crate::images::{Process, status};

/// These first bytes have the symbol table, and no code. On another kernel, CRIU changes only the code: it jumps to that kernel's vDSO.
const SYMBOL_BYTES: usize = 0x400;
const ARCH_MAP_VDSO_64: u64 = 0x2003;

pub(super) struct Vdso {
    /// All of the stub's.
    now: Range<u64>,
    /// Where that is to begin; `None` if the process has none.
    wanted: Option<u64>,
}

impl Vdso {
    pub(super) fn compare(process: &Process, stub: &File, read: impl FnOnce(&Vma) -> Result<Vec<u8>>) -> Result<Self> {
        let Some(vma) = process.mm.vmas.iter().find(|vma| vma.status & status::VDSO != 0) else {
            return Ok(Self { now: 0..0, wanted: None });
        };
        let (now, code) = find(process.pid)?;
        let (mut own, theirs) = (vec![0; (code.end - code.start) as usize], read(vma)?);
        stub.read_exact_at(&mut own, code.start)?;
        let has_symbols = own.len() == theirs.len() && own.get(..SYMBOL_BYTES) == theirs.get(..SYMBOL_BYTES);
        ensure!(has_symbols, "its program was started under another kernel, whose vDSO it uses");
        for core in process.cores().filter(|_| own != theirs) {
            let is_inside = (vma.start..vma.end).contains(&registers::general(&core.cpu.registers)?.rip);
            ensure!(!is_inside, MoveError::transient("it was stopped inside the vDSO"));
        }
        Ok(Self { wanted: Some(vma.start.saturating_sub(code.start - now.start)), now })
    }

    /// The stub's, if it can stay.
    pub(super) fn in_place(&self) -> Option<Range<u64>> {
        (self.wanted == Some(self.now.start)).then(|| self.now.clone())
    }

    /// Its addresses after [`Self::map`].
    pub(super) fn final_place(&self) -> Option<Range<u64>> {
        self.wanted.map(|start| start..start + (self.now.end - self.now.start))
    }

    /// Call this before the stack is mapped: the kernel keeps a distance from that.
    pub(super) fn map(&self, stub: &mut Thread) -> Result<()> {
        if let Some(start) = self.wanted.filter(|_| self.in_place().is_none()) {
            stub.call(syscall!(SYS_arch_prctl, ARCH_MAP_VDSO_64, start))?;
            ensure!(find(stub.tid())?.0.start == start, "its vDSO cannot be mapped at the same address");
        }
        Ok(())
    }
}

/// The vDSO with its data pages, and without them.
fn find(pid: i32) -> Result<(Range<u64>, Range<u64>)> {
    let maps = procfs::text(pid, "maps")?;
    let first = |name: &str| procfs::maps(&maps).find(|entry| entry.name.starts_with(name))?.addresses();
    let (data, code) =
        first("[vvar").zip(first("[vdso]")).filter(|(data, code)| data.start < code.start).context("its stub has no vDSO")?;
    Ok((data.start..code.end, code))
}
