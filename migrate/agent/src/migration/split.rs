//! A part of a guest goes on to another node by itself: this agent joins the namespaces in which it lives, only to run CRIU for it.
//!
//! Its output to files that are served from home is complete there before it goes.
//!
//! The guest's own agent goes on with the rest, and knows nothing of it but that a process is in another freezer for a while. If this one ends, nothing else does.

use std::os::unix::net::UnixStream;

use anyhow::{Context, Result, anyhow, bail, ensure};
use mosix_attributes::stat_times;
use mosix_criu::freezer::{Freezer, Moment};
use mosix_eligibility::facts::descriptor_key;
use mosix_protocol::agent::{Carried, DumpStep, FromAgent, PartSpec, Placed, ProtocolError, ServedSpec, Setup, SkeletonSpec, ToAgent};
use mosix_sys::procfs::{self, highest_thread, numbers};
use mosix_transfer::failure::classify;
use nix::sched::setns;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::sys::wait::waitpid;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::criu_dump;
use crate::control::Control;
use crate::files::node_files::{relocate_setup, relocated, relocated_skeleton};
use crate::recall::training;
use crate::sys::{self, Fork};

/// Joins the namespaces and waits for the child that works there.
pub(crate) fn start(control: UnixStream, setup: &Setup, spec: &PartSpec) -> Result<()> {
    let init = mosix_sys::sys::pidfd_open(spec.init).context("the guest has just ended")?;
    setns(init, sys::guest_namespaces()).context("cannot enter the guest's namespaces")?;
    let mut setup = setup.clone();
    relocate_setup(&mut setup);
    match sys::fork().context("cannot start a helper process in the guest's namespaces")? {
        Fork::Child => {
            let code = match work(control, &setup, spec) {
                Ok(()) => 0,
                Err(error) => {
                    eprintln!("mosix-agent: {error:#}");
                    1
                }
            };
            std::process::exit(code)
        }
        Fork::Parent(pid) => {
            drop(control);
            waitpid(pid, None).context("waiting for the helper process in the guest's namespaces")?;
            Ok(())
        }
    }
}

/// Until mosix-shim has no more use for it.
fn work(control: UnixStream, setup: &Setup, spec: &PartSpec) -> Result<()> {
    set_pdeathsig(Signal::SIGKILL)?;
    let mut control = Control::new(control);
    let freezer = Freezer::known(&setup.freezer);
    loop {
        match control.hear() {
            Ok(ToAgent::Dump { images_dir, skeleton }) => {
                let result = dump(&mut control, setup, spec, &freezer, &relocated(&images_dir), skeleton.map(relocated_skeleton).as_ref());
                control.tell(&result.map_or_else(|error| FromAgent::DumpFailed { error: classify(&error) }, |()| FromAgent::Dumped))?;
            }
            Ok(ToAgent::Kill) => return Ok(()),
            // What is for the process goes to the guest's own agent.
            Ok(_) => {}
            Err(ProtocolError::Io(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) => return Err(error).context("mosix-shim has disconnected"),
        }
    }
}

fn dump(
    control: &mut Control,
    setup: &Setup,
    spec: &PartSpec,
    freezer: &Freezer,
    images_dir: &str,
    skeleton: Option<&SkeletonSpec>,
) -> Result<()> {
    ensure!(training::may_split(), "the process shares memory with the other processes of its training, and can move only with them");
    let mut beside = |moment: Moment| {
        let step = match moment {
            Moment::Before => DumpStep::Before,
            Moment::Stopped => {
                stat_times::store(&freezer.members(), &Default::default(), images_dir.as_ref()).context("cannot store its start times")?;
                DumpStep::Stopped { waits: false }
            }
            Moment::Held { since } => {
                criu_dump::all_are_dumped(freezer, images_dir)?;
                criu_dump::has_no_locks(freezer)?;
                let pids = freezer.members();
                check_writes(&pids)?;
                let served = served(&pids, &setup.served).context("cannot list the open files of the process")?;
                let carried = Carried { max_tid: highest_thread(&pids), served, sockets: spec.sockets.clone(), ..Carried::default() };
                DumpStep::Held { carried, frozen_us: u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX) }
            }
        };
        let goes_on = matches!(step, DumpStep::Stopped { .. });
        control.tell(&FromAgent::Step(step))?;
        if goes_on { Ok(()) } else { wait_for_word(control, moment) }
    };
    criu_dump::dump(setup, freezer, &spec.external, images_dir, skeleton, None, &mut beside).map(drop)
}

/// Fails if a write has failed after it was acknowledged: only close(2) on this node can still report that.
fn check_writes(pids: &[i32]) -> Result<()> {
    for (pid, fd) in pids.iter().flat_map(|pid| procfs::fds(pid).unwrap_or_default().into_iter().map(|fd| (*pid, fd))) {
        let path = std::fs::read_link(format!("/proc/{pid}/fd/{fd}"))?;
        let writes = procfs::open_flags(&procfs::fdinfo(pid, fd)?).is_some_and(|flags| flags & libc::O_ACCMODE != libc::O_RDONLY);
        if writes && path.is_absolute() && !mosix_files::is_served_file(&path) {
            let closed = nix::unistd::close(mosix_sys::sys::fd_of(pid, fd)?);
            closed.with_context(|| format!("the process can move when it has closed {}, to which a write has failed", path.display()))?;
        }
    }
    Ok(())
}

/// Which of the descriptors of the stopped processes are which of home's files. Home has all that was written there when this returns.
fn served(pids: &[i32], files: &[ServedSpec]) -> Result<Vec<Placed>> {
    let mut placed = Vec::new();
    for pid in pids.iter().copied().filter(|_| !files.is_empty()) {
        for fd in numbers(&format!("/proc/{pid}/fdinfo"))? {
            let (key, flags) = (descriptor_key(pid, fd), procfs::open_flags(&procfs::fdinfo(pid, fd)?));
            // The two ends of a pipe have one key.
            let is_it = |file: &&ServedSpec| {
                Some(&file.key) == key.as_ref() && (!file.stream || flags.is_some_and(|flags| flags & libc::O_ACCMODE == file.access))
            };
            let Some(file) = files.iter().find(is_it) else { continue };
            let process = pidfd_open(Pid::from_raw(pid).context("the process has just ended")?, PidfdFlags::empty())?;
            // What serves it settles everything with home when a descriptor is closed.
            drop(pidfd_getfd(process, fd, PidfdGetfdFlags::empty())?);
            placed.push(Placed { file: file.id, pid, fd, anew: false, locks: false });
        }
    }
    Ok(placed)
}

fn wait_for_word(control: &mut Control, moment: Moment) -> Result<()> {
    loop {
        let order = control.hear().context("mosix-shim has disconnected");
        if order.is_err() && matches!(moment, Moment::Held { .. }) {
            criu_dump::end_held();
        }
        match order? {
            ToAgent::GoOn { veto } => return veto.map_or(Ok(()), |why| Err(anyhow!(why))),
            ToAgent::Kill | ToAgent::Abort => bail!("the process is being terminated"),
            _ => {}
        }
    }
}
