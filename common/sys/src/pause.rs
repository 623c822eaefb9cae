//! Stops a process for a while. Unlike with SIGSTOP, neither the process nor its parent notices.

use std::sync::mpsc::{Sender, channel};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use crate::visit;

/// Time limit for its threads to stop.
const STOP_LIMIT: Duration = Duration::from_secs(1);

/// The process runs again when this is dropped. Until then it has a tracer, and cannot be dumped.
#[derive(Debug)]
pub struct Pause {
    release: Option<Sender<()>>,
    tracer: Option<JoinHandle<()>>,
}

impl Pause {
    /// Begins to stop a process, and returns at once. One that has ended, has a tracer or does not stop in time runs on.
    #[must_use]
    pub fn begin(pid: i32) -> Self {
        let (release, released) = channel();
        let hold = move || drop(visit::pause(pid, STOP_LIMIT, move || _ = released.recv()));
        Self { release: Some(release), tracer: Builder::new().name("pause".into()).spawn(hold).ok() }
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.release = None;
        if let Some(tracer) = self.tracer.take() {
            let _ = tracer.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use super::*;
    use crate::procfs;

    #[test]
    fn a_paused_process_keeps_its_signal_mask_and_continues_its_call() {
        let mut cat = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (pid, mut input, mut output) = (cat.id().cast_signed(), cat.stdin.take().unwrap(), cat.stdout.take().unwrap());
        let mut echo = || input.write_all(b"x").and_then(|()| output.read_exact(&mut [0])).unwrap();
        let mask = || procfs::text(pid, "status").unwrap().lines().find(|line| line.starts_with("SigBlk")).unwrap().to_owned();
        echo();
        let (before, pause) = (mask(), Pause::begin(pid));
        while procfs::status(pid).unwrap().state != 't' || mask() != before {
            assert!(!pause.tracer.as_ref().unwrap().is_finished());
            std::thread::yield_now();
        }
        drop(pause);
        assert_eq!(procfs::status(pid).unwrap().tracer, 0);
        echo();
        cat.kill().and_then(|()| cat.wait()).unwrap();
    }
}
