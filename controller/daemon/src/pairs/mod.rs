//! Checks of this node with others: what goes wrong between two machines though each of them works.
//!
//! ```text
//! asks                                        is asked
//!  | -- Opening::Pair, Question -------------> |  writes files, connects back
//!  | <-- Answer: facts, clock, files written - |
//!  |  looks for the files, writes its own      |
//!  | -- true --------------------------------> |  looks for them
//!  | <-- Seen: connection, datagrams, files -- |
//! ```
//! Meanwhile each sends datagrams to the other. The node that asks then [compares](compare) all that with the same [facts](facts) of its own.
//!
//! Messages are JSON with defaults for fields that are missing: nodes are checked above all when their versions differ. A node that does not know the question
//! closes the connection.

mod compare;
mod facts;
mod state;
mod trees;
mod words;

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use compare::{Found, Problem, Reach, Tree, Way};
use facts::{Facts, Question, wall_ns};
use mosix_api::control::{Check, Health};
use mosix_api::stored::cluster::Member;
use mosix_eligibility::facts::Mount;
use mosix_policy::{NodeId, Standing};
use mosix_protocol::peer::Opening;
use mosix_protocol::software::names;
use mosix_scheduler::birth;
use mosix_scheduler::datagrams::Hearing;
use mosix_wire::frame;
use mosix_wire::tls::{PeerName, Stream, TlsError};
use rand::Rng;
use rand::seq::SliceRandom;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
pub(crate) use state::Pairs;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::timeout;
use trees::{Probe, Sight, Written};

/// Members that are checked at a time: those that are not heard of first, then random ones.
const MAX_PEERS: usize = 16;
/// To connect to a node, and for it to connect back.
const CONNECT: Duration = Duration::from_secs(3);
/// For a datagram to arrive, or any sign of life.
const DATAGRAM: Duration = Duration::from_secs(2);
/// Between two looks for news of a node.
const LOOK: Duration = Duration::from_millis(10);
/// For all after the connection.
const TALK: Duration = Duration::from_secs(10);
/// Longest message: 100 users.
const MAX_MESSAGE_BYTES: usize = 256 << 10;

/// The first answer of the node that is asked.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Answer {
    /// `None`: its user database does not answer.
    facts: Option<Facts>,
    /// Its clock when the question came, and when it answered.
    came_ns: i64,
    answered_ns: i64,
    /// What came of writing a file in each folder of the question.
    written: Vec<Option<Written>>,
}

/// The second one.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Seen {
    tcp: Reach,
    udp: Hearing,
    /// The other node's files.
    files: Vec<Option<Sight>>,
}

/// Checks this node alone, and with one other member or with [`MAX_PEERS`] of them.
pub(crate) async fn examine(pairs: &Rc<Pairs>, only: Option<&str>) -> Result<Vec<Check>> {
    let own = pairs.node.identity.name();
    let members = pairs.node.identity.members();
    let others: Vec<Member> = match only {
        Some(name) if name == own => Vec::new(),
        Some(name) => vec![members.get(name).with_context(|| format!("there is no node {name}: `mosixctl status` lists them"))?.clone()],
        None => members.iter().filter(|member| member.name != own).cloned().collect(),
    };
    let number = others.len();
    let chosen = choose(pairs, others);
    let config = pairs.node.config.clone();
    let gathering = pairs.helper(move || {
        let environment = std::fs::read_to_string("/etc/environment").unwrap_or_default();
        let temporary = trees::temporary(std::env::var("TMPDIR").ok(), &environment);
        let there = served(&config).iter().filter(|tree| Path::new(tree).is_dir()).cloned().collect::<Vec<_>>();
        let question = Question::new(0, trees::shared(&Mount::all(), &temporary, &there), config.automatic.min_uid);
        let facts = gather(&question, &config);
        (question, facts)
    });
    let Some((question, facts)) = gathering.await else {
        let detail = "the user database or a file server of this node does not answer: `getent passwd` and `df` show which";
        return Ok(vec![Check { what: "files".to_owned(), state: Health::Missing, detail: detail.to_owned() }]);
    };
    let mut findings: Vec<(Problem, String)> = compare::alone(&facts).into_iter().map(|problem| (problem, own.to_owned())).collect();
    let (question, facts) = (Rc::new(question), Rc::new(facts));
    let mut checks = JoinSet::new();
    for member in &chosen {
        let (pairs, member, question, facts) = (pairs.clone(), member.clone(), question.clone(), facts.clone());
        checks.spawn_local(async move {
            let (ours, theirs) = check(&pairs, &member, &question, &facts).await;
            (member.name, ours, theirs)
        });
    }
    let (mut fits, mut answering) = (Vec::new(), std::collections::BTreeSet::new());
    while let Some(done) = checks.join_next().await {
        let Ok((name, ours, theirs)) = done else { continue };
        if !theirs.iter().any(|problem| matches!(problem, Problem::Silent { .. } | Problem::Tcp { .. } | Problem::Refused { .. })) {
            answering.insert(name.clone());
        }
        if ours.is_empty() && !theirs.iter().any(Problem::is_between) {
            fits.push(name.clone());
        }
        findings.extend(ours.into_iter().map(|problem| (problem, own.to_owned())));
        findings.extend(theirs.into_iter().map(|problem| (problem, name.clone())));
    }
    findings.sort();
    fits.sort();
    let mut rows = words::rows(own, findings);
    rows.extend(links(pairs, &answering).await);
    rows.extend(summary(&fits, chosen.len(), number));
    Ok(rows)
}

