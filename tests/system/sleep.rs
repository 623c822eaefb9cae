//! A holder that has slept runs no guest until its home has been heard.

use std::time::Duration;

use mosix_api::control::Stance;
use mosix_api::procedure::{FreezeGuests, Invocation};
use mosix_lab::Exec;

use crate::bed::{self, Bed, eventually};
use crate::members::ctl;

const SEND: &str = "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect('/run/mosix/control.sock'); \
    s.sendall(sys.argv[1].encode() + b'\\n'); print(s.makefile().readline())";

#[test]
fn lab_a_guest_that_could_not_leave_stays_frozen_until_its_home_is_heard() {
    let Some(bed) = Bed::boot_with("asleep", 2, false, &["timing.lease_ms=30000"]) else { return };
    let end = bed.file("end");
    let mut job = bed.start(bed.script("job", r#"cd /; exec perl -e 'sleep 1 until -e $ARGV[0]' "$1""#, &[&end]));
    eventually("it has moved", || ctl(&bed, 0, &["migrate", &job.pid().to_string(), "node2"]));
    let guests = mosix_sys::cgroup::Cgroup::new(mosix_config::Config::load(bed.config(1).unwrap()).unwrap().freezer_root().unwrap());

    // The last step of `node suspend`.
    let call = serde_json::to_string(&Invocation::new(None, &FreezeGuests).unwrap()).unwrap();
    let (_, said) = bed.node(1).output(Exec::new(["python3", "-c", SEND, &call])).unwrap();
    assert!(guests.is_freezing().unwrap(), "{said}");
    bed.set_link(1, false);
    bed.order(1, Stance::Open);
    std::thread::sleep(Duration::from_secs(4));
    assert!(guests.is_freezing().unwrap());

    bed.set_link(1, true);
    std::fs::write(end, "").unwrap();
    assert!(bed::status(&mut job).success());
}
