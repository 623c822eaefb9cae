//! What the service manager is told, and what it wants.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mosix_config::Config;
use sd_notify::NotifyState;
use tokio::task::spawn_blocking;

/// A service manager has started this daemon.
pub(crate) fn is_one() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// For what outlives the machine's restart: a service has a folder for that from systemd. Otherwise `state_dir` must do.
pub(crate) fn folder(config: &Config) -> PathBuf {
    let persistent = std::env::var("STATE_DIRECTORY").ok().filter(|_| is_one());
    let first = persistent.as_deref().and_then(|dirs| dirs.split(':').next()).map(Path::new);
    first.unwrap_or(&config.state_dir).to_owned()
}

/// The service is up, and this process is its main one.
pub(crate) fn is_up() {
    tell(&[NotifyState::MainPid(std::process::id()), NotifyState::Ready]);
}

/// Stopping may take so long; the service manager would kill a daemon that takes longer than its unit allows.
pub(crate) fn extend_timeout(longest: Duration) {
    tell(&[NotifyState::Custom(&format!("EXTEND_TIMEOUT_USEC={}", longest.as_micros()))]);
}

/// Without a service manager there is nobody to tell.
fn tell(news: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(news) {
        tracing::warn!("cannot notify the service manager: {error}");
    }
}

/// The daemon is stopped because the machine is.
pub(crate) async fn is_shutdown() -> bool {
    let asked = spawn_blocking(|| Command::new("systemctl").arg("is-system-running").output()).await;
    asked.is_ok_and(|answer| answer.is_ok_and(|answer| answer.stdout.starts_with(b"stopping")))
}

/// Beside this program, or where the packages have it.
pub(crate) fn mosixctl() -> PathBuf {
    let beside = std::env::current_exe().ok().and_then(|own| Some(own.parent()?.join("mosixctl")));
    beside.filter(|path| path.is_file()).unwrap_or_else(|| "mosixctl".into())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_unit_ends_neither_shims_nor_old_daemons() {
        let unit = include_str!("../../../packaging/debian/mosixd.service");
        assert!(unit.lines().any(|line| line == "KillMode=process"));
        // For the main process of version 0.1.0, which would end its daemon.
        assert!(unit.lines().any(|line| line.starts_with("ExecStop=") && line.contains("kill -WINCH \"$MAINPID\"")));
    }
}
