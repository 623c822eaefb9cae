//! `mosix-agent`: restores one guest, stands in for its parent, and carries its input, output, signals and exit status.
//!
//! Started by `mosix-shim` only, with the control socket as standard input (protocol: the crate's library), and a socket to home as standard output if the guest has
//! files that stay there. If it is at home its arguments are these files, as `NUMBER:DESCRIPTOR`. The processes of one guest:
//!
//! ```text
//! mosix-agent            in the node's PID namespace; waits                launch
//!  `- init               PID 1 of the guest's namespaces; event loop       init
//!      |- server         only if files or directories stay at home         files::served
//!      |- supervisor     traces the guest, and answers its held calls      recall, home_memory
//!      `- leader         only if another process leads the session         processes::ancestors
//!          `- parent     has the PID of the guest's parent; runs CRIU      processes::parent
//!              `- guest  the restored process and its descendants          processes
//! ```
//!
//! The phases of a move are in `migration::restore` and `migration::dump`. A placed job starts by `migration::exec`, and leaves its
//! `init::seat` to the next one.
//!
//! Most guests get home's directories from a further agent, which serves several of them (`files::environment`).
//!
//! When a process of a guest goes on by itself, another agent joins these namespaces to run CRIU for it (`migration::split`).

mod channels;
mod container;
mod control;
mod files;
mod home_memory;
mod init;
mod launch;
mod migration;
mod network;
mod order;
mod packets;
mod processes;
mod recall;
mod sys;
mod workshop;

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use mosix_model::MigrationId;
use mosix_protocol::agent::{ENVIRONMENT, Setup, Site, ToAgent, Trees, receive};
use nix::unistd::{close, getpid};

use files::Home;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("mosix-agent: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    mosix_sys::modes::use_default_umask();
    if let [flag, state_dir] = &std::env::args_os().skip(1).collect::<Vec<_>>()[..]
        && flag == ENVIRONMENT
    {
        let home = home_socket()?;
        return files::environment::serve(control_socket()?, home.context("standard output is not a socket")?, Path::new(state_dir));
    }
    let (stream, files, socket) = (home_socket()?, own_files(), environment_socket()?);
    let mut control = control_socket()?;
    let environment = socket.map(|socket| anyhow::Ok((socket, first_job(&mut control)?))).transpose()?;
    let home = Home { stream, files, shim: control.try_clone()?, environment };
    let (site, setup, trees) = first_orders(&mut control)?;
    launch::start(control, home, setup, trees, site)
}

fn control_socket() -> Result<UnixStream> {
    let stdin = nix::unistd::dup(std::io::stdin()).context("standard input")?;
    let null = std::fs::File::open("/dev/null")?;
    nix::unistd::dup2_stdin(&null)?;
    nix::fcntl::fcntl(&stdin, nix::fcntl::FcntlArg::F_SETFD(nix::fcntl::FdFlag::FD_CLOEXEC))?;
    let is_socket = nix::sys::stat::fstat(&stdin).is_ok_and(|stat| stat.st_mode & libc::S_IFMT == libc::S_IFSOCK);
    if !is_socket {
        bail!("standard input is not a socket: mosix-shim starts this program; do not run it manually");
    }
    Ok(UnixStream::from(stdin))
}

/// `None` if standard output is something else.
fn home_socket() -> Result<Option<UnixStream>> {
    let is_socket = nix::sys::stat::fstat(std::io::stdout()).is_ok_and(|stat| stat.st_mode & libc::S_IFMT == libc::S_IFSOCK);
    if !is_socket {
        return Ok(None);
    }
    let socket = std::io::stdout().as_fd().try_clone_to_owned().context("standard output")?;
    nix::unistd::dup2_stdout(std::io::stderr())?;
    Ok(Some(UnixStream::from(socket)))
}

/// An argument `NUMBER:FD` names an inherited descriptor. Those that cannot be had are served.
fn own_files() -> BTreeMap<u16, File> {
    let take = |argument: String| {
        let (number, fd) = argument.split_once(':')?;
        let (number, fd) = (number.parse().ok()?, fd.parse().ok()?);
        let file = mosix_sys::sys::fd_of(getpid().as_raw(), fd);
        close(fd).ok()?;
        Some((number, File::from(file.ok()?)))
    };
    std::env::args().skip(1).filter_map(take).collect()
}

fn environment_socket() -> Result<Option<UnixStream>> {
    let Some(fd) = std::env::args().find_map(|argument| argument.strip_prefix(ENVIRONMENT)?.strip_prefix('=')?.parse().ok()) else {
        return Ok(None);
    };
    let socket = mosix_sys::sys::fd_of(getpid().as_raw(), fd).context("the socket to the environment")?;
    close(fd)?;
    Ok(Some(socket.into()))
}

fn first_job(control: &mut UnixStream) -> Result<MigrationId> {
    match receive(control).context("no set-up from mosix-shim")? {
        ToAgent::Joins(id) => Ok(id),
        _ => bail!("the first message in an environment must name the job"),
    }
}

fn first_orders(control: &mut UnixStream) -> Result<(Option<Site>, Setup, Trees)> {
    let mut site = None;
    loop {
        match receive(control).context("no set-up from mosix-shim")? {
            ToAgent::Site(given) => site = Some(given),
            ToAgent::Setup(setup, trees) => return Ok((site, *setup, trees)),
            other => bail!("the first message must be the set-up, not {other:?}"),
        }
    }
}
