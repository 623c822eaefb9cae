//! What cannot move stays, and the reason is told in words.

use std::path::Path;

use mosix_api::control::{Reply, Request};
use mosix_lab::Exec;

use crate::bed::{self, Bed, eventually};

/// It is refused by `migrate` and by `explain` with a reason that has these words, and it runs on.
fn assert_stays(bed: &Bed, mark: &str, pid: i32, words: &str) {
    let why = eventually("the process is what it is to be", || match bed.migrate_unless(pid, "node2", |why| why.contains(words)) {
        Err(why) if why.contains(words) => Ok(why),
        other => Err(format!("{other:?} does not say {words:?}")),
    });
    assert!(why.contains("stays here"), "{why}");
    let Ok(Reply::Explained(explained)) = bed.ask(0, &Request::Explain { pid, cases: false }) else { panic!("no explanation") };
    assert!(!explained.movable);
    assert!(explained.refusals.iter().any(|refusal| refusal.contains(words)), "{:?}", explained.refusals);
    assert!(bed.places(mark).iter().all(|place| place == "node1"));
    println!("{why}");
}

#[test]
fn lab_a_process_that_cannot_move_stays_with_a_reason() {
    let Some(bed) = Bed::boot("refuse", 2, false) else { return };
    bed.throttle();
    if Path::new("/bin/bash").exists() {
        // The peer is the other daemon, which waits in vain for a greeting and hangs up; the socket stays open here, at two processes.
        let script = "exec 3<>/dev/tcp/node2/7660; (while :; do :; done) & echo $! >\"$1\"; wait";
        let file = bed.file("socket");
        let argv = ["bash".into(), "-c".into(), script.into(), "bash".into(), file.clone().into_os_string()];
        let _parent = bed.start(bed.program("socket", argv.into()));
        let pid = eventually("the child has been started", || {
            let text = std::fs::read_to_string(&file).unwrap_or_default();
            text.trim().parse().map_err(|_| text)
        });
        assert_stays(&bed, "socket", pid, "a network socket that process");
    } else {
        println!("skipped: no bash, which can open a TCP socket");
    }
    let watched = bed.file("watched");
    std::fs::write(&watched, "").unwrap();
    let parent = bed.start(bed.script("parent", "tail -f \"$1\" & while :; do :; done", &[&watched]));
    assert_stays(&bed, "parent", parent.pid(), "a file watch");
    assert!(bed.migrate(1, "node2").is_err(), "the node's first process");
    bed.must_stay(999_999, "node2", "no process");
    bed.must_stay(parent.pid(), "node9", "no node");
    bed.assert_nothing_left();
}

/// Calls prctl, landlock_create_ruleset and landlock_restrict_self.
const SANDBOXED: &str =
    "my $rights = pack('Q', 1); my $rules = syscall(444, $rights, 8, 0); syscall(157, 38, 1, 0, 0, 0); syscall(446, $rules, 0); 1 while 1";
/// Root needs no `no_new_privs` for Landlock, so `/proc` shows no sign of the rules.
const LAUNCHED: &str = "
my $rights = pack('Q', 1); my $rules = syscall(444, $rights, 8, 0);
syscall(446, $rules, 0) == 0 or die; syscall(3, $rules); mkdir($ARGV[0]);
sleep 1 while 1;
";
/// The rules apply only to the thread that sets them.
const IN_A_THREAD: &str = "
use threads;
threads->create(sub { my $rights = pack('Q', 1); my $rules = syscall(444, $rights, 8, 0);
    syscall(446, $rules, 0) == 0 or die; syscall(3, $rules); mkdir($ARGV[0]); sleep 1 while 1 })->join;
";
/// Sets `no_new_privs` and `PR_SET_MDWE`, says so, and ends with what it has.
const GUARDED: &str = r#"
syscall(157, 38, 1, 0, 0, 0); syscall(157, 65, 1, 0, 0, 0); mkdir($ARGV[0]);
$SIG{USR1} = sub { exit(40 + syscall(157, 66, 0, 0, 0, 0)) };
select(undef, undef, undef, 0.1) while 1;
"#;

