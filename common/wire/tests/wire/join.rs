//! Nodes join over loopback.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use mosix_wire::cluster::{self, Refusal, Token};
use mosix_wire::join::{Door, JoinError, Wanted, join};
use mosix_wire::tls::{Accepted, Tls, TlsError};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const LIMIT: Duration = Duration::from_secs(20);
const HOUR: Duration = Duration::from_secs(3600);

/// A cluster of one node, whose daemon's port answers as the real one does.
struct Authority {
    dir: TempDir,
    address: SocketAddr,
}

impl Authority {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        cluster::init(dir.path()).unwrap();
        cluster::add(dir.path(), "n1", &address.to_string(), &[]).unwrap();
        let tls = Tls::new(&cluster::load(dir.path(), "n1").unwrap()).unwrap();
        let door = std::sync::Arc::new(Door::new(dir.path()));
        tokio::spawn(async move {
            loop {
                let (tcp, _) = listener.accept().await.unwrap();
                let (tls, door) = (tls.clone(), door.clone());
                tokio::spawn(async move {
                    if let Ok(Accepted::Joining(joining)) = tls.accept_any(tcp, LIMIT).await {
                        let _ = door.answer(*joining, LIMIT).await;
                    }
                });
            }
        });
        Self { dir, address }
    }

    fn token(&self, uses: u32, valid_for: Duration) -> Token {
        cluster::make_token(self.dir.path(), uses, valid_for).unwrap()
    }

    async fn join(&self, name: &str, port: u16, token: &Token, dir: &Path) -> Result<SocketAddr, JoinError> {
        join(self.address, token, &Wanted { name: name.into(), ip: None, port, also: Vec::new() }, dir, LIMIT).await
    }

    /// Joins with a folder that is not kept.
    async fn try_join(&self, name: &str, port: u16, token: &Token) -> Result<SocketAddr, JoinError> {
        let dir = tempfile::tempdir().unwrap();
        let result = self.join(name, port, token, dir.path()).await;
        assert_eq!(dir.path().join("members.toml").exists(), result.is_ok());
        result
    }
}

fn refusal<T: std::fmt::Debug>(result: Result<T, JoinError>) -> Refusal {
    match result {
        Err(JoinError::Refused { refusal, .. }) => refusal,
        other => panic!("not refused: {other:?}"),
    }
}

#[tokio::test]
async fn a_node_joins_and_is_a_full_member() {
    let authority = Authority::start().await;
    let node = tempfile::tempdir().unwrap();
    let address = authority.join("n2", 7001, &authority.token(1, HOUR), node.path()).await.unwrap();
    assert_eq!(address, "127.0.0.1:7001".parse().unwrap());
    let identity = cluster::load(node.path(), "n2").unwrap();
    assert_eq!(*identity.members(), cluster::members(authority.dir.path()).unwrap());
    assert_eq!((identity.id(), identity.members().len()), (2, 2));
    // The key never left it, and the authority's never came.
    assert!(!authority.dir.path().join("n2.key").exists() && !node.path().join("ca.key").exists());
    for file in ["n2.key", "gossip.key"] {
        assert_eq!(node.path().join(file).metadata().unwrap().permissions().mode() & 0o777, 0o600, "{file}");
    }
    assert_eq!(authority.dir.path().join("tokens.toml").metadata().unwrap().permissions().mode() & 0o777, 0o600);
    // A member accepts it.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let n1 = Tls::new(&cluster::load(authority.dir.path(), "n1").unwrap()).unwrap();
    let text = std::fs::read_to_string(node.path().join("members.toml")).unwrap();
    let here = listener.local_addr().unwrap().to_string();
    std::fs::write(node.path().join("members.toml"), text.replace(&authority.address.to_string(), &here)).unwrap();
    let n2 = Tls::new(&cluster::load(node.path(), "n2").unwrap()).unwrap();
    let accept = async { n1.accept(listener.accept().await.unwrap().0, LIMIT).await };
    let (accepted, connected) = tokio::join!(accept, n2.connect("n1", LIMIT));
    assert_eq!(accepted.unwrap().1.name, "n2");
    connected.unwrap();
}

#[tokio::test]
async fn a_token_has_an_end_and_a_number_of_uses() {
    let authority = Authority::start().await;
    let (once, over) = (authority.token(1, HOUR), authority.token(9, Duration::ZERO));
    authority.try_join("n2", 7001, &once).await.unwrap();
    // No token is valid any more: nobody is answered.
    let error = authority.try_join("n3", 7002, &once).await.unwrap_err();
    assert!(matches!(error, JoinError::Closed(_)) && error.to_string().contains("mosixctl cluster token"), "{error}");
    let valid = authority.token(1, HOUR);
    assert_eq!(refusal(authority.try_join("n3", 7002, &once).await), Refusal::UsedUp);
    assert!(matches!(refusal(authority.try_join("n3", 7002, &over).await), Refusal::Expired { .. }));
    // A refused node costs no use.
    assert!(matches!(refusal(authority.try_join("n2", 7002, &valid).await), Refusal::Unfit(why) if why.contains("n2")));
    assert!(matches!(refusal(authority.try_join("n3", 7001, &valid).await), Refusal::Unfit(why) if why.contains("127.0.0.1:7001")));
    authority.try_join("n3", 7002, &valid).await.unwrap();
}

