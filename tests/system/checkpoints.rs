//! A process is saved wherever it runs, and made again after its end.

use std::fs;
use std::path::Path;

use mosix_api::checkpoint::{Checkpoint, numbers};
use mosix_lab::{Exec, find_beside};

use crate::bed::{self, Bed, eventually};
use crate::counter::{SCRIPT, STATUS, assert_no_gap};
use crate::processes;

pub(crate) fn mosixctl(words: &[&str], dir: &Path) -> Exec {
    let program = find_beside("mosixctl").unwrap().into_os_string();
    let argv = std::iter::once(program).chain(words.iter().map(Into::into)).chain([dir.as_os_str().to_owned()]);
    Exec::new(argv).throttled(false)
}

pub(crate) fn lines(path: &Path) -> Vec<u64> {
    let text = fs::read_to_string(path).unwrap_or_default();
    // The last line may be half written.
    let complete = text.rfind('\n').map_or("", |end| &text[..end]);
    complete.lines().map(|line| line.parse().unwrap()).collect()
}

/// A counter that needs nobody.
pub(crate) fn alone(bed: &Bed, file: &Path) -> Exec {
    bed.script("job", &format!("exec </dev/null 2>/dev/null\n{SCRIPT}"), &[file])
}

#[test]
fn lab_a_saved_process_goes_on_from_where_it_was() {
    let Some(bed) = Bed::boot("checkpoint", 2, false) else { return };
    bed.throttle();
    let file = bed.file("job");
    let mut job = bed.start(alone(&bed, &file));
    let goes_on = || {
        let before = lines(&file).len();
        eventually("it counts", || if lines(&file).len() > before { Ok(()) } else { Err(format!("it stays at {before}")) });
    };
    goes_on();
    let (pid, mut last) = (job.pid().to_string(), bed.file("none"));
    for target in ["node1", "node2", "home"] {
        if target != "node1" {
            bed.must_move(job.pid(), target);
        }
        last = bed.file(&format!("saved-at-{target}"));
        let (status, said) = bed.node(0).output(mosixctl(&["checkpoint", &pid], &last)).unwrap();
        assert!(status.success(), "at {target}: {said}");
        goes_on();
        crate::trees::assert_all_on(&bed, "job", if target == "home" { "node1" } else { target }, 1);
    }
    let (_, said) = bed.node(0).output(mosixctl(&["inspect", "--json"], &last)).unwrap();
    let saved: Checkpoint = serde_json::from_str(&said).unwrap();
    assert!(saved.pid == job.pid() && saved.files.iter().any(|written| written.path == file), "{said}");
    let (status, said) = bed.node(0).output(mosixctl(&["restore"], &last)).unwrap();
    assert!(!status.success() && said.contains("is in use by"), "{said}");
    bed.signal(job.pid(), "KILL");
    bed::status(&mut job);
    // Its number is free a moment before it is gone.
    eventually("it has ended", || if bed.places("job").is_empty() { Ok(()) } else { Err("it runs".into()) });
    let reached = lines(&file).len();
    let mut again = bed.start(mosixctl(&["restore"], &last));
    eventually("it counts again", || if lines(&file).len() > reached + 5 { Ok(()) } else { Err("not yet".into()) });
    fs::write(file.with_extension("stop"), "").unwrap();
    assert_eq!(bed::status(&mut again).code(), Some(STATUS));
    // It has begun where it was saved, before its end, and appends to what it had written since.
    let all = lines(&file);
    assert!(all[reached] > 0 && all[reached] <= reached as u64, "{} after {reached} lines", all[reached]);
    assert!(all[reached..].windows(2).all(|pair| pair[1] == pair[0] + 1));
}

#[test]
fn lab_a_lost_process_goes_on_from_its_last_checkpoint() {
    // The node with the copy needs the job's file when its home is gone.
    let Some(bed) = Bed::boot_shared("lost", 3) else { return };
    bed.throttle();
    // All nodes begin with the same PIDs, so a thread of node3's daemon could have the job's.
    let skip_pids = bed.script("pids", "echo 5000 >/proc/sys/kernel/ns_last_pid", &[]);
    assert!(bed.node(0).output(skip_pids).unwrap().0.success());
    let file = bed.file("job");
    let mut job = bed.start(alone(&bed, &file));
    let pid = job.pid().to_string();
    bed.must_move(job.pid(), "node2");
    // Each node has a folder of this name for itself.
    let dir = Path::new("/run/mosix/job");
    let plan = ["checkpoint", &pid, "--every", "1s", "--copy-to", "node3", "--restart", "--cut-files"];
    let (status, said) = bed.node(0).output(mosixctl(&plan, dir)).unwrap();
    assert!(status.success() && !said.contains("but"), "{said}");
    let last_copy = || numbers(&bed.state_dir(2).join("job")).last().copied().unwrap_or(0);
    let next_copy = || {
        let known = last_copy();
        eventually("another copy", || if last_copy() > known { Ok(()) } else { Err(format!("the last one is {known}")) });
    };
    next_copy();
    // The daemon that makes the next ones is another one.
    processes::end(bed.daemon(0));
    bed.start_daemon(0);
    next_copy();
    assert!(numbers(&bed.state_dir(2).join("job")).len() <= 3 && numbers(&bed.state_dir(0).join("job")).len() <= 3);
    // The node where it runs is lost.
    bed.kill_daemon(1);
    bed::status(&mut job);
    eventually("it goes on at home", || if bed.places("job") == ["node1"] { Ok(()) } else { Err(format!("{:?}", bed.places("job"))) });
    next_copy();
    next_copy();
    // And now its home.
    bed.kill_daemon(0);
    bed.signal(job.pid(), "KILL");
    let mut again = eventually("it goes on on the node with the copy", || {
        let before = lines(&file).len();
        let mut child = bed.start_on(2, mosixctl(&["restore", "--cut-files"], dir));
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                return Err(format!("restore ended with {status}"));
            }
            if bed.places("job") == ["node3"] && lines(&file).len() > before {
                return Ok(child);
            }
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    });
    fs::write(file.with_extension("stop"), "").unwrap();
    assert_eq!(bed::status(&mut again).code(), Some(STATUS));
    // Nothing is missing, and nothing came twice.
    assert_no_gap("job", &fs::read_to_string(&file).unwrap());
}

