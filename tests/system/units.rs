//! A process alone in its control group, as systemd has them for services, scopes and sessions: the group must never run empty, or systemd would end it.

use std::fs::{self, File};
use std::io::{Read, Seek};
use std::os::fd::AsFd;
use std::path::PathBuf;

use mosix_lab::Child;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::bed::{self, Bed, eventually};

/// A group of its own, watched.
struct Unit {
    dir: PathBuf,
    events: File,
}

impl Unit {
    /// Puts the process into a new group on `node1`.
    fn of(bed: &Bed, child: &Child) -> Self {
        let dir = bed.node(0).cgroup_v2_path.as_ref().expect("cgroup v2 was found").join("unit");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("cgroup.procs"), child.pid_outside().unwrap().to_string()).unwrap();
        let mut unit = Self { events: File::open(dir.join("cgroup.events")).unwrap(), dir };
        // The kernel may still have to tell that it is populated.
        eventually("nothing happens there", || {
            unit.look();
            std::thread::sleep(std::time::Duration::from_millis(50));
            if unit.has_changed() { Err("something does".into()) } else { Ok(()) }
        });
        unit
    }

    fn look(&mut self) -> String {
        let mut text = String::new();
        self.events.rewind().unwrap();
        self.events.read_to_string(&mut text).unwrap();
        text
    }

    /// It ran empty, or was frozen, since somebody looked; if only for a moment.
    fn has_changed(&self) -> bool {
        let mut fds = [PollFd::new(self.events.as_fd(), PollFlags::POLLPRI)];
        poll(&mut fds, PollTimeout::ZERO).unwrap() > 0
    }

    fn processes(&self) -> Vec<i32> {
        let text = fs::read_to_string(self.dir.join("cgroup.procs")).unwrap();
        text.lines().map(|line| line.parse().unwrap()).collect()
    }
}

#[test]
fn lab_a_control_group_is_not_empty_while_its_only_process_moves() {
    let Some(bed) = Bed::boot("unit", 3, false) else { return };
    bed.throttle();
    let mut child = bed.start(bed.program("alone", ["awk", "BEGIN { while (1) s++ }"].map(Into::into).into()));
    let mut unit = Unit::of(&bed, &child);
    let body = child.pid_outside().unwrap();
    // One that comes to nothing.
    bed.migrate(child.pid(), "node9").unwrap_err();
    for target in ["node2", "node3", "home", "node2"] {
        bed.must_move(child.pid(), target);
        eventually("what stands for it is in its group, alone", || match unit.processes() {
            found if found == [body] => Ok(()),
            found => Err(format!("{found:?}")),
        });
    }
    assert!(!unit.has_changed(), "it ran empty for a moment");
    bed.signal(child.pid(), "KILL");
    bed::status(&mut child);
    eventually("it is empty in the end", || if unit.look().contains("populated 0") { Ok(()) } else { Err("not yet".into()) });
    fs::remove_dir(&unit.dir).unwrap();
    bed.assert_nothing_left();
}
