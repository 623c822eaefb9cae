//! A user's script with twenty children, spread by the balancer while it waits for them; what the balancer knows and does not know.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use mosix_api::control::{Reply, Request};
use mosix_lab::{Child, find_beside};
use mosix_policy::Case;

use crate::bed::{self, Bed, eventually};

/// Starts children of two kinds with an output file and an exit status each, then waits for each and checks both.
const SCRIPT: &str = r#"dir=$1 burn=$2 rounds=$3
i=1
while [ $i -le 20 ]; do
    if [ $((i % 2)) = 0 ]; then
        "$burn" --cpu-s 0.4 --no-barrier --exit $i >"$dir/out.$i" &
    else
        awk -v i=$i -v n=$rounds 'BEGIN { s = i; for (k = 0; k < n; k++) s = (s * 31 + k) % 1000003; print s; exit i }' >"$dir/out.$i" &
    fi
    eval "pid$i=$!"
    i=$((i+1))
done
i=1 wrong=0
while [ $i -le 20 ]; do
    eval "wait \$pid$i"
    status=$?
    [ $status = $i ] || { echo "child $i ended with $status"; wrong=1; }
    i=$((i+1))
done
exit $wrong"#;

const ROUNDS: u64 = 1_500_000;

fn expected(child: u64) -> String {
    if child.is_multiple_of(2) {
        return "done\n".into();
    }
    format!("{}\n", (0..ROUNDS).fold(child, |sum, round| (sum * 31 + round) % 1_000_003))
}

#[test]
fn lab_a_script_of_twenty_children_is_balanced_and_all_comes_back_right() {
    let Some(bed) = Bed::boot("balance", 4, true) else { return };
    let rounds = ROUNDS.to_string();
    let out = bed.file("out");
    fs::create_dir(&out).unwrap();
    let complaints = fs::File::create(bed.file("complaints")).unwrap();
    let args = [out.as_path(), &find_beside("burn").unwrap(), Path::new(&rounds)];
    let mut script = bed.start(bed.script("script", SCRIPT, &args).stdout(complaints));
    let status = bed::status(&mut script);
    let complaints = fs::read_to_string(bed.file("complaints")).unwrap();
    assert!(status.success(), "{status}: {complaints}");
    for child in 1..=20 {
        assert_eq!(fs::read_to_string(out.join(format!("out.{child}"))).unwrap(), expected(child), "child {child}");
    }
    let migrations = bed.migrations().unwrap();
    println!("{migrations} migrations");
    assert!(migrations > 0);
    bed.assert_nothing_left();
}

#[test]
fn lab_what_the_balancer_decided_can_be_decided_again() {
    let Some(bed) = Bed::boot("replay", 2, true) else { return };
    let burners: Vec<Child> =
        (0..3).map(|_| bed.start(bed.program("busy", ["awk", "BEGIN { while (1) s++ }"].map(Into::into).into()))).collect();
    let mut cases: Vec<Case> = Vec::new();
    eventually("a move of one of three is explained", || {
        for burner in &burners {
            let Ok(Reply::Explained(explained)) = bed.ask(0, &Request::Explain { pid: burner.pid(), cases: true }) else { continue };
            // As `mosixctl explain --json` writes it, and `pvm-bench sim --replay` reads it.
            let text = serde_json::to_string_pretty(&explained.cases).unwrap();
            cases.extend(serde_json::from_str::<Vec<Case>>(&text).unwrap());
        }
        let is_move = |case: &Case| case.outcome.action.is_some_and(|action| burners.iter().any(|b| b.pid() as u64 == action.key));
        if cases.iter().any(is_move) { Ok(()) } else { Err(format!("{} decisions", cases.len())) }
    });
    for case in &cases {
        assert_eq!(case.replay(), case.outcome);
    }
}

#[test]
fn lab_balancing_can_observe_before_it_moves() {
    let Some(bed) = Bed::boot("observe", 2, false) else { return };
    bed.throttle();
    assert!(matches!(bed.ask(0, &Request::Balance { on: false, observe: true }), Ok(Reply::Done)));
    let _busy: Vec<Child> =
        (0..3).map(|_| bed.start(bed.program("busy", ["awk", "BEGIN { while (1) s++ }"].map(Into::into).into()))).collect();
    let observed = || bed.status(0).unwrap().observed.expect("it observes").moves;
    eventually("one of three would leave", || if observed() > 0 { Ok(()) } else { Err("none".into()) });
    // The others are judged as if that one had left.
    std::thread::sleep(Duration::from_secs(2));
    assert!(observed() < 3);
    assert_eq!(bed.migrations().unwrap(), 0);
    bed.set_balance(true).unwrap();
    eventually("one of three has left", || if bed.migrations().unwrap() > 0 { Ok(()) } else { Err("all are here".into()) });
}

/// Has a lock on its file and computes. When it finds another file, it takes and releases a second lock again and again: elsewhere each of these is a question
/// to home.
const LOCKS: &str = r#"
import fcntl, os, sys
file = open(sys.argv[1], "w+")
fcntl.lockf(file, fcntl.LOCK_EX, 1, 0)
while not os.path.exists(sys.argv[2]): sum(range(100000))
while True:
    fcntl.lockf(file, fcntl.LOCK_EX, 1, 1)
    fcntl.lockf(file, fcntl.LOCK_UN, 1, 1)
