//! Finds the held system calls in which the kernel would read or write a shared value. Only home's kernel can, so they are recalls.

use mosix_eligibility::calls::filter::{MESSAGE_CALLS, VECTOR_CALLS, pointer_arguments};
use mosix_protocol::shared_memory::StandIn;
use mosix_sys::procfs;
use mosix_sys::sys::read_memory;

use super::layout::Layout;

/// `IOV_MAX`; the kernel refuses more.
const MAX_VECTORS: u64 = 1024;

/// Whether a call of a running guest is given the address of a shared value.
pub(crate) fn touches_values(tid: i32, number: i64, arguments: &[u64; 6]) -> bool {
    let data = &Layout::get().data;
    let is_shared = |address: &u64| data.iter().any(|range| range.contains(address)) && is_stand_in(tid, *address);
    !data.is_empty() && addresses(tid, number, arguments).iter().any(is_shared)
}

/// Private memory can have taken the place of an array.
fn is_stand_in(tid: i32, address: u64) -> bool {
    let Ok(maps) = procfs::text(tid, "maps") else { return true };
    procfs::maps(&maps).any(|entry| StandIn::at(entry.name).is_some() && entry.addresses().is_some_and(|range| range.contains(&address)))
}

/// The addresses that a call is given, directly or through structures in memory.
fn addresses(tid: i32, number: i64, arguments: &[u64; 6]) -> Vec<u64> {
    let [first, second, third, fourth, fifth, _] = *arguments;
    // The word number `field` of each structure in an array; `size` is in words.
    let fields = |array: u64, count: u64, size: usize, field: usize| -> Vec<u64> {
        words(tid, array, size * u64::from(count as u32).min(MAX_VECTORS) as usize).into_iter().skip(field).step_by(size).collect()
    };
    let vectors = |array, count| fields(array, count, 2, 0);
    let message = |header| match words(tid, header, 5)[..] {
        [name, _, array, count, control] => [vec![name, array, control], vectors(array, count)].concat(),
        _ => Vec::new(),
    };
    let indirect = match number {
        _ if VECTOR_CALLS.contains(&number) || number == libc::SYS_vmsplice => vectors(second, third),
        _ if MESSAGE_CALLS.contains(&number) => message(second),
        libc::SYS_sendmmsg | libc::SYS_recvmmsg => {
            let offsets = (0..u64::from(third as u32).min(MAX_VECTORS)).map(|index| index * size_of::<libc::mmsghdr>() as u64);
            offsets.flat_map(|offset| message(second.wrapping_add(offset))).collect()
        }
        libc::SYS_process_vm_readv | libc::SYS_process_vm_writev => [vectors(second, third), vectors(fourth, fifth)].concat(),
        // `aio_buf` of each `struct iocb`.
        libc::SYS_io_submit => fields(third, second, 1, 0).into_iter().flat_map(|request| fields(request, 1, 4, 3)).collect(),
        libc::SYS_futex_waitv => fields(first, second, 3, 1),
        libc::SYS_execve => [vec![first, third], strings(tid, second), strings(tid, third)].concat(),
        libc::SYS_execveat => [vec![third, fourth], strings(tid, third), strings(tid, fourth)].concat(),
        libc::SYS_ioctl => return [vec![third], words(tid, third, size_of::<libc::ifreq>() / 8)].concat(),
        _ => return pointer_arguments(number).iter().map(|index| arguments[*index]).collect(),
    };
    [vec![second], indirect].concat()
}

/// An array of pointers that ends with a null pointer.
fn strings(tid: i32, array: u64) -> Vec<u64> {
    /// execve(2) refuses more than 6 MiB of arguments.
    const MAX_PAGES: u64 = 6 << 8;
    let pages = (0..MAX_PAGES).map(|page| words(tid, array.wrapping_add(page << 12), 512)).take_while(|words| !words.is_empty());
    pages.flatten().take_while(|pointer| *pointer != 0).collect()
}

fn words(tid: i32, address: u64, count: usize) -> Vec<u64> {
    let mut words = vec![[0; 8]; count];
    let length = read_memory(tid, address, words.as_flattened_mut()).unwrap_or(0);
    words.into_iter().take(length / 8).map(u64::from_ne_bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_found_behind_each_structure() {
        const VALUE: u64 = 0x7000_1234;
        let at = |words: &[u64]| std::hint::black_box(words).as_ptr() as u64;
        let vectors = [8, 1, VALUE, 1];
        let messages = [[0; 8], [0, 0, at(&vectors), 2, 0, 0, 0, 0]].concat();
        let (named, request, waiters) = ([VALUE, 16, 0, 0, 0], [0, 0, 0, VALUE], [0, 8, 0, 0, VALUE, 0]);
        let requests = [at(&request)];
        let finds = |number, [first, second, third]: [u64; 3]| {
            addresses(std::process::id().cast_signed(), number, &[first, second, third, 0, 0, 0]).contains(&VALUE)
        };
        for number in [libc::SYS_writev, libc::SYS_vmsplice, libc::SYS_process_vm_readv] {
            assert_eq!([1, 2].map(|count| finds(number, [3, at(&vectors), count])), [false, true]);
        }
        assert_eq!([1, 2].map(|count| finds(libc::SYS_recvmmsg, [3, at(&messages), count])), [false, true]);
        assert!(finds(libc::SYS_sendmsg, [3, at(&named), 0]) && finds(libc::SYS_io_submit, [0, 1, at(&requests)]));
        assert!(finds(libc::SYS_futex_waitv, [at(&waiters), 2, 0]));
        let strings = [vec![8; 600], vec![VALUE, 0]].concat();
        assert!(finds(libc::SYS_execve, [8, 0, at(&strings)]) && !finds(libc::SYS_execve, [8, at(&[8, 0, VALUE]), 0]));
        assert!(finds(libc::SYS_ioctl, [3, libc::SIOCGIFCONF, at(&[64, VALUE])]));
    }
}
