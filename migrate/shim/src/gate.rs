//! `mosix-gate`: [holds](Hold::at_exec) the new jobs of one burst before their first instruction. `mosixd` starts one for each burst that it places.
//!
//! While the gate runs, each execve(2) of the burst's program on this node waits for its answer to a fanotify event. So the gate must never hang:
//! it answers within [`ANSWER_LIMIT`], and the kernel kills it if it has not read a byte from `mosixd` for [`WATCHDOG`]. Its exit allows all calls.
//! It writes the PID of each held process to its standard output, as four bytes.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use antidote::Mutex;
use anyhow::{Context, Result};
use mosix_sys::hold::Hold;
use mosix_sys::procfs::{self, Stat};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::fanotify::{EventFFlags, Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags, Response};
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;

/// Maximum wait for a tracer. It cannot attach while the kernel opens the program as the interpreter of a script.
const ANSWER_LIMIT: Duration = Duration::from_millis(20);
const WATCHDOG: Duration = Duration::from_secs(1);
/// Maximum number of unanswered events. Each takes a descriptor, and the kernel denies the call if none is free.
const MAX_PENDING: usize = 64;

/// An execve(2) that waits. Dropping this allows it.
struct Call {
    group: Arc<Fanotify>,
    event: FanotifyEvent,
}

impl Drop for Call {
    fn drop(&mut self) {
        // This fails only if the caller has been killed.
        let _ = self.event.fd().map(|fd| self.group.write_response(FanotifyResponse::new(fd, Response::FAN_ALLOW)));
    }
}

/// A call that either its tracer or the time limit allows.
#[derive(Clone)]
struct Pending(Arc<Mutex<Option<Call>>>);

impl Pending {
    /// Returns false if it was allowed before.
    fn allow(&self) -> bool {
        self.0.lock().take().is_some()
    }
}

/// Holds the processes of this user and session that execute `program`, until standard input ends.
pub(crate) fn run(program: &Path, uid: u32, session: i32) -> Result<()> {
    nix::sys::prctl::set_name(c"mosix-gate")?;
    let death = SigEvent::new(SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 });
    let mut watchdog = Timer::new(ClockId::CLOCK_MONOTONIC, death)?;
    let mut rearm = || watchdog.set(Expiration::OneShot(WATCHDOG.into()), TimerSetTimeFlags::empty());
    rearm()?;
    let Some(group) = mark(program).with_context(|| format!("cannot watch {}", program.display()))?.map(Arc::new) else { return Ok(()) };
    let (mut daemon, mut pending) = (File::from(std::io::stdin().as_fd().try_clone_to_owned()?), VecDeque::<(Instant, Pending)>::new());
    std::thread::scope(|scope| {
        let mut serve = || loop {
            let wait = pending.front().map(|(due, _)| due.saturating_duration_since(Instant::now()) + Duration::from_millis(1));
            let mut fds = [daemon.as_fd(), group.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            match poll(&mut fds, wait.map_or(Ok(PollTimeout::NONE), PollTimeout::try_from)?) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
            let [has_heard, has_events] = fds.map(|fd| fd.any().unwrap_or(false));
            if has_heard && (daemon.read(&mut [0; 64])? == 0 || rearm().is_err()) {
                return Ok(());
            }
            // The kernel takes the event of a killed process back.
            for event in if has_events { group.read_events().unwrap_or_default() } else { Vec::new() } {
                let (pid, call) = (event.pid(), Call { group: group.clone(), event });
                if pending.len() < MAX_PENDING && is_job(pid, uid, session) && mosix_transfer::exec::is_fresh(pid) {
                    let call = Pending(Arc::new(Mutex::new(Some(call))));
                    pending.push_back((Instant::now() + ANSWER_LIMIT, call.clone()));
                    // Without a thread, the time limit allows the call.
                    let _ = std::thread::Builder::new().spawn_scoped(scope, move || hold(pid, &call));
                }
            }
            while let Some((_, call)) = pending.pop_front_if(|(due, _)| *due <= Instant::now()) {
                call.allow();
            }
        };
        let result = serve();
        // The scope waits for the tracers, which must not be killed halfway.
        let _ = group.mark(MarkFlags::FAN_MARK_FLUSH, MaskFlags::empty(), &daemon, None::<&Path>);
        for event in group.read_events().unwrap_or_default() {
            drop(Call { group: group.clone(), event });
        }
        for (_, call) in &pending {
            call.allow();
        }
        result
    })
}

/// `None` on a file server: the kernel opens the file again for each event, and denies the call if the server refuses that.
fn mark(program: &Path) -> Result<Option<Fanotify>> {
    // The path may lead to a FIFO by now.
    let file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK | nix::libc::O_NOCTTY).open(program)?;
    if !mosix_files::is_local(&file) || !file.metadata()?.is_file() {
        return Ok(None);
    }
    let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK | InitFlags::FAN_REPORT_TID;
    let group = Fanotify::init(flags, EventFFlags::O_RDONLY | EventFFlags::O_LARGEFILE | EventFFlags::O_CLOEXEC)?;
    group.mark(MarkFlags::FAN_MARK_ADD, MaskFlags::FAN_OPEN_EXEC_PERM, &file, None::<&Path>)?;
    Ok(Some(group))
}

/// A process of another PID namespace has the PID 0.
fn is_job(tid: i32, uid: u32, session: i32) -> bool {
    let is_plain = |status: String| {
        [("Uid", uid), ("Threads", 1), ("Seccomp", 0)].into_iter().all(|(name, wanted)| procfs::number(&status, name) == Some(wanted))
    };
    tid > 0 && Stat::read(tid).is_ok_and(|stat| stat.session() == Some(session)) && procfs::text(tid, "status").is_ok_and(is_plain)
}

fn hold(pid: i32, call: &Pending) {
    let held = Hold::at_exec(pid, || call.allow());
    call.allow();
    if let Ok(Some(_)) = held {
        let mut daemon = std::io::stdout().lock();
        // If `mosixd` has gone, the hold expires.
        let _ = daemon.write_all(&pid.to_ne_bytes()).and_then(|()| daemon.flush());
    }
}
