//! Processes with files that other nodes do not have.

use mosix_api::control::{Reply, Request};
use mosix_lab::{Child, Exec};

use crate::bed::{Bed, eventually};

/// By default home would serve `/run`, too.
const LISTED: &str = r#"files.home_trees=["/home","/tmp","/var/tmp","/srv"]"#;

/// Keeps a file open and wants a CPU. `/run` is each node's own.
const WRITER: &str = "open(my $file, '>', shift) or die; 1 while 1";

fn start_writer(bed: &Bed, name: &str) -> Child {
    let path = format!("/run/jobs/{name}");
    let (status, said) = bed.node(0).output(Exec::new(["mkdir", "-p", "/run/jobs"])).unwrap();
    assert!(status.success(), "{said}");
    let child = bed.start(bed.program("writer", ["perl", "-e", WRITER, &path].map(Into::into).into()));
    eventually("it has its file", || {
        bed.node(0).output(Exec::new(["test", "-e", &path])).unwrap().0.success().then_some(()).ok_or("no".into())
    });
    child
}

#[test]
fn lab_a_process_stays_where_its_files_are_and_is_told_which() {
    let Some(bed) = Bed::boot_with("missing", 3, false, &[LISTED]) else { return };
    bed.throttle();
    let writer = start_writer(&bed, "one");
    bed.must_stay(writer.pid(), "node2", "node2 does not have the same files: /run/jobs/one: No such file");
    let (status, said) = bed.node(1).output(Exec::new(["mkdir", "/run/jobs"])).unwrap();
    assert!(status.success(), "{said}");
    let (status, said) = bed.node(1).output(Exec::new(["touch", "/run/jobs/one"])).unwrap();
    assert!(status.success(), "{said}");
    bed.must_move(writer.pid(), "node2");
    // From there it is node2 that asks.
    bed.must_stay(writer.pid(), "node3", "node3 does not have the same files: /run/jobs/one");
    assert_eq!(bed.places("writer"), ["node2"]);
}

#[test]
fn lab_one_missing_file_tells_of_all_in_its_folder_and_of_nobody_else() {
    let Some(bed) = Bed::boot_with("folder", 3, true, &[LISTED]) else { return };
    let writers = ["one", "two", "three"].map(|name| start_writer(&bed, name));
    let refusals = || {
        let of = |writer: &Child| match bed.ask(0, &Request::Explain { pid: writer.pid(), cases: false }) {
            Ok(Reply::Explained(explained)) => explained.decisions.iter().filter(|decision| decision.rule == "unfit").count(),
            other => panic!("{other:?}"),
        };
        writers.iter().map(of).sum::<usize>()
    };
    eventually("both other nodes have been asked", || if refusals() >= 2 { Ok(()) } else { Err(format!("{}", refusals())) });
    let _busy = bed.start(bed.program("busy", ["awk", "BEGIN { while (1) s++ }"].map(Into::into).into()));
    eventually("who has no such file leaves", || {
        let places = bed.places("busy");
        if places == ["node1"] || places.is_empty() { Err(format!("{places:?}")) } else { Ok(()) }
    });
    assert_eq!(bed.places("writer"), ["node1"; 3]);
    assert_eq!(refusals(), 2, "each node is asked once for all of them");
}
