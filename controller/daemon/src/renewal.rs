//! `mosixctl renew` and SIGHUP: this process becomes the program that is on the disk now, with the configuration that is there now. What has been moved is carried by shims, and does
//! not notice.

use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use mosix_api::control::Reply;
use mosix_config::Config;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;

use crate::daemon::Daemon;

/// Does not return if it succeeds. `client` hears of the outcome, in that case from the new program.
///
/// # Errors
/// The client has gone.
pub(crate) async fn renew(daemon: &Daemon, client: Option<UnixStream>) -> Result<()> {
    let client = client.map(UnixStream::into_std).transpose()?.map(OwnedFd::from);
    let Err(error) = become_next(daemon, client.as_ref()).await;
    tracing::error!("cannot renew mosixd, which keeps running unchanged: {error:#}");
    match client {
        Some(client) => {
            answer(
                client,
                &Reply::Error { message: format!("{error:#}"), refused: false, passing: Some(false), about_process: Some(false) },
            )
            .await
        }
        None => Ok(()),
    }
}

async fn become_next(daemon: &Daemon, client: Option<&OwnedFd>) -> Result<std::convert::Infallible> {
    let own = std::env::current_exe().context("cannot find this daemon's program")?;
    // What the kernel says of a program whose file was replaced.
    let program = PathBuf::from(own.to_string_lossy().trim_end_matches(" (deleted)"));
    let mut check = command(&program, daemon);
    let check =
        spawn_blocking(move || check.arg("--check-config").stdout(Stdio::null()).output()).await?.context("cannot start the new mosixd")?;
    if !check.status.success() {
        bail!("the new mosixd would not start: {}", String::from_utf8_lossy(&check.stderr).trim());
    }
    let config = Config::load(&daemon.node.config.file)?;
    if (&config.state_dir, &config.control_socket) != (&daemon.node.config.state_dir, &daemon.node.config.control_socket) {
        bail!("state_dir or control_socket has changed in {}: stop mosixd (SIGINT) and start it again", config.file.display());
    }
    let mut next = command(&program, daemon);
    if let Some(client) = client {
        fcntl(client, FcntlArg::F_SETFD(FdFlag::empty())).context("cannot keep the connection of mosixctl")?;
        next.arg("--client").arg(client.as_raw_fd().to_string());
    }
    tracing::info!("restarting with the installed program and configuration");
    daemon.recorder.flush();
    Err(next.exec()).context("cannot start the new mosixd")
}

fn command(program: &PathBuf, daemon: &Daemon) -> Command {
    let mut command = Command::new(program);
    command.arg("--config").arg(&daemon.node.config.file).stdin(Stdio::null());
    command
}

/// Tells the client of `mosixctl renew`, whose connection this program has inherited, that it is up.
pub(crate) async fn is_done(client: OwnedFd) -> Result<()> {
    answer(client, &Reply::Done).await
}

async fn answer(client: OwnedFd, reply: &Reply) -> Result<()> {
    let stream = std::os::unix::net::UnixStream::from(client);
    stream.set_nonblocking(true)?;
    let mut line = serde_json::to_vec(reply)?;
    line.push(b'\n');
    Ok(UnixStream::from_std(stream)?.write_all(&line).await?)
}
