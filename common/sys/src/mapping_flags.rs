//! The kernel's flags of each mapping. `/proc/PID/smaps` has them, too, but walks all page tables, which takes 13 ms for each GiB.

use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::OnceLock;

use aya::programs::Iter;
use aya::{Btf, Ebpf};

use crate::bpf;

const PROGRAM: &str = "mosix_mapping";
const FIELDS: [(&str, &str); 3] = [("vm_area_struct", "vm_start"), ("vm_area_struct", "vm_end"), ("vm_area_struct", "vm_flags")];

static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/mosix-mappings.o"));
static LOADED: OnceLock<io::Result<Ebpf>> = OnceLock::new();

/// Loads the BPF program for [`read`]. The first call takes some 50 ms.
///
/// # Errors
/// The kernel does not accept the program.
pub fn load() -> Result<(), &'static io::Error> {
    let loaded = LOADED.get_or_init(|| {
        bpf::load(OBJECT, &FIELDS, |ebpf| {
            let program: &mut Iter = ebpf.program_mut(PROGRAM).ok_or("the BPF object has no program")?.try_into()?;
            Ok(program.load("task_vma", &Btf::from_sys_fs()?)?)
        })
    });
    loaded.as_ref().map(drop)
}

/// The addresses and the `VM_*` bits of all mappings of a process.
///
/// # Errors
/// [`load`] has not succeeded yet.
pub fn read(pid: i32) -> io::Result<Vec<(Range<u64>, u64)>> {
    let ebpf = LOADED.get().and_then(|loaded| loaded.as_ref().ok()).ok_or(io::ErrorKind::NotFound)?;
    let program = ebpf.program(PROGRAM).ok_or(io::ErrorKind::NotFound)?.fd().map_err(io::Error::other)?;
    let mut output = BufReader::new(bpf::open_iterator(bpf::iterate_task(program.as_fd(), pid.cast_unsigned())?.as_fd())?);
    let (mut all, mut words) = (Vec::<(Range<u64>, u64)>::new(), [[0; 8]; FIELDS.len()]);
    while !output.fill_buf()?.is_empty() {
        output.read_exact(words.as_flattened_mut())?;
        let [start, end, flags] = words.map(u64::from_ne_bytes);
        // The kernel begins again after the last mapping.
        if all.first().is_some_and(|(first, _)| start <= first.start) {
            break;
        }
        all.push((start..end, flags));
    }
    Ok(all)
}
