//! The task that keeps one end of a stream connected, and delivers its last bytes after it was dropped.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixListener;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::line::{Line, Shared, State};
use super::request::{self, SECRET_BYTES, Secret};
use super::{Patience, sys};
use crate::tls::{Dialer, dial};

/// The client's kernel probes an idle connection so often: only the client can replace one that a firewall has forgotten.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The kernel's maximum.
const MAX_PROBES: u32 = 127;
/// Silence after which a connection is replaced.
const STALL: Duration = Duration::from_millis(1300);
/// All connections of a process are checked at multiples of this time, so that hundreds of idle ones wake it only a few times a second.
const CHECK_STEP: Duration = Duration::from_millis(125);
/// Time limits for a new connection, and for the messages on it.
const CONNECT_LIMIT: Duration = Duration::from_millis(500);
const EXCHANGE_LIMIT: Duration = Duration::from_secs(2);
/// These three are longer by so many round trips.
const ROUND_TRIPS: u32 = 4;
/// Between two attempts of the client, and two questions of the server.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Attempts to replace a connection that has stalled and answers again. The server's kernel may wait many seconds before it retransmits, and
/// the client cannot see that.
const ATTEMPTS_AFTER_STALL: u32 = 5;
/// How often a dropped stream is checked for its last acknowledgement.
const DELIVERY_POLL: Duration = Duration::from_millis(20);

const UNREACHABLE: &str = "the connection broke, and the other node could not be reached again";
const PEER_IS_GONE: &str = "the connection was reset, and the process at its other end has closed it";

/// Which end of a stream. The numbers are on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Client = 0,
    Server = 1,
}

/// What is needed to resume a stream.
pub(crate) struct Resumption {
    pub(crate) role: Role,
    pub(crate) secret: [u8; SECRET_BYTES],
    /// The port of the peer's node.
    pub(crate) peer: SocketAddr,
    pub(crate) dialer: Dialer,
    pub(crate) patience: Patience,
    /// Counts the dropped streams that deliver their last bytes.
    pub(crate) closing: Arc<AtomicUsize>,
}

pub(super) fn start(shared: Arc<Shared>, resumption: Resumption) -> io::Result<()> {
    let secret = Secret::new(&resumption.secret);
    let listener = secret.listen(resumption.role)?;
    let mut line = shared.lock();
    if resumption.role == Role::Client {
        probe(&line.socket)?;
    }
    line.is_resumable = true;
    drop(line);
    tokio::spawn(Keeper { shared, resumption, secret, listener }.run());
    Ok(())
}

