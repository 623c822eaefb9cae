//! A daemon that is a service: this test does what systemd does by the package's unit.

use std::fs;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::time::Duration;

use mosix_lab::{Child, Exec, find_beside};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

use crate::bed::{Bed, eventually};
use crate::job::{End, Job};
use crate::processes;

/// The service manager of `node1`.
struct Manager<'a> {
    bed: &'a Bed,
    news: UnixDatagram,
    /// Number of the service's main process in the node.
    main: i32,
    started: Vec<Child>,
}

impl<'a> Manager<'a> {
    /// The service takes the place of the daemon that every lab has.
    fn new(bed: &'a Bed) -> Self {
        bed.kill_daemon(0);
        let news = UnixDatagram::bind(bed.file("notify")).unwrap();
        news.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let mut manager = Self { bed, news, main: 0, started: Vec::new() };
        manager.start().unwrap();
        manager
    }

    /// `ExecStart`.
    fn start(&mut self) -> Result<(), String> {
        let log = fs::File::options().append(true).open(self.bed.log(0).unwrap()).unwrap();
        let argv = [find_beside("mosixd").unwrap().into_os_string(), "--config".into(), self.bed.config(0).unwrap().into()];
        let exec = Exec::new(argv).env("NOTIFY_SOCKET", self.bed.file("notify")).throttled(false).stderr(log);
        let mut child = self.bed.node(0).spawn(exec).unwrap();
        self.main = child.pid();
        let mut is_ready = false;
        eventually("the service is up, or has failed", || {
            // What was said before it ended counts.
            let ended = child.try_wait().unwrap();
            is_ready |= self.hear();
            if is_ready || ended.is_some() { Ok(()) } else { Err("neither yet".into()) }
        });
        self.started.push(child);
        if is_ready { Ok(()) } else { Err("it has ended".into()) }
    }

    /// Whether the service says that it is up.
    fn hear(&mut self) -> bool {
        let mut bytes = [0; 4096];
        let mut is_ready = false;
        while let Ok(length) = self.news.recv(&mut bytes) {
            let text = String::from_utf8_lossy(&bytes[..length]).into_owned();
            let main = text.lines().find_map(|line| line.strip_prefix("MAINPID=")?.parse().ok());
            self.main = main.unwrap_or(self.main);
            is_ready |= text.lines().any(|line| line == "READY=1");
        }
        is_ready
    }

    fn main_ends(&self) {
        eventually("the main process ends", || match processes::in_node(self.bed.lab_id(), "node1", self.main) {
            Some(pid) if processes::state(pid) != Some('Z') => Err(format!("{} is there", self.main)),
            _ => Ok(()),
        });
    }

    /// `ExecStop`, SIGTERM to the main process alone (`KillMode=process`), then `ExecStart`.
    fn restart(&mut self) -> Result<(), String> {
        self.stop();
        self.start()
    }

    fn stop(&self) {
        self.bed.signal(self.main, "WINCH");
        self.bed.signal(self.main, "TERM");
        self.main_ends();
    }

    /// The daemon that answers, as this test sees it.
    fn daemon(&self) -> i32 {
        let stream = UnixStream::connect(self.bed.socket(0).unwrap()).unwrap();
        getsockopt(&stream, PeerCredentials).unwrap().pid()
    }
}

#[test]
fn lab_neither_restart_nor_stop_of_the_service_ends_a_process() {
    let Some(bed) = Bed::boot("service", 2, false) else { return };
    let mut manager = Manager::new(&bed);
    let (mut daemons, shim) = (vec![manager.daemon()], bed.shim(0));
    let jobs: Vec<Job> = (0..3).map(|number| Job::start(&bed, &format!("job{number}"))).collect();
    for job in &jobs {
        bed.must_move(job.pid(), "node2");
        manager.restart().unwrap();
        daemons.push(manager.daemon());
    }
    daemons.dedup();
    assert_eq!(daemons.len(), 4, "each restart brings a new daemon");
    for job in &jobs {
        assert_eq!(job.settled(&bed).as_deref(), Some("node2"));
        bed.must_move(job.pid(), "home");
    }
    manager.stop();
    assert!(jobs.iter().all(|job| job.settled(&bed).as_deref() == Some("node1")));
    manager.start().unwrap();
    assert_eq!(bed.shim(0), shim);
    // Ctrl-C ends all that the shims carry. The other jobs are ordinary processes again.
    bed.must_move(jobs[0].pid(), "node2");
    bed.signal(manager.main, "INT");
    manager.main_ends();
    assert!(bed.shims(0).is_empty());
    jobs.into_iter().zip([End::Killed, End::Asked, End::Asked]).for_each(|(job, end)| job.finish(&bed, end));
}

#[test]
fn lab_a_restart_that_fails_costs_no_process() {
    let Some(bed) = Bed::boot("service-bad", 2, false) else { return };
    let mut manager = Manager::new(&bed);
    let job = Job::start(&bed, "job");
    bed.must_move(job.pid(), "node2");
    let config = bed.config(0).unwrap();
    let good = fs::read_to_string(config).unwrap();
    fs::write(config, format!("{good}\nnonsense = 1\n")).unwrap();
    manager.restart().unwrap_err();
    assert_eq!(job.settled(&bed).as_deref(), Some("node2"));
    fs::write(config, good).unwrap();
    manager.start().unwrap();
    bed.must_move(job.pid(), "home");
    assert_eq!(job.settled(&bed).as_deref(), Some("node1"));
    job.finish(&bed, End::Asked);
}
