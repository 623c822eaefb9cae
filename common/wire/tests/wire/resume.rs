//! Streams over loopback TCP whose connections the kernel resets (`ss --kill`).

use std::io::{ErrorKind, Read, Write};
use std::time::Duration;

use mosix_wire::blocking::BlockingStream;
use mosix_wire::cluster;
use mosix_wire::tls::{Stream, Tls};
use mosix_wire::transport::{self, Patience};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

const LIMIT: Duration = Duration::from_secs(60);
const PATIENCE: Patience = Patience { open: LIMIT, dropped: LIMIT };
const PIECE_BYTES: usize = 251 * 400;

/// A stream between two nodes, each with a port.
struct Pair {
    client: Stream,
    server: Stream,
    client_tls: Tls,
    wire: Wire,
}

struct Wire {
    /// The server's.
    port: u16,
    /// While this is false, the ports close new connections.
    is_open: watch::Sender<bool>,
}

impl Wire {
    /// Resets the connections to the server. Returns whether there was one.
    async fn reset(&self) -> bool {
        let filter = format!("dport = :{}", self.port);
        let kill = move || std::process::Command::new("ss").args(["-HtK", "state", "connected", "dst", "127.0.0.1", &filter]).output();
        tokio::task::spawn_blocking(kill).await.unwrap().is_ok_and(|said| !said.stdout.is_empty())
    }

