//! `mosix-shim` carries what must outlive `mosixd`: the stubs of processes that are away, their channels, guests, and both halves of every move. `mosixd`
//! measures and decides, and may exit at any time.
//!
//! One thread runs all asynchronous tasks ([`tokio`], current-thread); blocking work (CRIU, ptrace) goes to helper threads.
//!
//! The work is done by libraries: [`mosix_home`] for processes of this home that are away, [`mosix_holder`] for guests, and [`mosix_runtime`] for what both share.
//! This crate is the process around them:
//!
//! | module | duty |
//! |---|---|
//! | [`guest_shim`], [`session_shim`], [`network_shim`], [`launch`] | one shim per guest or burst, one per login session, and one for network connections |
//! | [`job_shim`] | a session shim in the PID namespace of a resumed job |
//! | [`port`], [`group_streams`], [`members`] | connections from other nodes |
//! | [`control`], [`examine`] | orders of `mosixd` |
//! | [`handover`], [`shutdown`] | replacement by a newer shim; shutdown |
//! | [`recover`] | clean-up after a crash |
//! | [`journal`] | logging under systemd |

mod arguments;
mod control;
mod examine;
mod gate;
mod group_streams;
mod guest_shim;
mod handover;
mod job_shim;
mod journal;
mod launch;
mod members;
mod network_shim;
mod port;
mod recover;
mod session_shim;
mod shutdown;

use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use arguments::Arguments;
use clap::Parser;
use control::Control;
use journal::Journal;
use launch::Inherited;
use mosix_config::Config;
use mosix_criu::Criu;
use mosix_holder::Host;
use mosix_home::Home;
use mosix_protocol::local::{Edition, FromShim, Hello};
use mosix_protocol::pace;
use mosix_runtime::programs::Programs;
use mosix_runtime::{Node, predecessors, routes};
use mosix_sys::{fd_table, modes};
use mosix_transfer::follow::OWN_PROGRAM;
use mosix_wire::cluster::Identity;
use shutdown::{Command, Signals, close_control};
use tokio::runtime::LocalOptions;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_local};

/// Maximum number of helper threads. Each file write uses one; many may block on an unresponsive server, and must not delay others.
const MAX_THREADS: usize = 1024;
/// Idle time after which a helper thread exits.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(20);
/// Time after which a shim without `mosixd` and without processes exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for moves in progress to finish when a newer shim wants the port.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn main() -> ExitCode {
    mosix_sys::allocator::keep_memory_small();
    modes::keep_files_private();
    let args = Arguments::parse();
    if let Some(pid) = args.take_userfaultfd {
        return mosix_transfer::follow::helper(pid);
    }
    if let Some(cgroup) = &args.keep_userfaultfds {
        return mosix_transfer::postcopy::keeper::run(cgroup);
    }
    let status = |result: Result<()>| {
        result.inspect_err(|error| eprintln!("mosix-shim: {error:#}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
    };
    if let (Some(program), Some(uid), Some(session)) = (&args.gate, args.uid, args.session) {
        return status(gate::run(program, uid, session));
    }
    if args.session.is_none() || args.enter_job.is_some() {
        return status(start(&args));
    }
    // `fuser -k` for the file of one process must not end the other processes of its session.
    fd_table::unlisted(|| status(start(&args))).unwrap_or_else(|error| status(Err(error).context("cannot start a thread")))
}

fn start(args: &Arguments) -> Result<()> {
    if let Some(init) = args.enter_job {
        return job_shim::enter(init).with_context(|| format!("cannot start a shim in the namespaces of process {init}"));
    }
    // Detach from the terminal of `mosixd`, so that its keyboard signals do not arrive here. This fails if the process already leads its group.
    let _ = nix::unistd::setsid();
    let inherited = (args.guest || args.network || args.session.is_some()).then(Inherited::take).transpose()?;
    let config = match &inherited {
        Some(Inherited { start, .. }) => Config::parse(&start.edition.config, &start.file)?,
        None => Config::load(&args.config)?,
    };
    let identity = mosix_wire::cluster::load(&config.cluster_dir, &config.name)?;
    if args.check {
        let criu = Criu::at(config.criu()?);
        modes::create_public_dirs(&config.state_dir).with_context(|| format!("cannot create {}", config.state_dir.display()))?;
        // Below the floor the node is to exchange no processes, so the present shim must not stay.
        if mosix_sys::kernel::check_floor().is_err() {
            return Ok(());
        }
        criu.require_patches()?;
        return check_criu(&criu);
    }
    let filter = config.log_filter("mosix_shim", &["home", "holder", "paging", "runtime", "transfer"]);
    let filter = tracing_subscriber::EnvFilter::try_new(&filter).with_context(|| format!("log = {:?}", config.log))?;
    // A failed log write must only lose its line: reporting the failure would panic.
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).log_internal_errors(false);
    match Journal::connect() {
        Some(journal) => log.without_time().with_level(false).with_writer(journal).init(),
        None => log.with_writer(std::io::stderr).init(),
    }
    if let Err(error) = mosix_sys::descriptors::raise_limit() {
        tracing::warn!("cannot raise this shim's limit of open files, which limits the number of guests: {error}");
    }
    if args.lender || args.pager.is_some() {
        leave_unit(&config.cgroup_roots()?.home);
        return match args.pager {
            Some(uid) => mosix_paging::pager::run(config, identity, uid),
            None => mosix_paging::lender::run(config, identity),
        };
    }
    mosix_sys::time_slice::shorten_own();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_start(|| {
            mosix_sys::time_slice::shorten_own();
            mosix_sys::priority::join();
        })
        .max_blocking_threads(MAX_THREADS)
        .thread_keep_alive(THREAD_KEEP_ALIVE)
        // With a `LocalSet` each event would cost two more system calls.
        .build_local(LocalOptions::default())?;
    let result = runtime.block_on(async {
        spawn_local(keep_a_thread());
        match (inherited, args.session) {
            (Some(inherited), Some(session)) => session_shim::run(config, identity, inherited, session, args.in_job).await,
            (Some(inherited), None) if args.network => network_shim::run(config, identity, inherited).await,
            (Some(inherited), None) => guest_shim::run(config, identity, inherited).await,
            (None, _) => run(config, identity).await,
        }
    });
    // Drops all tasks, on which helper threads may be waiting.
    runtime.shutdown_background();
    shutdown::wait_for_threads(shutdown::THREADS_TIMEOUT, shutdown::has_threads);
    result
}

