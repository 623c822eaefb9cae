//! `mosixd`, the node daemon: it measures, tells others, decides what should move, and answers users. What has been moved is carried by `mosix-shim`, so `mosixd` may end at any time.
//!
//! One thread runs everything that waits ([`tokio`], current-thread); blocking work goes to helper threads. Imports point down this table only:
//!
//! | module | what |
//! |---|---|
//! | [`services`] | what runs as long as the daemon lives |
//! | [`control`], [`page`], [`metrics`] | answers `mosixctl`, browsers and Prometheus |
//! | [`link`] | connections to the shims; hands what they tell to those whom it concerns |
//! | [`daemon`] | all parts below, put together |
//! | [`jobs`] | parks, resumes and hands over jobs |
//! | [`checkpoints`] | processes that are saved again and again |
//! | [`membership`], [`pairs`] | who is in the cluster, and what does not fit between two nodes |
//! | [`keys`] | replaces keys |
//! | [`lending`] | the CPU time that guests have used here |
//! | [`usage`] | shows CPU time and memory of processes that are away to `top` and `ps` |
//! | [`rules`] | how users steer their processes, and owners their nodes |
//! | [`shims`] | what the processes that carry moved processes have, and what they can be asked for |
//! | [`paging`] | lends and borrows memory |
//! | [`recorder`] | what has happened, for `mosixctl events` |
//! | [`mosix_scheduler`] | measures, gossips and decides; [`shims`] is its [`Migrator`](mosix_scheduler::Migrator) |
//!
//! [`stopping`], [`renewal`], [`service`], [`orders`] and [`state_file`] are about the daemon's end, and what remains of it for the next one.

mod arguments;
mod checkpoints;
mod config_warnings;
mod control;
mod daemon;
mod http;
mod jobs;
mod keys;
mod lending;
mod link;
mod membership;
mod metrics;
mod orders;
mod page;
mod paging;
mod pairs;
mod peer_stream;
mod recorder;
mod renewal;
mod rules;
mod service;
mod services;
mod shims;
mod sleep;
mod state_file;
mod stopping;
mod sys;
mod usage;

use std::path::PathBuf;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use arguments::Arguments;
use clap::Parser;
use daemon::Daemon;
use link::Link;
use mosix_api::events::What;
use mosix_config::{Config, Trusted};
use mosix_criu::Criu;
use mosix_scheduler::Node;
use mosix_sys::modes;
use mosix_wire::cluster::Identity;
use stopping::Stops;
use tokio::runtime::LocalOptions;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_local;

