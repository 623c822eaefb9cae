//! The requests to a lender of memory, and its replies.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(mosix_paging::fuzz::serve(bytes));
});