"#;

#[test]
fn lab_who_loses_by_waiting_for_home_comes_back_and_says_why() {
    // Nobody else may leave.
    let Some(bed) = Bed::boot_with("results", 2, false, &["automatic.exclude_more=[\"awk\", \"mawk\"]"]) else { return };
    bed.throttle();
    let start = |name: &str, argv: &[&str]| bed.start(bed.program(name, argv.iter().map(Into::into).collect()));
    let [file, go] = ["jobs.lock", "go"].map(|name| bed.file(name));
    let locker = || {
        let child = start("locks", &["python3", "-c", LOCKS, file.to_str().unwrap(), go.to_str().unwrap()]);
        eventually("the file is locked", || {
            let inode = fs::metadata(&file).map_err(|error| error.to_string())?.ino();
            let locks = fs::read_to_string("/proc/locks").unwrap();
            if locks.contains(&format!(":{inode} ")) { Ok(()) } else { Err(format!("{inode} is not in {locks}")) }
        });
        child
    };
    let explained = |pid| match bed.ask(0, &Request::Explain { pid, cases: false }) {
        Ok(Reply::Explained(explained)) => explained,
        other => panic!("no answer: {other:?}"),
    };
    let stays = |pid| explained(pid).not_automatic.iter().any(|why| why.contains("jobs.lock"));
    let _busy: Vec<Child> = (0..2).map(|_| start("busy", &["awk", "BEGIN { while (1) s++ }"])).collect();
    let mut first = locker();
    bed.set_balance(true).unwrap();
    eventually("it has left, for it only has a lock", || {
        let told = explained(first.pid());
        if told.node == "node2" { Ok(()) } else { Err(format!("{told:?}")) }
    });
    fs::write(&go, "").unwrap();
    eventually("it is back", || {
        let told = explained(first.pid());
        let is_named = told.decisions.iter().any(|row| row.rule == "return" && row.text.contains("jobs.lock"));
        if is_named && told.node == "node1" { Ok(()) } else { Err(format!("{told:?}")) }
    });
    assert!(stays(first.pid()), "{:?}", explained(first.pid()));
    bed.signal(first.pid(), "KILL");
    crate::bed::status(&mut first);
    let second = locker();
    assert!(stays(second.pid()), "its program is known: {:?}", explained(second.pid()));
}

fn state_of(bed: &Bed, name: &str) -> String {
    bed.status(0).unwrap().nodes.into_iter().find(|row| row.name == name).expect("it is a member").state
}

#[test]
fn lab_a_node_that_does_not_answer_is_no_target_until_it_is_back() {
    let Some(mut bed) = Bed::boot_with("silent", 3, false, &["policy.news_age_ms=150"]) else { return };
    bed.throttle();
    let child = bed.start(bed.program("burns", ["awk", "BEGIN { while (1) s++ }"].map(Into::into).to_vec()));
    bed.kill_daemon(1);
    let why = bed.migrate(child.pid(), "node2").unwrap_err();
    assert!(why.contains("runs on") && why.contains("cannot reach node2") && why.matches("refused").count() == 1, "{why}");
    assert_eq!(state_of(&bed, "node2"), "silent", "at once, not when its last news is old");
    // Ends only when all nodes count it as up.
    bed.restart(1);
    bed.must_move(child.pid(), "node2");
}

#[test]
fn lab_who_is_killed_on_the_way_stands_in_nobodys() {
    // Its copy would take half a minute, and only one may leave at a time.
    let Some(bed) = Bed::boot_with("killed", 2, false, &["moving.limit_mib_per_s=2", "policy.max_out=1"]) else { return };
    bed.throttle();
    let large = r#"$x = "x" x (64 << 20); 1 while 1"#;
    let mut child = bed.start(bed.program("large", ["perl", "-e", large].map(Into::into).to_vec()));
    let is_moving = || match bed.ask(0, &Request::Ps { all: true }) {
        Ok(Reply::Ps { processes }) if processes.iter().any(|row| row.pid == child.pid() && row.state == "moving") => Ok(()),
        other => Err(format!("{other:?}")),
    };
    std::thread::scope(|scope| {
        let asked = scope.spawn(|| bed.migrate(child.pid(), "node2"));
        eventually("its memory is being copied", is_moving);
        bed.signal(child.pid(), "KILL");
        let why = asked.join().unwrap().unwrap_err();
        assert!(why.contains("ended"), "{why}");
    });
    bed::status(&mut child);
    bed.set_balance(true).unwrap();
    let _busy: Vec<Child> =
        (0..3).map(|_| bed.start(bed.program("busy", ["awk", "BEGIN { while (1) s++ }"].map(Into::into).into()))).collect();
    eventually("one of three has left", || if bed.migrations().unwrap() > 0 { Ok(()) } else { Err("all are here".into()) });
}
