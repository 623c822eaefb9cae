//! Composes the seccomp filter of one guest, and gives it to the guest's processes.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use mosix_criu::images::supervised;
use mosix_eligibility::calls::filter;
use mosix_protocol::agent::{Placed, Setup};
use mosix_protocol::shared_memory::Kind;
use mosix_transfer::exec::Exec;

use super::FileLayout;
use crate::home_memory::HomeMemory;

/// In the image directory: the program. CRIU restores a polled io_uring only if this exists (patch 0051).
const FILE: &str = "guest-filter";
/// In the image directory, empty: that program stops [breakpoints](super::cpuid).
const BREAKPOINTS: &str = "guest-breakpoints";
/// `BPF_MAXINSNS` instructions.
const MAX_BYTES: usize = 4096 * 8;

/// What the filter depends on, besides the set-up.
pub(super) struct Needs<'a> {
    pub(super) is_home: bool,
    pub(super) files: &'a FileLayout,
    /// The guest's processes.
    pub(super) pids: &'a [i32],
    /// Their served files.
    pub(super) placed: &'a [Placed],
    pub(super) memory: &'a HomeMemory,
    /// The guest must not load code beyond its baseline.
    pub(super) checks_code: bool,
    /// See [`super::cpuid`].
    pub(super) has_breakpoints: bool,
}

fn compose(setup: &Setup, Needs { is_home, files, pids, placed, memory, checks_code, has_breakpoints }: Needs<'_>) -> Vec<u8> {
    let has_network = setup.network.is_some();
    let program = filter::with_deadlines(&match (is_home, has_network) {
        (false, _) if has_breakpoints => filter::away_with_breakpoints(),
        (false, _) => filter::away(),
        (true, true) => filter::at_home(),
        (true, false) => filter::only_signals(),
    });
    let program = filter::with_exemptions(&filter::with_family_calls(&program), pids, has_network);
    let has_other_devices = files.checks_paths || !placed.is_empty();
    let program = filter::with_preparations(&program, has_other_devices, files.shares_positions);
    let program =
        if has_other_devices { filter::with_calls(&program, &[&filter::STAT_CALLS[..], &filter::STATFS_CALLS].concat()) } else { program };
    let program = if files.checks_paths { filter::with_calls(&program, &filter::LOOKUP_CALLS) } else { program };
    let program = if files.has_pipes { filter::with_served_pipes(&program) } else { program };
    let program = filter::with_home_memory(&program, &memory.addresses(Kind::Semaphore), &memory.data_addresses());
    let program = if checks_code { filter::with_code_mappings(&program) } else { program };
    if is_home { program } else { filter::with_lists(&program) }
}

/// Adds the filter to the complete images.
pub(super) fn add_to_images(setup: &Setup, needs: Needs<'_>) -> Result<()> {
    let (has_breakpoints, dir) = (needs.has_breakpoints, Path::new(&setup.images_dir));
    let program = compose(setup, needs);
    ensure!(program.len() <= MAX_BYTES, "the process has too many semaphores for a seccomp filter");
    let mark = || if has_breakpoints { std::fs::write(dir.join(BREAKPOINTS), []) } else { Ok(()) };
    std::fs::write(dir.join(FILE), &program).and_then(|()| mark()).context("cannot write to the image directory")?;
    ensure!(
        Exec::is_in(dir) || supervised::add_filter(dir, &program)?,
        "the seccomp filter of the process forbids pause(2), in which a guest waits for its next move"
    );
    Ok(())
}

/// For a placed job that is about to execute its program: installs the filter as CRIU would.
pub(crate) fn install(images_dir: &Path) -> Result<()> {
    let program = std::fs::read(images_dir.join(FILE)).context("the guest has no supervisor of system calls")?;
    mosix_sys::sys::install_seccomp_filter(&program).context("cannot install the guest's seccomp filter")
}

/// For the tracer of that job, when it has executed the program.
pub(crate) fn set_breakpoints(pid: i32, images_dir: &Path) -> Result<()> {
    if images_dir.join(BREAKPOINTS).exists() { Ok(mosix_attributes::cpu::breakpoints::set_in_program(pid)?) } else { Ok(()) }
}
