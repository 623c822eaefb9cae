//! The shim's command line. `controller/cli/examples/manual.rs` generates the manual page from this file alone.

use std::path::PathBuf;

use clap::Parser;

/// Carries the processes that mosixd moves. Started by mosixd, and outlives it.
#[derive(Parser)]
#[command(
    name = "mosix-shim",
    version = mosix_api::release!(),
    after_help = "Exit codes: 0 stopped on request, or --check found nothing wrong; 1 failed (standard error says why), 2 wrong usage."
)]
pub(crate) struct Arguments {
    /// Configuration file.
    #[arg(short, long, default_value = "/etc/mosix/mosixd.toml")]
    pub(crate) config: PathBuf,
    /// Check whether a shim with this program and configuration could work, then exit.
    #[arg(long)]
    pub(crate) check: bool,
    /// Internal: run as the shim of a guest, see `guest_shim`.
    #[arg(long, hide = true)]
    pub(crate) guest: bool,
    /// Internal: run as the shim of a login session, see `session_shim`.
    #[arg(long, hide = true, value_name = "SID")]
    pub(crate) session: Option<i32>,
    /// Internal: start a session shim in the namespaces of this keeper, see `job_shim`.
    #[arg(long, hide = true, value_name = "PID")]
    pub(crate) enter_job: Option<i32>,
    /// Internal: the session shim runs in those namespaces, and its standard output is the node's `/proc`.
    #[arg(long, hide = true, requires = "session")]
    pub(crate) in_job: bool,
    /// Internal: run as the shim for network connections, see `network_shim`.
    #[arg(long, hide = true)]
    pub(crate) network: bool,
    /// Internal: lend memory to other nodes, see `mosix_paging::lender`.
    #[arg(long, hide = true)]
    pub(crate) lender: bool,
    /// Internal: run as the pager of a user, see `mosix_paging::pager`.
    #[arg(long, hide = true, value_name = "UID")]
    pub(crate) pager: Option<u32>,
    /// Internal: hold the processes of a user and a session that execute this program, see `gate`.
    #[arg(long, hide = true, value_name = "PROGRAM", requires_all = ["uid", "session"])]
    pub(crate) gate: Option<PathBuf>,
    /// Internal: that user.
    #[arg(long, hide = true, requires = "gate")]
    pub(crate) uid: Option<u32>,
    /// Internal: run as the userfaultfd helper, see `mosix_transfer::follow`.
    #[arg(long, hide = true, value_name = "PID")]
    pub(crate) take_userfaultfd: Option<i32>,
    /// Internal: run as the keeper of a guest's userfaultfds, see `mosix_transfer::postcopy::keeper`.
    #[arg(long, hide = true, value_name = "CGROUP")]
    pub(crate) keep_userfaultfds: Option<PathBuf>,
}
