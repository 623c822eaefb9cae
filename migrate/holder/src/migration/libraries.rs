//! Libraries that a guest loads on this node, and whether they choose their code by its CPU.
//!
//! Most ask the C library, which has looked at the CPU when the program started. Some, such as OpenSSL and OpenBLAS, execute CPUID
//! themselves. They may then use all features of this node, although the program was started on a CPU with fewer.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

/// Maximum distance from the instruction that loads the leaf to CPUID.
const REACH_BYTES: usize = 32;
const PIECE_BYTES: u64 = 1 << 20;

/// Device and inode, as in `/proc/PID/maps`.
type Id = (String, u64);

/// Executable mapping of a file.
#[derive(Debug)]
struct Code {
    /// Its link in `/proc/PID/map_files`.
    path: String,
    offset: u64,
    bytes: u64,
}

/// The files whose code need not be inspected.
#[derive(Debug, Default)]
pub(crate) struct Libraries(BTreeSet<Id>);

impl Libraries {
    /// All that these processes have mapped.
    pub(crate) fn of(pids: &[i32]) -> Self {
        Self(mapped(pids).into_keys().collect())
    }

    /// Whether the processes have mapped others.
    pub(crate) fn has_news(&self, pids: &[i32]) -> bool {
        mapped(pids).keys().any(|id| !self.0.contains(id))
    }

    /// Reads the others, and returns whether one of them may ask the CPU for its features. Blocks.
    pub(crate) fn inspect(&mut self, pids: &[i32]) -> bool {
        let new = mapped(pids).into_iter().filter(|(id, _)| self.0.insert(id.clone()));
        // A mapping that has gone meanwhile runs no more.
        let asks = |code: &Code| code.asks_cpu().unwrap_or_else(|error| error.kind() != io::ErrorKind::NotFound);
        new.flat_map(|(_, parts)| parts).any(|code| asks(&code))
    }
}

fn mapped(pids: &[i32]) -> BTreeMap<Id, Vec<Code>> {
    let mut all = BTreeMap::new();
    for pid in pids {
        let mut own: BTreeMap<Id, Vec<Code>> = BTreeMap::new();
        for vma in mosix_pages::vma::read_maps(*pid).unwrap_or_default().into_iter().filter(|vma| vma.exec && vma.inode != 0) {
            let code = Code { path: format!("/proc/{pid}/map_files/{}", vma.range), offset: vma.offset, bytes: vma.range.bytes() };
            own.entry((vma.device, vma.inode)).or_default().push(code);
        }
        all.append(&mut own);
    }
    all
}

impl Code {
    fn asks_cpu(&self) -> io::Result<bool> {
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(self.offset))?;
        let (mut rest, mut piece) = (file.take(self.bytes), Vec::new());
        while (&mut rest).take(PIECE_BYTES).read_to_end(&mut piece)? > 0 {
            if asks_cpu(&piece) {
                return Ok(true);
            }
            piece.drain(..piece.len().saturating_sub(REACH_BYTES));
        }
        Ok(false)
    }
}

/// Whether machine code has XGETBV, without which no AVX may be used, or CPUID for one of the leaves 1 and 7, which list the features. The
/// two bytes of CPUID alone occur in any large file by chance.
fn asks_cpu(code: &[u8]) -> bool {
    let loads_leaf = |bytes: &[u8]| matches!(bytes, [0xb8..=0xbf, 1 | 7, 0, 0, 0]);
    code.windows(3).enumerate().any(|(at, bytes)| match bytes {
        [0x0f, 0x01, 0xd0] => true,
        [0x0f, 0xa2, _] => code[at.saturating_sub(REACH_BYTES)..at].windows(5).any(loads_leaf),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_questions_about_features_count() {
        assert!(asks_cpu(&[0xb8, 7, 0, 0, 0, 0x31, 0xc9, 0x0f, 0xa2, 0xc3]));
        assert!(asks_cpu(&[0x31, 0xc9, 0x0f, 0x01, 0xd0]));
        assert!(!asks_cpu(&[0xe8, 0x0f, 0xa2, 0, 0]), "part of an address");
    }

    #[test]
    fn each_library_is_inspected_once() {
        if !nix::unistd::geteuid().is_root() {
            return println!("skipped: needs root to read what is mapped");
        }
        let own = [std::process::id().cast_signed()];
        assert!(!Libraries::of(&own).inspect(&own) && !Libraries::of(&own).has_news(&own));
        // The dynamic loader asks the CPU.
        let mut none = Libraries::default();
        assert!(none.has_news(&own) && none.inspect(&own));
    }
}