/// Measures the links to these nodes, one at a time because they share this node's. Stops after [`CONNECT`].
async fn links(pairs: &Pairs, names: &std::collections::BTreeSet<String>) -> Option<Check> {
    let (mut links, began) = (Vec::new(), Instant::now());
    for name in names.iter().take_while(|_| began.elapsed() < CONNECT) {
        let id = pairs.node.id_of(name)?;
        if let Some(bytes_per_s) = mosix_scheduler::bandwidth::measure(&pairs.scheduler, id).await
            && birth::ask(&pairs.scheduler, id).await.is_ok()
        {
            links.push(format!("to {name} {} and {:.1} ms", mosix_api::format::bit_rate(bytes_per_s), pairs.scheduler.trip_s(id) * 1000.0));
        }
    }
    (!links.is_empty()).then(|| Check { what: "bandwidth".to_owned(), state: Health::Good, detail: links.join(", ") })
}

/// What can be said of those without a problem, and of those that were not looked at.
fn summary(fits: &[String], checked: usize, others: usize) -> Option<Check> {
    let more = if checked < others {
        format!("{checked} of {others} other nodes were checked; `mosixctl doctor NODE` checks a specific one")
    } else {
        String::new()
    };
    let good = (!fits.is_empty())
        .then(|| format!("{}: ports, clocks, software, users and shared files are as they should be", words::listed(fits)));
    let detail = good.into_iter().chain((!more.is_empty()).then_some(more)).collect::<Vec<_>>().join(". ");
    (!detail.is_empty()).then(|| Check { what: "other nodes".to_owned(), state: Health::Good, detail })
}

fn choose(pairs: &Pairs, mut others: Vec<Member>) -> Vec<Member> {
    others.shuffle(&mut *pairs.node.rng.borrow_mut());
    others.sort_by_key(|member| pairs.scheduler.standing(NodeId(member.id)) == Standing::Alive);
    others.truncate(MAX_PEERS);
    others
}

/// Checks this node with one member. The problems are this node's own, and those of the other or of both.
async fn check(pairs: &Rc<Pairs>, member: &Member, question: &Question, own: &Facts) -> (Vec<Problem>, Vec<Problem>) {
    let (id, began_s) = (NodeId(member.id), pairs.node.now_s());
    let stream = match pairs.node.tls.connect(&member.name, CONNECT.min(pairs.node.config.connect_timeout())).await {
        Ok(stream) => stream,
        Err(error) => {
            let problem = match reach(&error) {
                Reach::Failed(why) => Problem::Refused { way: Way::Out, why },
                _ if lives(pairs, id, began_s).await => Problem::Tcp { way: Way::Out, port: member.address.port() },
                _ => Problem::Silent { port: member.address.port() },
            };
            return (Vec::new(), vec![problem]);
        }
    };
    let question = Arc::new(Question { key: pairs.node.rng.borrow_mut().random(), ..question.clone() });
    let _files = Files::new(&question, true);
    let talking = timeout(TALK, talk(pairs, member, stream, question.clone(), own));
    match pairs.scheduler.datagrams.greeting(id, talking).await {
        Ok(Ok(found)) => compare::compare(&found),
        Ok(Err(Stopped::TooOld)) => (Vec::new(), vec![Problem::TooOld]),
        Ok(Err(Stopped::Failed(why))) => (Vec::new(), vec![Problem::Refused { way: Way::Out, why }]),
        Err(_) => (Vec::new(), vec![Problem::Refused { way: Way::Out, why: "no answer in time, it may be overloaded".to_owned() }]),
    }
}