    async fn reset_for_ever(&self, resets: &mut usize) {
        loop {
            *resets += usize::from(self.reset().await);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

async fn serve(listener: TcpListener, tls: Tls, is_open: watch::Receiver<bool>, accepted: mpsc::Sender<Stream>) {
    loop {
        let (tcp, _) = listener.accept().await.unwrap();
        if !*is_open.borrow() {
            continue;
        }
        match transport::is_request(&tcp).await {
            Ok(true) => drop(tokio::spawn(transport::route(tcp))),
            Ok(false) => {
                if let Ok((stream, _)) = tls.accept(tcp, LIMIT).await {
                    accepted.send(stream).await.unwrap();
                }
            }
            Err(_) => {}
        }
    }
}

/// `None`: connections cannot be reset here. `patience` is the server's.
async fn pair(patience: Option<Patience>) -> Option<Pair> {
    let dir = tempfile::tempdir().unwrap();
    cluster::init(dir.path()).unwrap();
    let mut listeners = Vec::new();
    for name in ["server", "client"] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        cluster::add(dir.path(), name, &listener.local_addr().unwrap().to_string(), &[]).unwrap();
        listeners.push(listener);
    }
    let address = listeners[0].local_addr().unwrap();
    let wire = Wire { port: address.port(), is_open: watch::Sender::new(true) };
    let trial = (TcpStream::connect(address).await.unwrap(), listeners[0].accept().await.unwrap());
    if !wire.reset().await {
        println!("skipped: needs root, ss(8) and a kernel with CONFIG_INET_DIAG_DESTROY");
        return None;
    }
    drop(trial);
    let tls = |name| Tls::new(&cluster::load(dir.path(), name).unwrap()).unwrap();
    let (server_tls, client_tls) = (patience.into_iter().fold(tls("server"), Tls::resuming), tls("client").resuming(PATIENCE));
    let (accepted, mut streams) = mpsc::channel(1);
    for (listener, tls) in listeners.into_iter().zip([server_tls, client_tls.clone()]) {
        tokio::spawn(serve(listener, tls, wire.is_open.subscribe(), accepted.clone()));
    }
    let client = client_tls.connect_about("test", "server", LIMIT).await.unwrap();
    Some(Pair { client, server: streams.recv().await.unwrap(), client_tls, wire })
}

fn piece() -> Vec<u8> {
    (0..PIECE_BYTES).map(|at| (at % 251) as u8).collect()
}

/// Sends so many pieces, and expects as many.
async fn exchange(stream: Stream, pieces: usize) {
    let ((mut reader, mut writer), piece) = (tokio::io::split(stream), piece());
    let send = async {
        for _ in 0..pieces {
            writer.write_all(&piece).await.unwrap();
        }
        writer.flush().await.unwrap();
    };
    let receive = async {
        let mut got = vec![0; PIECE_BYTES];
        for _ in 0..pieces {
            reader.read_exact(&mut got).await.unwrap();
            assert!(got == piece);
        }
    };
    tokio::join!(send, receive);
}

#[tokio::test]
async fn no_byte_is_lost_or_doubled_in_either_direction() {
    let mut resets = 0;
    while resets < 20 {
        let Some(Pair { client, server, wire, .. }) = pair(Some(PATIENCE)).await else { return };
        tokio::select! {
            _ = async { tokio::join!(exchange(client, 500), exchange(server, 500)) } => {}
            () = wire.reset_for_ever(&mut resets) => {}
        }
    }
}

#[tokio::test]
async fn a_thread_that_blocks_notices_no_reset() {
    let mut resets = 0;
    while resets < 10 {
        let Some(Pair { client, server, wire, .. }) = pair(Some(PATIENCE)).await else { return };
        let [mut client, mut server] = [client, server].map(|stream| BlockingStream::new(stream, LIMIT).unwrap());
        let send = tokio::task::spawn_blocking(move || {
            let piece = piece();
            (0..1000).try_for_each(|_| client.write_all(&piece)).and_then(|()| client.flush()).unwrap();
        });
        let receive = tokio::task::spawn_blocking(move || {
            let (mut got, piece) = (vec![0; PIECE_BYTES], piece());
            assert!((0..1000).all(|_| server.read_exact(&mut got).map(|()| got == piece).unwrap()));
        });
        tokio::select! {
            done = async { tokio::try_join!(send, receive) } => drop(done.unwrap()),
            () = wire.reset_for_ever(&mut resets) => {}
        }
    }
}

#[tokio::test]
async fn the_last_words_of_a_dropped_stream_arrive_after_an_outage() {
    let Some(Pair { mut client, mut server, client_tls, wire }) = pair(Some(PATIENCE)).await else { return };
    wire.is_open.send_replace(false);
    assert!(wire.reset().await);
    client.write_all(b"exit 7").await.unwrap();
    client.shutdown().await.unwrap();
    drop(client);
    while !client_tls.is_closing() {
        tokio::task::yield_now().await;
    }
    wire.is_open.send_replace(true);
    let mut said = String::new();
    server.read_to_string(&mut said).await.unwrap();
    assert_eq!(said, "exit 7");
    while client_tls.is_closing() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn a_stream_ends_when_its_other_end_is_gone() {
    for client_stays in [true, false] {
        let Some(Pair { client, server, wire, .. }) = pair(Some(PATIENCE)).await else { return };
        wire.is_open.send_replace(false);
        assert!(wire.reset().await);
        let (mut stays, goes) = if client_stays { (client, server) } else { (server, client) };
        BlockingStream::new(goes, LIMIT).unwrap().breaker().unwrap().cut();
        wire.is_open.send_replace(true);
        let error = stays.read_u8().await.unwrap_err();
        assert!(error.to_string().contains("the process at its other end has closed it"), "{error}");
    }
}

#[tokio::test]
async fn a_stream_ends_when_its_patience_does() {
    let Some(Pair { mut client, server: _server, wire, .. }) = pair(Some(PATIENCE)).await else { return };
    client.get_ref().0.limit_patience(Duration::from_millis(10));
    wire.is_open.send_replace(false);
    assert!(wire.reset().await);
    let error = client.read_u8().await.unwrap_err();
    assert!(error.to_string().contains("could not be reached again"), "{error}");
}

#[tokio::test]
async fn a_reset_ends_a_stream_to_a_node_that_does_not_resume() {
    let Some(Pair { mut client, mut server, wire, .. }) = pair(None).await else { return };
    client.write_u8(7).await.unwrap();
    assert_eq!(server.read_u8().await.unwrap(), 7);
    assert!(wire.reset().await);
    assert_eq!(client.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionAborted);
}
