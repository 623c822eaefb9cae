//! The shim's command line. Its manual page is made from this file alone: `controller/cli/examples/manual.rs`.

use std::path::PathBuf;

use clap::Parser;

/// Carries the processes that mosixd moves. Started by mosixd, and outlives it.
#[derive(Parser)]
#[command(
    name = "mosix-shim",
    version,
    after_help = "Exit codes: 0 ended as told, or --check found nothing wrong; 1 failed (standard error says why), 2 wrong usage."
)]
pub(crate) struct Arguments {
    /// Configuration file.
    #[arg(short, long, default_value = "/etc/mosix/mosixd.toml")]
    pub(crate) config: PathBuf,
    /// Check whether a shim with this program and configuration could work, and end.
    #[arg(long)]
    pub(crate) check: bool,
    /// What the node's shim starts that of a guest with, see `guest_shim`.
    #[arg(long, hide = true)]
    pub(crate) guest: bool,
    /// The same for that of a login session, see `session_shim`.
    #[arg(long, hide = true, value_name = "SID")]
    pub(crate) session: Option<i32>,
    /// The same for that of network connections, see `network_shim`.
    #[arg(long, hide = true)]
    pub(crate) network: bool,
    /// What the shim starts itself with, see `transfer::follow`.
    #[arg(long, hide = true, value_name = "PID")]
    pub(crate) take_userfaultfd: Option<i32>,
}