fn reach(error: &TlsError) -> Reach {
    match error {
        TlsError::Unreachable { .. } | TlsError::Timeout { .. } => Reach::Closed,
        other => Reach::Failed(other.to_string()),
    }
}

/// Whether there is news of a node that is younger than this, or comes soon.
async fn lives(pairs: &Pairs, id: NodeId, since_s: f64) -> bool {
    let deadline = Instant::now() + DATAGRAM;
    loop {
        if pairs.scheduler.has_news(id, since_s) {
            return true;
        }
        if Instant::now() > deadline {
            return false;
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Why a check came to no end.
enum Stopped {
    TooOld,
    Failed(String),
}

impl From<anyhow::Error> for Stopped {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(format!("{error:#}"))
    }
}

/// The side that asks.
async fn talk(pairs: &Pairs, member: &Member, mut stream: Stream, question: Arc<Question>, own: &Facts) -> Result<Found, Stopped> {
    let (id, began) = (NodeId(member.id), Instant::now());
    pairs.in_each(&question, |question, tree| Probe::new(tree, question.key, false).miss()).await;
    let asked_ns = wall_ns();
    let asking = async {
        frame::write_frame(&mut stream, &Opening::Pair).await?;
        say(&mut stream, &*question).await?;
        hear::<Answer>(&mut stream).await
    };
    let Ok(answer) = asking.await else { return Err(Stopped::TooOld) };
    let heard_ns = wall_ns();
    let theirs = answer.facts.context("its user database does not answer in time: `getent passwd` there shows it")?;
    let files = pairs.in_each(&question, |question, tree| {
        let sight = Probe::new(tree, question.key, false).look();
        (Probe::new(tree, question.key, true).write(owner(question)), sight)
    });
    let files = files.await;
    say(&mut stream, &true).await?;
    let (seen, udp_in) = tokio::join!(hear::<Seen>(&mut stream), pairs.scheduler.datagrams.hears(id, began, DATAGRAM));
    let seen = seen?;
    pairs.in_each(&question, |question, tree| Probe::new(tree, question.key, true).remove()).await;
    // The other node stops sending datagrams.
    let _ = stream.shutdown().await;
    let their_files = answer.written.into_iter().chain(std::iter::repeat(None)).zip(seen.files.into_iter().chain(std::iter::repeat(None)));
    let trees = question.trees.iter().zip(files).zip(their_files).map(|((path, own), theirs)| Tree {
        path: path.clone(),
        owner: owner(&question),
        own: own.map_or((None, None), |(written, sight)| (Some(written), Some(sight))),
        theirs,
    });
    let own_port = pairs.node.identity.members().get(pairs.node.identity.name()).map_or(0, |own| own.address.port());
    // As NTP has it: what the way takes is left out if it is the same in both directions.
    let (there_ns, back_ns) = (answer.came_ns.saturating_sub(asked_ns), answer.answered_ns.saturating_sub(heard_ns));
    Ok(Found {
        trees: trees.collect(),
        own: own.clone(),
        theirs,
        ahead_ns: there_ns.saturating_add(back_ns) / 2,
        slack_ns: there_ns.saturating_sub(back_ns).saturating_abs() / 2,
        tcp_in: seen.tcp,
        udp_out: seen.udp,
        udp_in,
        ports: (own_port, member.address.port()),
        question: Arc::unwrap_or_clone(question),
    })
}

/// Answers another member.
pub(crate) async fn answer(pairs: &Rc<Pairs>, peer: &PeerName, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Result<()> {
    let Ok(_place) = pairs.places.acquire().await else { return Ok(()) };
    let answering = timeout(TALK, reply(pairs, NodeId(peer.id), &mut stream));
    pairs
        .scheduler
        .datagrams
        .greeting(NodeId(peer.id), answering)
        .await
        .with_context(|| format!("{} stalled while checking this node", peer.name))?
}

async fn reply(pairs: &Rc<Pairs>, asker: NodeId, stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result<()> {
    let began = Instant::now();
    let question = Arc::new(hear::<Question>(stream).await?.bounded());
    let came_ns = wall_ns();
    let _files = Files::new(&question, false);
    let links = async {
        let back = async {
            match timeout(CONNECT, birth::ask(&pairs.scheduler, asker)).await {
                Ok(Ok(_)) => Reach::Open,
                Ok(Err(error)) => error.downcast_ref().map_or_else(|| Reach::Failed(format!("{error:#}")), reach),
                Err(_) => Reach::Closed,
            }
        };
        tokio::join!(back, pairs.scheduler.datagrams.hears(asker, began, DATAGRAM))
    };
    let talk = async {
        let written = pairs.in_each(&question, |question, tree| {
            let written = Probe::new(tree, question.key, false).write(owner(question));
            Probe::new(tree, question.key, true).miss();
            written
        });
        let (asked, config) = (question.clone(), pairs.node.config.clone());
        let (written, facts) = tokio::join!(written, pairs.helper(move || gather(&asked, &config)));
        say(stream, &Answer { facts, came_ns, answered_ns: wall_ns(), written }).await?;
        hear::<bool>(stream).await?;
        let sights = pairs.in_each(&question, |question, tree| {
            Probe::new(tree, question.key, false).remove();
            Probe::new(tree, question.key, true).look()
        });
        anyhow::Ok(sights.await)
    };
    let ((tcp, udp), files) = tokio::join!(links, talk);
    say(stream, &Seen { tcp, udp, files: files? }).await?;
    // Datagrams are sent until the other node has enough, and closes.
    let _ = hear::<bool>(stream).await;
    Ok(())
}

/// Folders that processes of this home see wherever they run.
fn served(config: &mosix_config::Config) -> Vec<String> {
    config.files.home_trees.iter().filter_map(|tree| tree.to_str().map(str::to_owned)).collect()
}

/// The facts of this node. Blocks.
fn gather(question: &Question, config: &mosix_config::Config) -> Facts {
    const PATIENCE: Duration = Duration::from_secs(1);
    let software = software(config);
    let has_index = software.is_some() && names::is_indexed(&config.state_dir);
    let software_names = has_index.then(|| names::digest(&config.state_dir, PATIENCE)).flatten();
    let mut facts = Facts { software_names, ..Facts::gather(question, served(config), software) };
    let overlaps = |mount: &Path| config.files.shared.iter().any(|shared| mount.starts_with(shared) || shared.starts_with(mount));
    facts.late_mounts.retain(|mount| !config.files.serves_all() || overlaps(Path::new(mount)));
    facts
}

/// See [`Facts::software`].
fn software(config: &mosix_config::Config) -> Option<String> {
    let serves = config.files.serves_all() && !config.files.shared.contains(&"/usr".into());
    (serves && mosix_criu::Criu::at(config.criu().ok()?).is_static()).then(|| mosix_protocol::software::digest(&config.state_dir))
}

/// To whom the files of a check belong: to somebody whose files matter.
fn owner(question: &Question) -> u32 {
    question.users.first().map_or(0, |user| user.id)
}

async fn say(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<()> {
    Ok(frame::write_frame(stream, &serde_json::to_string(message)?).await?)
}

async fn hear<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> Result<T> {
    let text: String = frame::read_frame(stream, MAX_MESSAGE_BYTES).await?;
    Ok(serde_json::from_str(&text)?)
}

/// The files that one node makes for a check: deleted when this is dropped, if it was broken off.
struct Files {
    runtime: tokio::runtime::Handle,
    probes: Vec<Probe>,
}

impl Files {
    fn new(question: &Question, is_askers: bool) -> Self {
        let probes = question.trees.iter().map(|tree| Probe::new(tree, question.key, is_askers)).collect();
        Self { runtime: tokio::runtime::Handle::current(), probes }
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        let probes = std::mem::take(&mut self.probes);
        self.runtime.spawn_blocking(move || probes.iter().for_each(Probe::remove));
    }
}
