//! Who talks is brought together: a process that talks to its home over a pipe goes back there by itself, a silent one stays where it is.

use std::path::Path;

use mosix_api::control::{Health, Reply, Request};
use pvm_bench::cluster::ask;

use crate::bed::{Bed, eventually};

/// Counts for ever, and writes each number to its pipe.
const TALKS: &str = "BEGIN { while (1) { for (j = 0; j < 1000; j++) s += j; print k++; fflush() } }";
/// Counts for ever.
const IS_SILENT: &str = "BEGIN { while (1) s++ }";

fn hook_works(socket: &Path) -> Result<(), String> {
    let Ok(Reply::Diagnosis { checks }) = ask(socket, &Request::Doctor) else { return Err("no diagnosis".into()) };
    let check = checks.into_iter().find(|check| check.what == "hook sys_exit").ok_or("the doctor does not know the hook")?;
    if check.state == Health::Good { Ok(()) } else { Err(check.detail) }
}

#[test]
fn lab_two_that_talk_over_a_pipe_are_brought_together() {
    let settings = ["measuring.window_ms=100", "measuring.every_ms=500"];
    let Some(bed) = Bed::boot_with("ties", 3, false, &settings) else { return };
    bed.throttle();
    if let Err(why) = hook_works(bed.socket(0).unwrap()) {
        return println!("skipped: {why}");
    }
    let (reader, writer) = std::io::pipe().unwrap();
    let program = |mark, argv: &[&str]| bed.program(mark, argv.iter().map(Into::into).collect());
    let _listener = bed.start(program("listener", &["sh", "-c", "exec cat >/dev/null"]).stdin(reader));
    let talker = bed.start(program("talker", &["awk", TALKS]).stdout(writer));
    let silent = bed.start(program("silent", &["awk", IS_SILENT]));
    bed.must_move(talker.pid(), "node2");
    bed.must_move(silent.pid(), "node3");
    bed.set_balance(true).unwrap();
    eventually("the talker is where its listener is", || {
        let (talker, listener) = (bed.places("talker"), bed.places("listener"));
        if talker == listener { Ok(()) } else { Err(format!("talker at {talker:?}, listener at {listener:?}")) }
    });
    assert_eq!(bed.places("silent"), ["node3"]);
}