#[tokio::test]
async fn a_revoked_token_is_unknown_and_guesses_are_limited() {
    let authority = Authority::start().await;
    let (revoked, valid) = (authority.token(1, HOUR), authority.token(1, HOUR));
    let id = cluster::tokens(authority.dir.path()).unwrap()[0].id.clone();
    assert!(cluster::revoke_token(authority.dir.path(), &id).unwrap() && !cluster::revoke_token(authority.dir.path(), &id).unwrap());
    for _ in 0..5 {
        assert_eq!(refusal(authority.try_join("n2", 7001, &revoked).await), Refusal::WrongToken);
    }
    assert_eq!(refusal(authority.try_join("n2", 7001, &valid).await), Refusal::TooMany);
}

/// The secret must not go to another authority, not even to one that would take any.
#[tokio::test]
async fn another_authority_is_not_given_the_secret() {
    let (right, wrong) = (Authority::start().await, Authority::start().await);
    let (token, _) = (right.token(1, HOUR), wrong.token(1, HOUR));
    let error = wrong.try_join("n2", 7001, &token).await.unwrap_err();
    assert!(matches!(error, JoinError::WrongAuthority(_)), "{error}");
    right.try_join("n2", 7001, &token).await.unwrap();
}

#[tokio::test]
async fn garbage_and_closed_ports_end_in_errors() {
    let authority = Authority::start().await;
    let token = authority.token(1, HOUR);
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0x16, 3, 1, 0, 5, 1, 2, 3, 4, 5], &[0xff; 4096]] {
        let mut stream = TcpStream::connect(authority.address).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        stream.shutdown().await.unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
    }
    authority.try_join("n2", 7001, &token).await.unwrap();
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let wanted = Wanted { name: "n3".into(), ip: None, port: 7002, also: Vec::new() };
    let dir = tempfile::tempdir().unwrap();
    let error = join(closed, &token, &wanted, dir.path(), LIMIT).await.unwrap_err();
    assert!(matches!(error, JoinError::Unreachable { .. }) && error.to_string().contains("TCP and UDP port"), "{error}");
    // A folder that is in use stays as it is.
    let error = join(closed, &token, &wanted, authority.dir.path(), LIMIT).await.unwrap_err();
    assert!(error.to_string().contains("already exists"), "{error}");
}

/// A port without joining, as for members only.
#[tokio::test]
async fn members_alone_are_accepted_elsewhere() {
    let authority = Authority::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let tls = Tls::new(&cluster::load(authority.dir.path(), "n1").unwrap()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (token, wanted) = (authority.token(1, HOUR), Wanted { name: "n2".into(), ip: None, port: 7001, also: Vec::new() });
    let accept = async { tls.accept(listener.accept().await.unwrap().0, LIMIT).await };
    let (accepted, joined) = tokio::join!(accept, join(address, &token, &wanted, dir.path(), LIMIT));
    assert!(matches!(accepted, Err(TlsError::Handshake { .. })) && matches!(joined, Err(JoinError::Closed(_))));
}

/// The way to an authority, cut as soon as that has a second member.
async fn cut_after_admission(authority: &Authority) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, there, dir) = (listener.local_addr().unwrap(), authority.address, authority.dir.path().to_owned());
    tokio::spawn(async move {
        let (mut near, _) = listener.accept().await.unwrap();
        let mut far = TcpStream::connect(there).await.unwrap();
        let (mut near_in, mut near_out) = near.split();
        let (mut far_in, mut far_out) = far.split();
        let back = async {
            let mut buffer = vec![0; 16 << 10];
            while let Ok(length @ 1..) = far_in.read(&mut buffer).await {
                // The list is written before the answer.
                if cluster::members(&dir).unwrap().len() > 1 {
                    break;
                }
                near_out.write_all(&buffer[..length]).await.unwrap();
            }
        };
        tokio::select! { _ = tokio::io::copy(&mut near_in, &mut far_out) => {}, () = back => {} }
    });
    address
}

#[tokio::test]
async fn a_node_whose_answer_was_lost_can_ask_again() {
    let authority = Authority::start().await;
    let (node, stranger) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (once, other) = (authority.token(1, HOUR), authority.token(1, HOUR));
    let wanted = Wanted { name: "n2".into(), ip: None, port: 7001, also: Vec::new() };
    join(cut_after_admission(&authority).await, &once, &wanted, node.path(), LIMIT).await.unwrap_err();
    assert!(cluster::members(authority.dir.path()).unwrap().get("n2").is_some() && !node.path().join("members.toml").exists());
    // The name is taken for everybody else.
    assert!(matches!(refusal(authority.join("n2", 7001, &other, stranger.path()).await), Refusal::Unfit(_)));
    // It may have moved meanwhile, and the token was for one node only.
    authority.join("n2", 7005, &once, node.path()).await.unwrap();
    let identity = cluster::load(node.path(), "n2").unwrap();
    assert_eq!((identity.id(), identity.members().get("n2").unwrap().address.port()), (2, 7005));
    // The other token still is good for a node.
    authority.try_join("n3", 7002, &other).await.unwrap();
}
