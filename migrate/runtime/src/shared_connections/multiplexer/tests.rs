use tokio::io::{AsyncReadExt, duplex};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::{JoinHandle, spawn_local};

use super::*;

const NEVER: Duration = Duration::from_secs(3600);
/// More than any window.
const LARGE_BYTES: usize = 20 << 20;

struct End {
    multiplexer: Rc<Multiplexer>,
    accepted: UnboundedReceiver<Substream>,
    task: JoinHandle<yamux::Result<()>>,
}

/// A client that closes after `idle`, and its server, on a connection that buffers `bytes`.
fn connect(idle: Duration, bytes: usize) -> [End; 2] {
    let (one, other) = duplex(bytes);
    [(one, Mode::Client, idle), (other, Mode::Server, NEVER)].map(|(connection, mode, idle)| {
        let (accept, accepted) = unbounded_channel();
        let timeouts = Timeouts { idle, lease: NEVER };
        let (multiplexer, running) = Multiplexer::new(Box::new(connection), mode, timeouts, move |_, stream| drop(accept.send(stream)));
        End { multiplexer, accepted, task: spawn_local(running) }
    })
}

async fn pair(from: &End, to: &mut End) -> (Substream, Substream) {
    let mut opened = from.multiplexer.open().unwrap();
    opened.write_u8(7).await.unwrap();
    let mut accepted = to.accepted.recv().await.unwrap();
    assert_eq!(accepted.read_u8().await.unwrap(), 7);
    (opened, accepted)
}

async fn rest(stream: &mut Substream) -> Vec<u8> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await.unwrap();
    bytes
}

#[tokio::test(flavor = "local")]
async fn a_stream_that_is_not_read_blocks_only_its_writer() {
    let [mut client, mut server] = connect(NEVER, FRAME_BYTES);
    let (mut writer, mut unread) = pair(&client, &mut server).await;
    let writing = spawn_local(async move { writer.write_all(&vec![1; LARGE_BYTES]).await });
    for _ in 0..500 {
        pair(&client, &mut server).await;
        pair(&server, &mut client).await;
    }
    assert!(!writing.is_finished());
    assert!(rest(&mut unread).await == vec![1; LARGE_BYTES]);
}

#[tokio::test(flavor = "local")]
async fn both_ends_can_write_while_the_connection_is_full() {
    let [mut client, mut server] = connect(NEVER, 5);
    for end in [&client, &server] {
        end.multiplexer.open().unwrap().write_all(&[2; 1000]).await.unwrap();
    }
    for end in [&mut client, &mut server] {
        assert_eq!(rest(&mut end.accepted.recv().await.unwrap()).await, [2; 1000]);
    }
}

#[tokio::test(flavor = "local")]
async fn a_writer_does_not_wait_for_a_dropped_stream() {
    let [client, mut server] = connect(NEVER, FRAME_BYTES);
    for shuts_down in [false, true] {
        let (mut writer, mut dropped) = pair(&client, &mut server).await;
        if shuts_down {
            dropped.shutdown().await.unwrap();
        }
        drop(dropped);
        assert_eq!(writer.write_all(&vec![0; LARGE_BYTES]).await.is_ok(), shuts_down);
        assert!(rest(&mut writer).await.is_empty());
    }
}

#[tokio::test(flavor = "local")]
async fn an_idle_connection_is_closed_after_its_last_data() {
    let [client, mut server] = connect(Duration::from_millis(1), 16);
    let (mut writer, mut reader) = pair(&client, &mut server).await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    writer.write_all(&[3; 100_000]).await.unwrap();
    drop(writer);
    for end in [client, server] {
        end.task.await.unwrap().unwrap();
        assert!(end.multiplexer.open().is_none());
    }
    assert!(rest(&mut reader).await == [3; 100_000]);
}

#[tokio::test(flavor = "local")]
async fn a_lost_connection_ends_its_streams() {
    let [client, mut server] = connect(NEVER, FRAME_BYTES);
    let (mut stream, _other) = pair(&client, &mut server).await;
    server.task.abort();
    drop(server);
    assert!(rest(&mut stream).await.is_empty());
    assert!(stream.write_u8(0).await.is_err() && client.multiplexer.open().is_none());
}

#[tokio::test(flavor = "local")]
async fn a_full_connection_refuses_streams_and_stays_open() {
    let [client, mut server] = connect(NEVER, FRAME_BYTES);
    let mut streams = Vec::new();
    for _ in 0..MAX_STREAMS {
        let (opened, mut accepted) = pair(&client, &mut server).await;
        accepted.write_u8(0).await.unwrap();
        streams.push((opened, accepted));
    }
    assert!(client.multiplexer.open().is_none());
    streams.pop();
    pair(&client, &mut server).await;
}

#[tokio::test(flavor = "local")]
async fn streams_to_a_silent_peer_end_after_the_last_hold() {
    let ((connection, _silent), short) = (duplex(1), Duration::from_millis(1));
    let (multiplexer, running) = Multiplexer::new(Box::new(connection), Mode::Client, Timeouts { idle: short, lease: short }, |_, _| ());
    let (hold, mut stream, running) = (multiplexer.hold(), multiplexer.open().unwrap(), spawn_local(running));
    tokio::time::sleep(20 * short).await;
    assert!(!running.is_finished());
    drop(hold);
    assert!(stream.write_all(&vec![0; LARGE_BYTES]).await.is_err() && rest(&mut stream).await.is_empty());
    running.await.unwrap().unwrap();
}
