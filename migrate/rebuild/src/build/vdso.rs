//! The vDSO and its data pages. A program keeps the addresses of its functions, so home's is mapped at the same place if it has the
//! same ones. The vDSO of another kernel becomes a *proxy*: plain memory whose functions jump to home's, as after a restore by CRIU.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use mosix_criu::images::messages::Vma;
use mosix_protocol::local::MoveError;
use mosix_sys::procfs;
use object::{Object, ObjectSymbol};

use super::calls::{RESERVED, Thread, syscall};
use crate::images::{Process, status};

/// These first bytes have the symbol table, and no code. On another kernel, CRIU changes only the code: it jumps to that kernel's vDSO.
const SYMBOL_BYTES: usize = 0x400;
const ARCH_MAP_VDSO_64: u64 = 0x2003;
/// The functions that CRIU redirects again at the next move. In any other, a jump would lose its target then.
const FUNCTIONS: [&str; 4] = ["__vdso_clock_gettime", "__vdso_getcpu", "__vdso_gettimeofday", "__vdso_time"];
/// `mov eax, SYS_clock_getres; syscall; ret`, since a proxy's data pages are zero. `getrandom` sees that and makes its system call.
const CLOCK_GETRES: [u8; 8] = [0xb8, 229, 0, 0, 0, 0x0f, 0x05, 0xc3];
/// Signature and version of the record by which CRIU finds a proxy. It replaces the ELF header of the real vDSO.
const MARK: (u64, u64) = (u64::from_le_bytes(*b"CRIUvDSO"), 3);

#[derive(Default)]
pub(super) struct Vdso {
    /// All of the stub's.
    now: Range<u64>,
    /// Where that is to begin; `None` if the process has none.
    wanted: Option<u64>,
    /// The mappings of a proxy.
    pub(super) proxy: Vec<Vma>,
    /// What to write to which address when these exist.
    pub(super) contents: Vec<(u64, Vec<u8>)>,
}

impl Vdso {
    pub(super) fn compare(process: &Process, read: impl FnOnce(&Vma) -> Result<Vec<u8>>) -> Result<Self> {
        let Some(vma) = process.mm.vmas.iter().find(|vma| vma.status & status::VDSO != 0) else {
            return Ok(Self::default());
        };
        let (now, code) = find(process.pid)?;
        let (mut own, theirs) = (vec![0; (code.end - code.start) as usize], read(vma)?);
        // The stub's may have a mark.
        File::open("/proc/self/mem")?.read_exact_at(&mut own, find(std::process::id().cast_signed())?.1.start)?;
        let has_symbols = own.len() == theirs.len() && own.get(..SYMBOL_BYTES) == theirs.get(..SYMBOL_BYTES);
        for core in process.cores().filter(|_| own != theirs) {
            let is_inside = (vma.start..vma.end).contains(&core.cpu.gpregs.ip);
            ensure!(!is_inside, MoveError::transient("it was stopped inside the vDSO"));
        }
        let data_bytes = code.start - now.start;
        if has_symbols {
            return Ok(Self { wanted: Some(vma.start.saturating_sub(data_bytes)), now, ..Self::default() });
        }
        let (start, bytes) = (RESERVED.end, now.end - now.start);
        let is_free = process.mm.vmas.iter().all(|vma| vma.end <= start || start + bytes <= vma.start);
        ensure!(is_free, "its program was started under another kernel, and leaves no room for home's vDSO");
        let (data, real) = (process.mm.vmas.iter().find(|vma| vma.status & status::VVAR != 0), start + data_bytes);
        let mark = [MARK.0, vma.start, MARK.1, data.map_or(u64::MAX, |data| data.start), start].map(u64::to_ne_bytes).concat();
        let contents = vec![(vma.start, redirected(&theirs, &own, real)?), (real, mark)];
        Ok(Self { wanted: Some(start), now, proxy: data.into_iter().chain([vma]).copied().collect(), contents })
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

/// The vDSO `theirs`, with jumps to the functions of `own`, which is at `address`.
fn redirected(theirs: &[u8], own: &[u8], address: u64) -> Result<Vec<u8>> {
    let (from, to, mut proxy) = (object::File::parse(theirs)?, object::File::parse(own)?, theirs.to_vec());
    let offset = |file: &object::File<'_>, name: &str| {
        let symbol = file.dynamic_symbols().find(|symbol| symbol.name() == Ok(name));
        symbol
            .map(|symbol| symbol.address())
            .with_context(|| format!("its program was started under another kernel, and a vDSO lacks {name}"))
    };
    let mut replace = |name: &str, code: &[u8]| -> Result<()> {
        let place = proxy.get_mut(offset(&from, name)? as usize..).and_then(|rest| rest.get_mut(..code.len()));
        place.context("its vDSO is damaged")?.copy_from_slice(code);
        Ok(())
    };
    for name in FUNCTIONS {
        // movabs rax, target; jmp rax
        replace(name, &[&[0x48, 0xb8][..], &(address + offset(&to, name)?).to_le_bytes(), &[0xff, 0xe0]].concat())?;
    }
    replace("__vdso_clock_getres", &CLOCK_GETRES)?;
    Ok(proxy)
}

/// The vDSO with its data pages, and without them.
fn find(pid: i32) -> Result<(Range<u64>, Range<u64>)> {
    let maps = procfs::text(pid, "maps")?;
    let first = |name: &str| procfs::maps(&maps).find(|entry| entry.name.starts_with(name))?.addresses();
    let (data, code) =
        first("[vvar").zip(first("[vdso]")).filter(|(data, code)| data.start < code.start).context("its stub has no vDSO")?;
    Ok((data.start..code.end, code))
}