/// Helper threads end when they have had nothing to do for so long.
const THREADS_WAIT: Duration = Duration::from_secs(20);
/// For helper threads that are still busy when the daemon ends.
const THREADS_END: Duration = Duration::from_millis(200);
/// For clients that are still being answered.
const LAST_ANSWERS: Duration = Duration::from_millis(200);
fn main() -> ExitCode {
    mosix_sys::allocator::keep_memory_small();
    modes::keep_files_private();
    match start(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("mosixd: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn load(args: &Arguments) -> Result<(Config, Identity)> {
    let config = Config::load(&args.config)?;
    let identity = mosix_wire::cluster::load(&config.cluster_dir, &config.name)?;
    for trusted in &config.moving.trusted {
        if let Trusted::Member(name) = trusted
            && identity.members().get(name).is_none()
        {
            bail!("moving.trusted: {name:?} is neither a member nor a network like 10.0.0.0/24");
        }
    }
    Ok((config, identity))
}

fn start(args: &Arguments) -> Result<()> {
    if args.protocol {
        println!("{}", mosix_wire::frame::PROTOCOL_VERSION);
        return Ok(());
    }
    let (config, identity) = load(args)?;
    let filter = tracing_subscriber::EnvFilter::try_new(config.log_filter("mosixd", &["scheduler"]))
        .with_context(|| format!("log = {:?}", config.log))?;
    // A log that cannot be written must not cost more than its lines: telling that would panic.
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false).log_internal_errors(false).init();
    let warnings = config_warnings::of(&config);
    if args.check_config {
        warnings.iter().for_each(|warning| eprintln!("mosixd: warning: {warning}"));
        return check(args, &config, &identity);
    }
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    prepare_directories(&config)?;
    if let Err(error) = mosix_sys::descriptors::raise_limit() {
        tracing::warn!("cannot raise the limit of open files, which limits the number of clients: {error}");
    }
    if let Err(error) = mosix_attributes::oom::protect_self() {
        tracing::debug!("the OOM killer does not spare mosixd and its shims: {error}");
    }
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().thread_keep_alive(THREADS_WAIT).build_local(LocalOptions::default())?;
    let result = runtime.block_on(run(config, identity, args.client));
    runtime.shutdown_timeout(THREADS_END);
    result
}

/// Creates `state_dir`, through which users reach the control socket. Closes the files that earlier releases have left open to them.
fn prepare_directories(config: &Config) -> Result<()> {
    modes::create_public_dirs(&config.state_dir).with_context(|| format!("cannot create {}", config.state_dir.display()))?;
    let transient = ["numbers.lock", "software-names"].map(|name| config.state_dir.join(name));
    let lasting = ["events", "checkpoints.json"].map(|name| service::folder(config).join(name));
    let close = |path: &PathBuf| modes::make_private(path).with_context(|| format!("cannot change the mode of {}", path.display()));
    transient.iter().chain(&lasting).try_for_each(close)
}

/// All that can be found out without running.
fn check(args: &Arguments, config: &Config, identity: &Identity) -> Result<()> {
    config.cgroup_roots()?;
    config.agent()?;
    config.shim()?;
    let criu = Criu::at(config.criu()?);
    if let Err(why) = criu.check_floor() {
        eprintln!("mosixd: warning: this node exchanges no processes: {why}");
    }
    let (file, members, criu) = (args.config.display(), identity.members().len(), criu.path().display());
    println!("{file}: ok; node {} of {members} members, {criu}", config.name);
    Ok(())
}

async fn run(config: Config, identity: Identity, client: Option<i32>) -> Result<()> {
    let client = client.map(sys::inherited).transpose().context("--client is for internal use")?;
    let orders = orders::load(&config.state_dir);
    // From now on clients wait for an answer, and no other mosixd starts.
    let control = control::bind(&config.control_socket)?;
    let incoming = services::listen(&link::socket(&config))?;
    let shims = link::find_or_start(&config, &[]).await?;
    let daemon = Rc::new(Daemon::new(Node::new(config, identity)?, orders)?);
    services::start(&daemon, incoming).await?;
    let link = Rc::new(Link::new(daemon.clone()));
    link::keep(&link, shims).await;
    spawn_local(membership::watch(daemon.membership.clone()));
    spawn_local(control::serve(daemon.clone(), control));
    spawn_local(jobs::upkeep::run(daemon.jobs.clone()));
    daemon.sleep.wake();
    service::is_up();
    daemon.recorder.note(What::Started { version: mosix_api::release!().to_owned() });
    let watched = daemon.clone();
    spawn_local(async move { watched.recorder.watch(watched.node.started, || control::view(&watched)).await });
    if let Some(address) = daemon.node.config.metrics.listen {
        spawn_local(services::told("answering over HTTP", services::answer_http(daemon.clone(), address)));
    }
    tracing::info!(name = daemon.node.identity.name(), "up");
    if let Some(client) = client
        && let Err(error) = renewal::is_done(client).await
    {
        tracing::debug!("mosixctl renew: {error:#}");
    }
    let (mut stops, mut hangups) = (Stops::listen()?, signal(SignalKind::hangup())?);
    loop {
        tokio::select! {
            what = stops.next() => {
                daemon.save_orders();
                stopping::stop(&link, &daemon, what, &mut stops).await;
                break;
            }
            () = daemon.membership.left.notified() => {
                orders::forget(&daemon.node.config.state_dir);
                link::retire_all(&link).await;
                // Whoever asked for it is still being answered.
                tokio::time::sleep(LAST_ANSWERS).await;
                break;
            }
            _ = hangups.recv() => renewal::renew(&daemon, None).await?,
        }
    }
    let _ = std::fs::remove_file(&daemon.node.config.control_socket);
    daemon.usage.stop();
    daemon.lending.save().await;
    daemon.recorder.note(What::Stopped);
    daemon.recorder.flush();
    Ok(())
}
