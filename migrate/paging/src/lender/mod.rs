//! The process that lends this node's idle memory. It only answers: each pager moves its own pages on when the lender wants memory back.

pub(crate) mod loans;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_config::Config;
use mosix_protocol::local::{Receiver, send};
use mosix_protocol::paging::{Answer, Order, Report, Role, lender_port};
use mosix_protocol::streams::accept;
use mosix_wire::cluster::Identity;
use mosix_wire::tls::Stream;
use mosix_wire::transport::take_descriptor;
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::timeout;

use self::loans::{LoanId, Loans};
use crate::headroom::Gauge;
use crate::node::{self, Node};
use crate::wire::{self, Lane, Opening, Reply};

/// Without an order for so long, `mosixd` has stopped, and the lender hands its pages on.
const ORDER_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of streams; a loan has three.
const MAX_STREAMS: usize = 3 * 1024;

struct Lender {
    node: Node,
    loans: RefCell<Loans>,
    gauge: RefCell<Gauge>,
}

/// Runs until it may lend nothing, and has no pages.
///
/// # Errors
/// Its sockets cannot be created.
pub fn run(config: Config, identity: Identity) -> Result<()> {
    let _ = rustix::thread::set_name(c"mosix-lender");
    // The owner's programs come first, and each page has another copy.
    std::fs::write("/proc/self/oom_score_adj", "1000").context("cannot set the lender's oom_score_adj")?;
    let (socket, port) = (Role::Lender.socket(&config.state_dir), lender_port(&config.state_dir));
    node::runtime()?.block_on(async {
        let lender = Rc::new(Lender { node: Node::new(config, identity)?, loans: RefCell::default(), gauge: RefCell::default() });
        let orders = node::listen(&socket)?;
        let _ = std::fs::remove_file(&port);
        spawn_local(lender.clone().accept_streams(node::listen(&port)?));
        loop {
            match timeout(ORDER_TIMEOUT.max(3 * lender.node.config.period()), async { lender.obey(accept(&orders).await).await }).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::debug!("an order of mosixd: {error:#}"),
                Err(_) => lender.loans.borrow_mut().limit_bytes = 0,
            }
            let loans = lender.loans.borrow();
            if loans.limit_bytes == 0 && loans.lent_bytes() == 0 {
                return Ok([port, socket].iter().try_for_each(std::fs::remove_file)?);
            }
        }
    })
}

impl Lender {
    async fn obey(&self, stream: UnixStream) -> Result<()> {
        let (reader, mut writer) = stream.into_split();
        let answer = match Receiver::new(reader).next().await? {
            Order::Lend { limit_bytes } => {
                let mut loans = self.loans.borrow_mut();
                loans.limit_bytes = limit_bytes;
                let offered_bytes = loans.offered_bytes(self.gauge.borrow_mut().read());
                Answer::Report(Report { lent_bytes: loans.lent_bytes(), offered_bytes, ..Report::default() })
            }
            _ => Answer::Failed("this order is for a pager".into()),
        };
        Ok(send(&mut writer, &answer).await?)
    }

    async fn accept_streams(self: Rc<Self>, port: UnixListener) {
        let mut streams = JoinSet::new();
        loop {
            tokio::select! {
                from = accept(&port), if streams.len() < MAX_STREAMS => drop(streams.spawn_local(self.clone().open(from))),
                Some(ended) = streams.join_next() => {
                    if let Ok(Err(error)) = ended {
                        tracing::debug!("a stream of a pager has ended: {error:#}");
                    }
                }
            }
        }
    }

    async fn open(self: Rc<Self>, from: UnixStream) -> Result<()> {
        let tcp = std::net::TcpStream::from(take_descriptor(&from).await?.context("no connection was passed")?);
        drop(from);
        tcp.set_nonblocking(true)?;
        let limit = self.node.config.connect_timeout();
        let (mut stream, peer) = self.node.tls().accept(TcpStream::from_std(tcp)?, limit).await?;
        let (Opening { loan, lane }, _) = timeout(limit, wire::receive(&mut stream)).await??;
        if lane == Lane::Write {
            stream.get_ref().0.yield_to_others();
        }
        let result = self.serve((peer.id, loan), stream).await;
        self.loans.borrow_mut().end((peer.id, loan));
        result
    }

    async fn serve(&self, loan: LoanId, mut stream: Stream) -> Result<()> {
        loop {
            let request = wire::receive(&mut stream).await?;
            let answer = self.loans.borrow_mut().answer(loan, request, || self.gauge.borrow_mut().read());
            let (reply, contents) = answer.unwrap_or((Reply::Refused, Vec::new()));
            wire::send(&mut stream, &reply, &contents).await?;
        }
    }
}
