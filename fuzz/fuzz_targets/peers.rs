//! Messages between nodes.

#![no_main]

use libfuzzer_sys::fuzz_target;
use mosix_protocol::peer::{AdvanceRequest, FromHolder, MAX_MESSAGE_BYTES, Opening, ToHolder};
use mosix_wire::frame::read_frame;

fuzz_target!(|bytes: &[u8]| {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let _ = read_frame::<Opening>(&mut &*bytes, MAX_MESSAGE_BYTES).await;
        let _ = read_frame::<AdvanceRequest>(&mut &*bytes, MAX_MESSAGE_BYTES).await;
        let _ = read_frame::<FromHolder>(&mut &*bytes, MAX_MESSAGE_BYTES).await;
        let _ = read_frame::<ToHolder>(&mut &*bytes, MAX_MESSAGE_BYTES).await;
    });
});