#[test]
fn lab_who_has_restricted_itself_is_never_less_so() {
    let Some(bed) = Bed::boot("restrict", 3, false) else { return };
    bed.throttle();
    let done = bed.file("done");
    let start =
        |mark, script| bed.start(bed.program(mark, ["perl".as_ref(), "-e".as_ref(), script, done.as_os_str()].map(Into::into).into()));
    let sandboxed = start("sandboxed", SANDBOXED.as_ref());
    assert_stays(&bed, "sandboxed", sandboxed.pid(), "Landlock");
    let _launched = [("launched", LAUNCHED), ("in-a-thread", IN_A_THREAD)].map(|(mark, script)| {
        let launched = start(mark, script.as_ref());
        eventually("it has restricted itself", || std::fs::remove_dir(&done).map_err(|error| error.to_string()));
        bed.must_stay(launched.pid(), "node2", "Landlock");
        launched
    });
    let mut guarded = start("guarded", GUARDED.as_ref());
    eventually("it has restricted itself", || if done.exists() { Ok(()) } else { Err("it has not".into()) });
    for target in ["node2", "node3", "node1"] {
        bed.must_move(guarded.pid(), target);
    }
    bed.signal(guarded.pid(), "USR1");
    assert_eq!(bed::status(&mut guarded).code(), Some(41));
    drop(sandboxed);
    bed.assert_nothing_left();
}

#[test]
fn lab_a_restore_that_fails_is_explained_at_home() {
    // The destination must open the file itself: by default home would serve a mount that differs.
    let Some(bed) = Bed::boot_shared_with("lacks", 2, &["files.home_trees=[]"]) else { return };
    bed.throttle();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("written-here");
    std::fs::write(&file, "").unwrap();
    // The file is there, too, but cannot be opened in the same way.
    let protect = "mount --bind \"$1\" \"$1\" && mount -o remount,bind,ro \"$1\"";
    let protect = ["sh", "-c", protect, "sh", dir.path().to_str().unwrap()];
    assert!(bed.node(1).output(Exec::new(protect).throttled(false)).unwrap().0.success());
    let reader = bed.start(bed.script("reader", "exec 5<>\"$1\"; while :; do :; done", &[&file]));
    let why = eventually("the restore fails", || match bed.migrate(reader.pid(), "node2") {
        Err(why) if why.contains("written-here") => Ok(why),
        other => Err(format!("{other:?}")),
    });
    assert!(why.contains("Read-only file system") && why.contains("log there: /run/mosix/images/last-failed-restore.log"), "{why}");
    assert!(bed.state_dir(1).join("images/last-failed-restore.log").exists());
    assert_eq!(bed.places("reader"), ["node1"]);

    drop(reader);
    let busy = [(); 3].map(|()| bed.start(bed.script("busy", "exec perl -e '1 while 1' 5<>\"$1\"", &[&file])));
    bed.set_balance(true).unwrap();
    eventually("status and explain name the avoided node", || {
        let texts = [bed.status(0).unwrap().health, format!("{:?}", bed.ask(0, &Request::Explain { pid: busy[0].pid(), cases: false }))];
        if texts.iter().all(|text| text.contains("balancing avoids node2")) { Ok(()) } else { Err(texts.join("\n")) }
    });
}

#[test]
fn lab_a_program_that_ends_before_it_can_move_is_no_failure() {
    let Some(bed) = Bed::boot("short", 2, false) else { return };
    let program = mosix_lab::find_beside("mosixctl").unwrap().display().to_string();
    for script in ["exit 5", "sleep 0.02; exit 5", "sleep 0.1; exit 5"] {
        let argv = [&*program, "run", "--on", "node2", "sh", "-c", script];
        let (status, said) = bed.node(0).output(Exec::new(argv).throttled(false)).unwrap();
        assert_eq!((status.code(), &*said), (Some(5), ""), "{script}");
    }
}
