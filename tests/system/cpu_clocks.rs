//! CPU clocks continue across moves.

use std::fs;

use crate::bed::{self, Bed, eventually};

/// Computes in two threads, with a child that it has waited for. Shows its CPU time in fifths of a second, and in the end notes the clocks that went back.
const PYTHON: &str = r#"
import os, resource, subprocess, sys, threading, time
progress, stop, verdict = sys.argv[1:]
subprocess.run(["dd", "if=/dev/urandom", "of=/dev/null", "bs=1M", "count=20", "status=none"])
def clocks():
    own, children, thread = map(resource.getrusage, [resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN, resource.RUSAGE_THREAD])
    return [time.process_time(), time.thread_time(), *own[:2], *children[:2], *thread[:2], *os.times()]
back, start = set(), time.monotonic()
def work():
    before = clocks()
    while not os.path.exists(stop):
        sum(range(100_000))
        now = clocks()
        back.update(index for index, (old, new) in enumerate(zip(before, now)) if new < old)
        before = now
        if threading.current_thread() is threading.main_thread():
            os.symlink(str(int(now[0] * 5)), progress + ".new")
            os.rename(progress + ".new", progress)
other = threading.Thread(target=work)
other.start()
work()
other.join()
with open(verdict, "w") as out: out.write(f"back {sorted(back)}, too much {time.process_time() > 2 * (time.monotonic() - start) + 1}")
"#;

/// The same by times(2).
const PERL: &str = r#"
my ($progress, $stop, $verdict) = @ARGV;
my ($before, $back) = (0, 0);
until (-e $stop) {
    1 for 1 .. 200_000;
    my $now = (times)[0];
    $back++ if $now < $before;
    $before = $now;
    symlink(int($now * 5), "$progress.new"); rename("$progress.new", $progress);
}
open(my $out, '>', $verdict) or die; print $out "back $back";
"#;

/// The same with the shell's `times`.
const BASH: &str = r#"
progress=$0 stop=$1 verdict=$2 before=0 back=0
until [ -e "$stop" ]; do
    for ((i = 0; i < 20000; i++)); do :; done
    times >"$verdict"
    IFS='m.s ' read -r minutes seconds ms _ <"$verdict"
    now=$(((minutes * 60 + seconds) * 1000 + 10#$ms))
    ((now < before)) && back=$((back + 1))
    before=$now
    ln -sfn $((now / 200)) "$progress"
done
printf "back $back" >"$verdict"
"#;

/// Moves a program each time it has used more CPU time, and returns its verdict.
fn verdict(bed: &Bed, name: &str, command: [&str; 3], targets: &[&str]) -> String {
    let [progress, stop, verdict] = ["progress", "stop", "verdict"].map(|file| bed.file(&format!("{name}.{file}")));
    let files = [&progress, &stop, &verdict].map(|file| file.clone().into_os_string());
    let mut child = bed.start(bed.program(name, command.map(Into::into).into_iter().chain(files).collect()));
    let used = || fs::read_link(&progress).ok().and_then(|text| text.to_str()?.parse::<u32>().ok()).unwrap_or(0);
    let goes_on = || {
        let before = used();
        eventually("it uses more CPU time", || if used() >= before + 2 { Ok(()) } else { Err(format!("{} after {before}", used())) });
    };
    for target in targets {
        goes_on();
        bed.must_move(child.pid(), target);
    }
    // The clock that it shows may be one from before the last move.
    let shown = used();
    eventually("it reads its clocks again", || if used() == shown { Err("it has not".into()) } else { Ok(()) });
    fs::write(&stop, "").unwrap();
    assert!(bed::status(&mut child).success(), "{name}");
    fs::read_to_string(&verdict).unwrap()
}

#[test]
fn lab_cpu_clocks_continue_across_moves() {
    let Some(bed) = Bed::borrow("cpu-clocks") else { return };
    bed.throttle();
    let targets = ["node2", "node3", "home"];
    assert_eq!(verdict(&bed, "python", ["/usr/bin/python3", "-c", PYTHON], &targets), "back [], too much False");
    assert_eq!(verdict(&bed, "perl", ["perl", "-e", PERL], &targets), "back 0");
    assert_eq!(verdict(&bed, "bash", ["bash", "-c", BASH], &targets), "back 0");
    bed.assert_nothing_left();
}

#[test]
fn lab_cpu_clocks_restart_if_the_configuration_says_so() {
    let Some(bed) = Bed::boot_with("cpu-clocks-off", 2, false, &["moving.cpu_clocks=false"]) else { return };
    assert_eq!(verdict(&bed, "perl", ["perl", "-e", PERL], &["node2"]), "back 1");
}