/// Keeps one helper thread alive. If there is none and the kernel refuses a new one, `spawn_blocking` panics; with one, the work is only queued.
async fn keep_a_thread() {
    loop {
        let _ = tokio::task::spawn_blocking(|| ()).await;
        tokio::time::sleep(THREAD_KEEP_ALIVE / 2).await;
    }
}

async fn run(config: Config, identity: Identity) -> Result<()> {
    modes::create_public_dirs(&config.state_dir).with_context(|| format!("cannot create {}", config.state_dir.display()))?;
    index_software(&config);
    let cgroups = config.cgroup_roots()?;
    let found = recover::Leftovers::list(&cgroups, &config)?;
    let predecessors = predecessors::find(&config.state_dir);
    let mut held = predecessors::groups(&predecessors);
    held.extend(routes::groups(&config.state_dir));
    let is_alone = predecessors.is_empty() && !routes::has_sessions(&config.state_dir);
    recover::run(found, &held, is_alone)?;
    leave_unit(&cgroups.home);
    if !is_alone {
        tokio::task::spawn_blocking(move || recover::kill_abandoned_stubs(&cgroups));
    }
    let programs = Programs::installed(&config)?;
    let edition = Edition::of(Path::new(OWN_PROGRAM), [programs.agent(), programs.criu()], &config.file);
    let edition = edition.context("cannot read the programs and the configuration")?;
    let below_floor = Criu::at(config.criu()?).check_floor().err();
    let criu = Criu::at(programs.criu());
    let precopy = below_floor.clone().map_or_else(|| mosix_runtime::find_precopy(&config, &criu), Err);
    let node = Rc::new(Node::new((config, edition.clone(), programs), identity, predecessors, precopy)?);
    match &below_floor {
        Some(why) => tracing::error!("this node exchanges no processes: {why}"),
        None => {
            check_criu(&criu)?;
            spawn_local(mosix_runtime::find_precopy_later(node.clone()));
        }
    }
    launch::adopt_existing(&node);
    let home = Rc::new(Home::new(&node));
    let host = Rc::new(Host::new(home.clone()));
    let listener = port::bind(&node).await?;
    let (commands, mut orders) = mpsc::unbounded_channel();
    let pid = std::process::id() as i32;
    let hello = Hello { is_retired: false, below_floor, ..Hello::beside_the_nodes(pid, edition) };
    let control = Control::bind(&node.config.state_dir, hello, commands)?;
    let path = control.path.clone();
    network_shim::listen(&node)?;
    let mut port = Some(spawn_local(port::serve(host.clone(), listener)));
    spawn_local(control.serve(host.clone()));
    spawn_local(handover::watch(node.clone()));
    spawn_local(group_streams::serve_shared(host.clone()));
    spawn_local(members::watch(node.clone()));
    spawn_local(mosix_home::settings::watch(home));
    let mut signals = Signals::listen()?;
    tracing::info!(name = node.identity.name(), "mosix-shim started");
    loop {
        tokio::select! {
            () = signals.next() => {
                let least = Duration::from_millis(node.config.timing.stop_ms);
                shutdown::stop(&host, least, signals.next()).await;
                break;
            }
            () = until_unneeded(&host) => break,
            Some(order) = orders.recv() => match order {
                Command::Retire => {
                    let error = retire(&host, &mut port, &path).await.err().map(|error| format!("{error:#}"));
                    node.scheduler.tell(FromShim::Retired { error });
                }
                Command::Stop(for_guests) => {
                    let at_once = async {
                        while !matches!(orders.recv().await, Some(Command::Stop(_)) | None) {}
                    };
                    shutdown::stop(&host, for_guests, async { tokio::select! { () = at_once => {}, () = signals.next() => {} } }).await;
                    break;
                }
            }
        }
    }
    close_control(&path).await;
    Ok(())
}

