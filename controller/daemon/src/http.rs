//! HTTP for programs and browsers on this machine: only GET, and one request for each connection.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use httparse::{EMPTY_HEADER, Status};
use mosix_protocol::lobby::Lobby;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Maximum number of clients. A further one ends the oldest.
const MAX_CLIENTS: usize = 256;
/// For a client to ask and to read.
const PATIENCE: Duration = Duration::from_secs(5);
/// Longest request. A browser also sends the cookies of other servers on this machine.
const MAX_REQUEST_BYTES: u64 = 64 << 10;
const MAX_HEADERS: usize = 100;
/// Sent with each answer: a page may load nothing from elsewhere, and other sites may neither read nor embed it.
const HEADERS: &str = "Connection: close\r\n\
    Cache-Control: no-store\r\n\
    Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n\
    Cross-Origin-Resource-Policy: same-origin\r\n\
    Referrer-Policy: no-referrer\r\n\
    X-Content-Type-Options: nosniff\r\n";

/// What a client asks for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) path: String,
    /// What follows the question mark.
    pub(crate) query: String,
    /// The client calls this machine `localhost` or by a loopback address. Any other name can belong to a website whose owner has it lead here (DNS rebinding).
    pub(crate) is_local: bool,
}

/// What it gets.
pub(crate) struct Response {
    status: &'static str,
    kind: &'static str,
    body: Cow<'static, str>,
}

impl Response {
    /// A document of this media type.
    pub(crate) fn new(kind: &'static str, body: impl Into<Cow<'static, str>>) -> Self {
        Self { status: "200 OK", kind, body: body.into() }
    }

    /// There is none, for this reason.
    pub(crate) fn refusal(status: &'static str, why: &str) -> Self {
        Self { status, kind: "text/plain; charset=utf-8", body: format!("{why}\n").into() }
    }
}

/// Has `answer` answer each request that is in order, for as long as the daemon lives.
pub(crate) async fn listen<A: Future<Output = Response>>(
    listener: &TcpListener,
    answer: impl Fn(Request) -> A + Clone + 'static,
) -> Result<()> {
    let mut clients = Lobby::new(MAX_CLIENTS);
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Out of descriptors, perhaps.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let answer = answer.clone();
        clients.spawn(async move |ticket| {
            // A client that goes away is nobody's problem.
            let _ = tokio::time::timeout(PATIENCE, converse(stream, answer)).await;
            drop(ticket);
        });
    }
}

async fn converse<A: Future<Output = Response>>(mut stream: TcpStream, answer: impl Fn(Request) -> A) -> std::io::Result<()> {
    let (reader, mut writer) = stream.split();
    let Response { status, kind, body } = match read(reader.take(MAX_REQUEST_BYTES)).await? {
        Ok(request) => answer(request).await,
        Err(refusal) => refusal,
    };
    let head = format!("HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n{HEADERS}\r\n", body.len());
    writer.write_all(head.as_bytes()).await?;
    writer.write_all(body.as_bytes()).await?;
    writer.shutdown().await
}

/// Reads a request; what is none is refused.
async fn read(mut reader: impl AsyncRead + Unpin) -> std::io::Result<Result<Request, Response>> {
    let mut bytes = Vec::new();
    loop {
        let is_end = reader.read_buf(&mut bytes).await? == 0;
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        match request.parse(&bytes) {
            Ok(Status::Complete(_)) => return Ok(understand(&request)),
            Ok(Status::Partial) if !is_end => {}
            Ok(Status::Partial) => return Ok(Err(Response::refusal("400 Bad Request", "The request is cut off or too long"))),
            Err(error) => return Ok(Err(Response::refusal("400 Bad Request", &format!("Invalid request: {error}")))),
        }
    }
}

fn understand(request: &httparse::Request<'_, '_>) -> Result<Request, Response> {
    if request.method != Some("GET") {
        return Err(Response::refusal("405 Method Not Allowed", "Only GET is answered: nothing can be changed here"));
    }
    let (path, query) = request.path.unwrap_or_default().split_once('?').unwrap_or((request.path.unwrap_or_default(), ""));
    let mut hosts = request.headers.iter().filter(|header| header.name.eq_ignore_ascii_case("host"));
    let is_local = hosts.next().is_some_and(|host| is_local(host.value)) && hosts.next().is_none();
    Ok(Request { path: path.to_owned(), query: query.to_owned(), is_local })
}

/// Whether a `Host` header, with or without a port, can mean no other machine.
fn is_local(host: &[u8]) -> bool {
    let Ok(host) = str::from_utf8(host) else { return false };
    let ip = host.parse().map(|address: SocketAddr| address.ip()).or_else(|_| host.trim_matches(['[', ']']).parse::<IpAddr>());
    match ip {
        Ok(ip) => ip.to_canonical().is_loopback(),
        Err(_) => host.split(':').next().is_some_and(|name| name.eq_ignore_ascii_case("localhost")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_mean_this_machine_are_local() {
        for host in ["localhost", "LocalHost:9660", "127.0.0.1", "127.9.9.9:80", "[::1]", "[::1]:9660", "[::ffff:127.0.0.1]:1"] {
            assert!(is_local(host.as_bytes()), "{host}");
        }
        for host in
            ["", "ws1", "example.org:9660", "localhost.example.org", "127.0.0.1.example.org", "10.0.0.1", "[2001:db8::1]:80", "0.0.0.0"]
        {
            assert!(!is_local(host.as_bytes()), "{host}");
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn requests_are_understood_or_refused() {
        let ask = async |text: &str| read(text.as_bytes()).await.unwrap().map_err(|refusal| refusal.status);
        let good = Request { path: "/state".into(), query: "after=3".into(), is_local: true };
        assert_eq!(ask("GET /state?after=3 HTTP/1.1\r\nhost: localhost:1\r\nCookie: x\r\n\r\n").await, Ok(good));
        let without_host = Request { path: "/".into(), query: String::new(), is_local: false };
        assert_eq!(ask("GET / HTTP/1.0\r\n\r\n").await, Ok(without_host));
        assert!(!ask("GET / HTTP/1.1\r\nHost: localhost\r\nHost: example.org\r\n\r\n").await.unwrap().is_local);
        assert_eq!(ask("POST / HTTP/1.1\r\nHost: localhost\r\n\r\n").await, Err("405 Method Not Allowed"));
        for nonsense in
            ["", "GET / HTTP/1.1\r\n", "\u{16}\u{3}\u{1}", &format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(MAX_HEADERS + 1))]
        {
            assert_eq!(ask(nonsense).await, Err("400 Bad Request"), "{nonsense:?}");
        }
    }
}
