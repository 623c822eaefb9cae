//! Frames over in-memory streams: round trips, bounds, damage.

use mosix_wire::frame::{self, FrameError};
use proptest::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWriteExt, duplex};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Message {
    Nothing,
    Text(String),
    Pairs(Vec<(u32, f64)>),
    Chunk { len: u64 },
}

fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

async fn read_all(bytes: &[u8], max_bytes: usize) -> Result<Message, FrameError> {
    let mut reader = bytes;
    frame::read_frame(&mut reader, max_bytes).await
}

fn message() -> impl Strategy<Value = Message> {
    prop_oneof![
        Just(Message::Nothing),
        ".{0,40}".prop_map(Message::Text),
        prop::collection::vec((any::<u32>(), -1e9..1e9), 0..20).prop_map(Message::Pairs),
        any::<u64>().prop_map(|len| Message::Chunk { len }),
    ]
}

proptest! {
    #[test]
    fn messages_come_back(messages in prop::collection::vec(message(), 1..8)) {
        block_on(async {
            let mut wire = Vec::new();
            for m in &messages {
                frame::write_frame(&mut wire, m).await.unwrap();
            }
            let mut reader = wire.as_slice();
            for m in &messages {
                assert_eq!(&frame::read_frame::<Message>(&mut reader, 4096).await.unwrap(), m);
            }
            assert!(matches!(frame::read_frame::<Message>(&mut reader, 4096).await, Err(FrameError::Closed)));
        });
    }

    #[test]
    fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), max in 0_usize..300) {
        block_on(async {
            let _ = read_all(&bytes, max).await;
            let (mut near, mut far) = duplex(1024);
            far.write_all(&bytes).await.unwrap();
            far.shutdown().await.unwrap();
            assert!(frame::exchange_hello(&mut near, frame::PROTOCOL_VERSION, true).await.is_err());
        });
    }

    #[test]
    fn every_cut_is_told(m in message(), cut in any::<prop::sample::Index>()) {
        block_on(async {
            let mut wire = Vec::new();
            frame::write_frame(&mut wire, &m).await.unwrap();
            let cut = cut.index(wire.len());
            match read_all(&wire[..cut], 4096).await {
                Err(FrameError::Closed) => assert_eq!(cut, 0),
                Err(FrameError::Truncated { .. }) => assert!(cut > 0),
                other => panic!("{other:?}"),
            }
        });
    }
}

#[test]
fn a_lying_length_costs_nothing() {
    block_on(async {
        let huge = u32::MAX.to_le_bytes();
        assert!(matches!(read_all(&huge, usize::MAX).await, Err(FrameError::Oversize { max_bytes: frame::MAX_FRAME_BYTES, .. })));
        let mut claims = (32_u32 << 20).to_le_bytes().to_vec();
        claims.extend_from_slice(&[7; 100]);
        let result = read_all(&claims, 64 << 20).await;
        assert!(matches!(result, Err(FrameError::Truncated { have_bytes: 100, want_bytes: 33_554_432 })));
    });
}

#[test]
fn left_over_bytes_are_malformed() {
    block_on(async {
        let wire = [3, 0, 0, 0, 0, 1, 2];
        assert!(matches!(read_all(&wire, 100).await, Err(FrameError::Malformed { len_bytes: 3, .. })));
    });
}

#[test]
fn hellos_are_compared() {
    async fn against(theirs: &[u8]) -> Result<(), FrameError> {
        let (mut near, mut far) = duplex(100);
        far.write_all(theirs).await.unwrap();
        frame::exchange_hello(&mut near, frame::PROTOCOL_VERSION, true).await
    }
    block_on(async {
        let (mut near, mut far) = duplex(100);
        let (a, b) = tokio::join!(
            frame::exchange_hello(&mut near, frame::PROTOCOL_VERSION, true),
            frame::exchange_hello(&mut far, frame::PROTOCOL_VERSION, false)
        );
        assert!(matches!(a, Err(FrameError::Refused)));
        assert!(b.is_ok());
        let hello = |version: u16| [&b"\x93MOSIX"[..], &version.to_le_bytes(), &[1]].concat();
        assert!(against(&hello(frame::PROTOCOL_VERSION)).await.is_ok());
        assert!(matches!(against(&hello(777)).await, Err(FrameError::Version { theirs: 777, ours: frame::PROTOCOL_VERSION })));
        assert!(matches!(against(b"SSH-2.0-O").await, Err(FrameError::NotMosix)));
    });
}