/// Moves this process out of the cgroup of `mosixd`'s unit, all of whose members a service manager may kill. The freezers are outside of it too.
fn leave_unit(home_cgroup: &Path) {
    let group = home_cgroup.join("shims");
    let entered =
        modes::create_public_dirs(&group).and_then(|()| std::fs::write(group.join("cgroup.procs"), std::process::id().to_string()));
    if let Err(error) = entered {
        tracing::warn!("this shim stays in the cgroup of mosixd, and may be killed with it: {error}");
    }
}

/// Resolves when this shim is unneeded: it has no processes, and no `mosixd` wants it for new ones.
async fn until_unneeded(host: &Host) {
    let node = &host.node;
    let is_retired = node.is_retired.get();
    let idle = if is_retired { Duration::ZERO } else { IDLE_TIMEOUT };
    let mut since = Instant::now();
    loop {
        // Once this shim is retired, its successor supervises the guests' shims.
        if shutdown::is_needed(host) || !is_retired && (node.scheduler.is_connected() || node.guest_shims() > 0) {
            since = Instant::now();
        } else if since.elapsed() >= idle {
            return;
        }
        if is_retired {
            mosix_holder::evict_all(host, "a newer mosix-shim takes guests there from now on");
        }
        pace::sleep(Duration::from_secs(1)).await;
    }
}

/// Retires this shim and releases the port for a newer one.
///
/// # Errors
/// A move does not finish in time, or the state directory cannot be written. This shim then continues as before.
async fn retire(host: &Rc<Host>, port: &mut Option<JoinHandle<()>>, control: &Path) -> Result<()> {
    if port.is_none() {
        return Ok(());
    }
    let node = &host.node;
    // Refuse new moves, and let those in progress finish.
    node.closing.set(true);
    let started = Instant::now();
    while mosix_home::is_moving(&host.home) || mosix_holder::is_coming(host) {
        if started.elapsed() > RETIRE_TIMEOUT {
            node.closing.set(false);
            bail!("a move is still under way: try again later");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    handover::announce(host, control).inspect_err(|_| node.closing.set(false))?;
    if let Some(port) = port.take() {
        port.abort();
        // The only possible error is the cancellation.
        let _ = port.await;
    }
    node.is_retired.set(true);
    tracing::info!("mosix-shim was replaced, and keeps running for its remaining processes");
    Ok(())
}

/// Starts the first scan of `/usr`, which would take too long in a move. Nodes in containers, which see no kernel threads, usually share
/// that directory and never need it.
fn index_software(config: &Config) {
    if config.files.serves_all() && mosix_sys::procfs::Stat::read(2).is_ok_and(|stat| stat.is_kernel_thread()) {
        mosix_protocol::software::names::forget(&config.state_dir);
        mosix_protocol::software::names::digest(&config.state_dir, Duration::ZERO);
    }
}

/// Checks that CRIU works. This also fills its cache of kernel features, which speeds up every later run.
fn check_criu(criu: &Criu) -> Result<()> {
    let version = criu.version()?;
    criu.check().context("CRIU does not work on this kernel")?;
    tracing::info!(%version, "CRIU works");
    Ok(())
}