#[test]
fn lab_a_job_goes_on_after_its_home_has_been_started_again() {
    let Some(mut bed) = Bed::boot("boot", 2, false) else { return };
    bed.throttle();
    let file = bed.file("job");
    let mut job = bed.start(alone(&bed, &file));
    bed.must_move(job.pid(), "node2");
    let (dir, pid) = (Path::new("/run/mosix/job"), job.pid().to_string());
    let (status, said) = bed.node(0).output(mosixctl(&["checkpoint", &pid, "--every", "1s", "--restart", "--cut-files"], dir)).unwrap();
    assert!(status.success(), "{said}");
    let newest = |bed: &Bed| numbers(&bed.state_dir(0).join("job")).last().copied().unwrap_or(0);
    let saves = |bed: &Bed| {
        let known = newest(bed);
        eventually("it is saved", || if newest(bed) > known { Ok(()) } else { Err(format!("the last one is {known}")) });
    };
    saves(&bed);
    // By this the next daemon knows that the machine has been started again.
    bed.kill_daemon(0);
    bed::status(&mut job);
    let boot = "cat /proc/sys/kernel/random/uuid >/run/boot_id && mount --bind /run/boot_id /proc/sys/kernel/random/boot_id";
    let (status, said) = bed.node(0).output(Exec::new(["sh", "-c", boot])).unwrap();
    assert!(status.success(), "{said}");
    bed.start_again(0);
    eventually("it goes on at home", || if bed.places("job") == ["node1"] { Ok(()) } else { Err(format!("{:?}", bed.places("job"))) });
    saves(&bed);
    fs::write(file.with_extension("stop"), "").unwrap();
    eventually("it ends", || if bed.places("job").is_empty() { Ok(()) } else { Err("it runs".into()) });
    assert_no_gap("job", &fs::read_to_string(&file).unwrap());
}

#[test]
fn lab_users_have_their_own_processes_saved() {
    let Some(bed) = Bed::boot("users", 3, false) else { return };
    bed.throttle();
    let as_user = |words: &[&str]| {
        let user = ["setpriv", "--reuid", "1000", "--regid", "1000", "--clear-groups"];
        user.iter().chain(words).map(std::ffi::OsString::from).collect::<Vec<_>>()
    };
    let program = find_beside("mosixctl").unwrap();
    let ask = |words: &[&str]| {
        let words: Vec<&str> = std::iter::once(program.to_str().unwrap()).chain(words.iter().copied()).collect();
        bed.node(0).output(Exec::new(as_user(&words)).throttled(false)).unwrap()
    };
    let busy = "exec </dev/null >/dev/null 2>&1; while :; do :; done";
    let (mut job, other) = (bed.start(bed.program("job", as_user(&["sh", "-c", busy]))), bed.start(bed.script("other", busy, &[])));
    let (pid, foreign) = (job.pid().to_string(), other.pid().to_string());
    bed.must_move(job.pid(), "node2");
    for (words, why) in [([&pid, "/tmp/mine"], "only root may name a directory"), ([&foreign, "--keep=1"], "belongs to user 0")] {
        let (status, said) = ask(&["checkpoint", "--every", "1s", words[0], words[1]]);
        assert!(!status.success() && said.contains(why), "{said}");
    }
    let (status, said) = ask(&["checkpoint", &pid, "--every", "1s", "--copy-to", "node3"]);
    assert!(status.success(), "{said}");
    let folder = |node| bed.state_dir(node).join(format!("checkpoints/node1-{pid}"));
    assert!([0, 2].iter().all(|node| !numbers(&folder(*node)).is_empty()), "{said}");
    bed.kill_daemon(1);
    bed::status(&mut job);
    eventually("it goes on at home", || if bed.places("job") == ["node1"] { Ok(()) } else { Err(format!("{:?}", bed.places("job"))) });
    eventually("it is saved again", || match ask(&["checkpoint"]) {
        (_, said) if said.contains(&pid) && !said.contains(&format!("process {pid}:")) => Ok(()),
        (_, said) => Err(said),
    });
    bed.signal(job.pid(), "KILL");
    eventually("they are kept", || match ask(&["checkpoint"]) {
        (_, said) if said.contains("kept for 7 days") => Ok(()),
        (_, said) => Err(said),
    });
    assert!([0, 2].iter().all(|node| !numbers(&folder(*node)).is_empty()));
    assert!(ask(&["checkpoint", &pid, "--end"]).0.success());
    eventually("nothing is left", || match [0, 2].map(folder).into_iter().find(|folder| folder.exists()) {
        None => Ok(()),
        Some(folder) => Err(format!("{} is there", folder.display())),
    });
}
