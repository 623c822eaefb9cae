//! The thunks in a real parent.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use super::*;

/// Starts two children that read to the end of the input, and prints its counters in units of 100 s, of GiB and of 2^30 events.
const PARENT: &str = r"
import os, resource, sys, threading
if sys.argv[1] == 'threads':
    threading.Thread(target=threading.Event().wait, daemon=True).start()
def tell(usage):
    events = ''.join(f'{count >> 30:x}' for count in usage[6:])
    print(*(int(time // 100) for time in usage[:2] + os.times()[2:4]), usage.ru_maxrss >> 20, events, flush=True)
first, second = (os.posix_spawn('/bin/cat', ['cat'], {}) for _ in range(2))
print(first, second, flush=True)
tell(os.wait4(first, 0)[2])
os.waitid(os.P_PID, second, os.WEXITED)
tell(resource.getrusage(resource.RUSAGE_CHILDREN))
if os.fork() == 0:
    tell(resource.getrusage(resource.RUSAGE_CHILDREN))
";

#[test]
fn a_waiting_parent_gets_each_credit_when_it_reaps_the_child() {
    for kind in ["alone", "threads"] {
        let mut parent =
            Command::new("/usr/bin/python3").args(["-c", PARENT, kind]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (pid, mut lines) = (parent.id().cast_signed(), BufReader::new(parent.stdout.take().unwrap()).lines().map(Result::unwrap));
        let children: Vec<i32> = procfs::list(&lines.next().unwrap()).collect();
        for (child, peak_gib) in [(children[0], 3), (children[1], 5), (children[0], 1)] {
            let usage = Usage::new(200_999_999, 100_000_000, peak_gib << 20).with_events([1, 2, 3, 4, 5, 1].map(|count| count << 30));
            assert_eq!(Ancestors::of(child, |ancestor| ancestor == pid).credit(usage), [""; 0]);
        }
        let of_wait4 = if can_correct_wait4(pid) { "4 2 4 2 3 24068000a2" } else { "0 0 4 2 0 0000000000" };
        assert!(parent.wait().unwrap().success());
        assert_eq!(lines.collect::<Vec<_>>(), [of_wait4, "6 3 6 3 5 3609c000f3", "0 0 0 0 0 0000000000"]);
    }
}
