//! The entry of the fuzz target `paging`.

use crate::headroom::Headroom;
use crate::lender::loans::Loans;
use crate::wire::{self, Opening, Reply, SLAB_BYTES};

/// Answers a stream of requests as a lender does. Panics if it lends too much, or a pager could not read a reply.
pub async fn serve(mut stream: &[u8]) {
    let _ = wire::receive::<Opening>(&mut &*stream).await;
    let _ = wire::receive::<Reply>(&mut &*stream).await;
    let mut loans = Loans::default();
    loans.limit_bytes = 2 * SLAB_BYTES;
    while let Ok(request) = wire::receive(&mut stream).await {
        if let Some((reply, contents)) = loans.answer((1, 1), request, || Headroom::new(1 << 30, 1 << 29)) {
            let mut sent = Vec::new();
            assert!(wire::send(&mut sent, &reply, &contents).await.is_ok());
            assert!(wire::receive(&mut &sent[..]).await.ok() == Some((reply, contents)));
        }
        assert!(loans.lent_bytes() <= loans.limit_bytes);
    }
}