fn probe(socket: &TcpStream) -> io::Result<()> {
    sockopt::set_tcp_keepidle(socket, PROBE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(socket, PROBE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(socket, MAX_PROBES)?;
    Ok(sockopt::set_socket_keepalive(socket, true)?)
}

struct Keeper {
    shared: Arc<Shared>,
    resumption: Resumption,
    secret: Secret,
    listener: UnixListener,
}

/// What the keeper needs to know of its line.
struct View {
    socket: Arc<TcpStream>,
    is_broken: bool,
    /// Only the client looks for that.
    is_stalled: bool,
    has_unsent: bool,
    is_released: bool,
}

impl Keeper {
    async fn run(self) {
        let changed = self.shared.lock().keeper.clone();
        let (mut attempt, mut is_closing) = (0, false);
        let (mut has_failed, mut attempts_left) = (false, 0_u32);
        while let Some(view) = self.shared.change(|line| self.look(line, std::mem::take(&mut has_failed))) {
            if view.is_released && !std::mem::replace(&mut is_closing, true) {
                self.resumption.closing.fetch_add(1, Ordering::Relaxed);
            }
            if view.is_stalled {
                attempts_left = ATTEMPTS_AFTER_STALL;
            }
            let is_client = self.resumption.role == Role::Client;
            tokio::select! {
                // A new connection first: the timers below start anew in each round.
                biased;
                tcp = request::next(&self.listener) => drop(self.within_limit(&view, self.serve(tcp, &mut attempt)).await),
                tcp = self.reconnect(&view, attempts_left > 0), if is_client => {
                    attempt += 1;
                    has_failed = match tcp {
                        Ok(Some(tcp)) => self.within_limit(&view, self.resume(tcp, attempt)).await.is_err(),
                        Ok(None) => false,
                        Err(_) => true,
                    };
                    attempts_left = if has_failed { attempts_left.saturating_sub(1) } else { 0 };
                    if has_failed {
                        sleep(RETRY_PAUSE).await;
                    }
                }
                () = self.ask_for_client(&view), if !is_client && view.is_broken => {}
                () = writable(&view.socket), if view.has_unsent && !view.is_broken => {}
                () = sleep(DELIVERY_POLL), if view.is_released && !view.is_broken => {}
                () = changed.notified() => {}
            }
        }
        self.resumption.closing.fetch_sub(is_closing.into(), Ordering::Relaxed);
    }

    /// Does what needs no waiting. `has_failed`: the client has just tried in vain to connect. `None`: the keeper is not needed any more.
    fn look(&self, line: &mut Line, has_failed: bool) -> Option<View> {
        let Patience { open, dropped } = self.resumption.patience;
        let open = open.min(line.patience);
        let health = sys::health(&line.socket).ok().filter(|_| line.state == State::Connected);
        let is_stalled = self.resumption.role == Role::Client && health.is_some_and(|it| !it.is_closed && time_to_stall(it).is_zero());
        if let Some(health) = health.filter(|_| line.is_resumable) {
            if health.is_closed {
                let error = line.socket.take_error().ok().flatten();
                let _ = line.take_error(error.unwrap_or_else(|| ErrorKind::BrokenPipe.into()));
            } else if is_stalled {
                if has_failed && health.silence > open {
                    line.end(UNREACHABLE);
                } else if line.released.is_some() {
                    // Otherwise the polls for its delivery would interrupt each attempt.
                    line.pause();
                }
            }
        }
        line.send_unsent();
        // The view covers all news so far. A stored notification would only interrupt the next attempt.
        pin!(line.keeper.notified()).enable();
        if line.released.is_some_and(|at| at.elapsed() > dropped || line.is_delivered()) {
            return None;
        }
        if matches!(line.state, State::Broken(since) if since.elapsed() > open || !line.is_resumable) {
            line.end(UNREACHABLE);
        }
        let is_needed = line.is_resumable || line.state == State::Connected && line.has_unsent();
        is_needed.then(|| View {
            socket: line.socket.clone(),
            is_broken: line.state != State::Connected,
            is_stalled,
            has_unsent: line.has_unsent(),
            is_released: line.released.is_some(),
        })
    }

    async fn within_limit(&self, view: &View, exchange: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        timeout(EXCHANGE_LIMIT + slack(&view.socket), exchange).await?
    }

    async fn connect(&self, view: &View) -> io::Result<tokio::net::TcpStream> {
        timeout(CONNECT_LIMIT + slack(&view.socket), dial(&self.resumption.dialer, self.resumption.peer)).await?
    }

    /// Opens a new connection if the client needs one. Else returns `None` when the old one may have stalled.
    async fn reconnect(&self, view: &View, has_stalled: bool) -> io::Result<Option<tokio::net::TcpStream>> {
        if view.is_broken || has_stalled {
            return self.connect(view).await.map(Some);
        }
        sleep_until(next_check(Instant::now() + time_to_stall(sys::health(&view.socket)?))).await;
        Ok(None)
    }

    async fn resume(&self, mut tcp: tokio::net::TcpStream, attempt: u64) -> io::Result<()> {
        self.shared.change(Line::pause);
        let Some(delivered) = self.secret.ask_to_resume(&mut tcp, attempt).await? else {
            self.shared.change(|line| line.end(PEER_IS_GONE));
            return Ok(());
        };
        tcp.write_u64(self.shared.change(Line::pause)).await?;
        let socket = tcp.into_std()?;
        probe(&socket)?;
        self.continue_on(socket, delivered)
    }

    async fn serve(&self, mut tcp: tokio::net::TcpStream, last_attempt: &mut u64) -> io::Result<()> {
        // If this fails, the client may have continued already, and must not take the close for the end of the stream.
        sockopt::set_socket_linger(&tcp, Some(Duration::ZERO))?;
        let attempt = self.secret.read_attempt(&mut tcp).await?;
        if attempt <= *last_attempt || self.resumption.role != Role::Server {
            return Err(ErrorKind::PermissionDenied.into());
        }
        *last_attempt = attempt;
        let delivered = request::answer(&mut tcp, self.shared.change(Line::pause)).await?;
        sockopt::set_socket_linger(&tcp, None)?;
        self.continue_on(tcp.into_std()?, delivered)
    }

    fn continue_on(&self, socket: TcpStream, delivered: u64) -> io::Result<()> {
        socket.set_nodelay(true)?;
        self.shared.change(|line| line.continue_on(socket, delivered));
        Ok(())
    }

    /// A killed client resets its connection if it had unread bytes, and never resumes it.
    async fn ask_for_client(&self, view: &View) {
        sleep(RETRY_PAUSE).await;
        let ask = async {
            if !self.secret.ask_for_client(&mut self.connect(view).await?).await? {
                self.shared.change(|line| line.end(PEER_IS_GONE));
            }
            Ok(())
        };
        let _ = self.within_limit(view, ask).await;
    }
}

fn slack(socket: &TcpStream) -> Duration {
    sys::health(socket).map_or(Duration::ZERO, |health| health.round_trip * ROUND_TRIPS)
}

/// Rounds a time up to a [`CHECK_STEP`].
fn next_check(earliest: Instant) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let steps = earliest.saturating_duration_since(*ORIGIN).as_nanos().div_ceil(CHECK_STEP.as_nanos());
    *ORIGIN + Duration::from_nanos_u128(steps * CHECK_STEP.as_nanos())
}

/// Zero if the connection has stalled; else a time within which it will not.
fn time_to_stall(health: sys::Health) -> Duration {
    match (STALL + health.round_trip * ROUND_TRIPS).saturating_sub(health.silence) {
        _ if health.is_closed => Duration::ZERO,
        // The peer's window is closed, and the kernel probes it ever more rarely.
        Duration::ZERO if !health.awaits_answer => PROBE_INTERVAL,
        time => time,
    }
}

async fn writable(socket: &TcpStream) {
    // The event loop may have the descriptor itself already.
    match socket.try_clone().and_then(|copy| sys::watch(Arc::new(copy))) {
        Ok(copy) => drop(copy.writable().await),
        Err(_) => sleep(RETRY_PAUSE).await,
    }
}
