//! `iter/task_vma`: writes some fields of each mapping.

use aya_ebpf::helpers::generated::{bpf_probe_read_kernel, bpf_seq_write};
use aya_ebpf::{Global, bindings::seq_file};

/// Those of three words in `struct vm_area_struct`.
#[unsafe(no_mangle)]
static OFFSETS: Global<[u32; 3]> = Global::new([0; 3]);

/// `struct bpf_iter__task_vma`.
#[repr(C)]
struct Context {
    stream: *const *mut seq_file,
    _task: u64,
    mapping: u64,
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "iter/task_vma")]
extern "C" fn mosix_mapping(context: &Context) -> i32 {
    let (mapping, mut words) = (context.mapping, [0_u64; 3]);
    // The last call has none.
    if mapping != 0 {
        for (word, offset) in words.iter_mut().zip(OFFSETS.load()) {
            // SAFETY: the helper writes one word, and checks the address.
            unsafe { bpf_probe_read_kernel(core::ptr::from_mut(word).cast(), 8, (mapping + u64::from(offset)) as *const _) };
        }
        // SAFETY: the kernel passes a valid context, and the size is that of the words.
        unsafe { bpf_seq_write(*context.stream, words.as_ptr().cast(), size_of_val(&words) as u32) };
    }
    0
}
