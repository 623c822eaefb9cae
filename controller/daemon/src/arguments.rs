//! The daemon's command line. Its manual page is made from this file alone: `controller/cli/examples/manual.rs`.

use std::path::PathBuf;

use clap::Parser;

/// The MOSIX node daemon.
#[derive(Parser)]
#[command(name = "mosixd", version = mosix_api::release!(), after_help = "Exit codes: 0 stopped on request, 1 failed (standard error says why), 2 wrong usage.")]
pub(crate) struct Arguments {
    /// Configuration file.
    #[arg(short, long, default_value = "/etc/mosix/mosixd.toml")]
    pub(crate) config: PathBuf,
    /// Check the configuration, the cluster directory and the helper programs, then exit.
    #[arg(long)]
    pub(crate) check_config: bool,
    /// Print the protocol number, then exit. Nodes exchange processes only if they have the same.
    #[arg(long)]
    pub(crate) protocol: bool,
    /// What the daemon starts itself with, see `renewal`.
    #[arg(long, hide = true, value_name = "DESCRIPTOR")]
    pub(crate) client: Option<i32>,
}
