//! Exits of the kernel functions of pipes (`fexit`), where the kernel lets programs there: only reads and writes of pipes then pay for
//! being counted.
//!
//! A program finds the function's arguments in a row, its result behind the last. Each is for one function: a program is loaded for one
//! place.

use super::{
    ipc::{Process, from_pipe, to_pipe},
    kernel::{Object, load, off},
};

/// Arguments: request, buffers, result.
#[unsafe(no_mangle)]
#[unsafe(link_section = "fexit/pipe_read")]
pub(super) extern "C" fn mosix_pipe_read(arguments: &[u64; 3]) -> i32 {
    piped(arguments, false)
}

/// Arguments: request, buffers, result.
#[unsafe(no_mangle)]
#[unsafe(link_section = "fexit/pipe_write")]
pub(super) extern "C" fn mosix_pipe_write(arguments: &[u64; 3]) -> i32 {
    piped(arguments, true)
}

#[inline(always)]
fn piped(arguments: &[u64; 3], is_written: bool) -> i32 {
    let bytes = arguments[2] as i64;
    if bytes > 0
        && let Some(process) = Process::current()
        && let Some(totals) = process.totals()
    {
        let file: Object = load(arguments[0] as Object, off!(kiocb_file));
        let pipe: u64 = load(file, off!(file_private));
        if is_written {
            to_pipe(pipe, &process, totals, bytes as u64);
        } else {
            from_pipe(pipe, &process, totals, bytes as u64);
        }
    }
    0
}
