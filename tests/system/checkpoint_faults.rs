//! Checkpoints that are damaged, whose machine has changed, or whose job is killed: no work is lost, and no other job's.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use mosix_api::checkpoint::{Checkpoint, numbers};
use mosix_lab::{Child, Exec};

use crate::bed::{self, Bed, eventually};
use crate::checkpoints::{alone, lines, mosixctl};
use crate::counter::{SCRIPT, STATUS, assert_no_gap};
use crate::members::ctl;

fn run(bed: &Bed, script: &str) {
    let (status, said) = bed.node(0).output(Exec::new(["sh", "-ec", script]).throttled(false)).unwrap();
    assert!(status.success(), "{script}: {said}");
}

fn grows(file: &Path) {
    let size = || fs::metadata(file).map_or(0, |found| found.len());
    let before = size();
    eventually("it counts", || if size() > before { Ok(()) } else { Err(format!("{} stays at {before} bytes", file.display())) });
}

/// Saves a counter in the file `saved` of the test, and lets it count on.
fn save(bed: &Bed, job: &Child, file: &Path) -> String {
    let dir = bed.file("saved").display().to_string();
    grows(file);
    ctl(bed, 0, &["checkpoint", &job.pid().to_string(), &dir]).unwrap();
    grows(file);
    dir
}

fn kill(bed: &Bed, mut job: Child) {
    bed.signal(job.pid(), "KILL");
    bed::status(&mut job);
}

/// Restores a counter, lets it end, and expects each number once.
fn finish(bed: &Bed, dir: &str, file: &Path) {
    fs::write(file.with_extension("stop"), "").unwrap();
    let (status, said) = bed.node(0).output(mosixctl(&["restore", "--cut-files"], Path::new(dir))).unwrap();
    assert_eq!(status.code(), Some(STATUS), "{said}");
    assert_no_gap(&format!("job, restored with {said:?}"), &fs::read_to_string(file).unwrap());
}

#[test]
fn lab_each_damage_is_refused_by_name_and_changes_no_file() {
    let Some(bed) = Bed::boot("damage", 1, false) else { return };
    bed.throttle();
    let file = bed.file("job");
    let job = bed.start(alone(&bed, &file));
    let dir = save(&bed, &job, &file);
    kill(&bed, job);
    let output = fs::read(&file).unwrap();
    for path in fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<_>>() {
        let (name, good) = (path.file_name().unwrap().to_str().unwrap(), fs::read(&path).unwrap());
        let mut changed = good.clone();
        changed[good.len() / 2] ^= 1;
        for damaged in [Some(&changed[..]), Some(&good[..good.len() - 1]), None] {
            damaged.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
            for words in [&["inspect", &dir][..], &["restore", "--cut-files", &dir]] {
                let said = ctl(&bed, 0, words).unwrap_err();
                assert!(said.contains(name), "{name}: {said}");
            }
        }
        fs::write(&path, good).unwrap();
    }
    assert!(fs::read(&file).unwrap() == output);
    let aside = file.with_extension("aside");
    fs::rename(&file, &aside).unwrap();
    let said = ctl(&bed, 0, &["restore", &dir]).unwrap_err();
    assert!(said.contains(&format!("missing on this node: {}", file.display())), "{said}");
    fs::rename(&aside, &file).unwrap();
    // Where CRIU was does not matter.
    run(&bed, &format!(r#"sed -i 's|"criu": .*|"criu": "/nowhere/criu",|' {dir}/checkpoint.json"#));
    finish(&bed, &dir, &file);
}

#[test]
fn lab_a_lost_job_goes_on_from_the_older_checkpoint_and_spares_a_shared_log() {
    let Some(bed) = Bed::boot("older", 2, false) else { return };
    bed.throttle();
    let (file, log) = (bed.file("job"), bed.file("log"));
    let mut job = bed.start(bed.script("job", &format!("exec </dev/null 2>>\"$2\"\n{SCRIPT}"), &[&file, &log]));
    let mut other = bed.start(bed.script("other", SCRIPT, &[&log]));
    [&file, &log].into_iter().for_each(|path| grows(path));
    bed.must_move(job.pid(), "node2");
    let (pid, dir) = (job.pid().to_string(), bed.file("saved"));
    for _ in 0..2 {
        ctl(&bed, 0, &["checkpoint", &pid, "--every", "1h", "--restart", "--cut-files", dir.to_str().unwrap()]).unwrap();
        [&file, &log].into_iter().for_each(|path| grows(path));
    }
    fs::write(dir.join("2/pages-1.img"), "").unwrap();
    bed.kill_daemon(1);
    bed::status(&mut job);
    eventually("it goes on", || {
        let events = ctl(&bed, 0, &["events"])?;
        if events.contains("saved/1") && events.contains("not truncated, because other processes") { Ok(()) } else { Err(events) }
    });
    let status = ctl(&bed, 0, &["status"]).unwrap();
    assert!(status.contains("a process was lost") && bed.counters(0).lost == 1, "{status}");
    grows(&file);
    [&file, &log].into_iter().for_each(|path| fs::write(path.with_extension("stop"), "").unwrap());
    assert_eq!(bed::status(&mut other).code(), Some(STATUS));
    assert_no_gap("job", &fs::read_to_string(&file).unwrap());
    // The log is the lost job's standard error.
    let logged = fs::read_to_string(&log).unwrap();
    let (reports, numbers): (Vec<&str>, Vec<&str>) = logged.split_inclusive('\n').partition(|line| line.contains("on node2) is lost"));
    assert_eq!(reports.len(), 1, "{reports:?}");
    assert_no_gap("other", &numbers.concat());
}

#[test]
fn lab_a_file_that_has_replaced_an_output_is_neither_cut_nor_overwritten() {
    let Some(bed) = Bed::boot("rotated", 1, false) else { return };
    bed.throttle();
    let [file, log, result] = ["job", "log", "result"].map(|name| bed.file(name));
    let script = format!("exec </dev/null 2>>\"$2\" 3>\"$3\"\n{SCRIPT}");
    let job = bed.start(bed.script("job", &script, &[&file, &log, &result]));
    let dir = save(&bed, &job, &file);
    kill(&bed, job);
    for path in [&log, &result] {
        fs::rename(path, path.with_extension("1")).and_then(|()| fs::write(path, "of another job\n")).unwrap();
    }
    let said = ctl(&bed, 0, &["restore", "--cut-files", &dir]).unwrap_err();
    assert!(said.contains("would overwrite") && said.contains(result.to_str().unwrap()), "{said}");
    fs::rename(result.with_extension("1"), &result).unwrap();
    finish(&bed, &dir, &file);
    assert_eq!(fs::read_to_string(&log).unwrap(), "of another job\n");
}

#[test]
fn lab_a_job_with_a_deleted_file_is_restored_with_its_contents() {
    let Some(bed) = Bed::boot("scratch", 2, false) else { return };
    bed.throttle();
    for node in ["node1", "node2"] {
        let [file, scratch] = ["job", "scratch"].map(|name| bed.file(&format!("{name}-{node}")));
        // The counter's status follows only if the deleted file is whole.
        let start =
            "exec </dev/null 2>/dev/null 3>\"$2\" 4<\"$2\"; rm \"$2\"; echo kept >&3; trap '[ \"$(cat <&4)\" = kept ] || exit 1' EXIT";
        let job = bed.start(bed.script("job", &format!("{start}\n{SCRIPT}"), &[&file, &scratch]));
        grows(&file);
        if node != "node1" {
            bed.must_move(job.pid(), node);
        }
        let dir = save(&bed, &job, &file);
        kill(&bed, job);
        fs::write(&scratch, "a new file of that name\n").unwrap();
        finish(&bed, &dir, &file);
        assert_eq!(fs::read_to_string(&scratch).unwrap(), "a new file of that name\n");
        ctl(&bed, 0, &["inspect", &dir]).unwrap();
        fs::remove_dir_all(dir).unwrap();
    }
}

#[test]
fn lab_a_checkpoint_outlives_an_upgrade_and_runs_only_once() {
    let Some(bed) = Bed::boot("upgrade", 1, false) else { return };
    bed.throttle();
    let (file, shell) = (bed.file("job"), bed.file("shell"));
    fs::copy("/bin/sh", &shell).unwrap();
    let script = format!("exec </dev/null 2>/dev/null\n{SCRIPT}");
    let job = bed.start(bed.program("job", vec![shell.clone().into(), "-c".into(), script.into(), "sh".into(), file.clone().into()]));
    let dir = save(&bed, &job, &file);
    run(&bed, "hostname node1.example.org");
    let said = ctl(&bed, 0, &["restore", "--own-pids", &dir]).unwrap_err();
    assert!(said.contains("terminate that process, or wait"), "{said}");
    let pid = job.pid();
    kill(&bed, job);
    fs::remove_file(&shell).and_then(|()| fs::copy("/bin/true", &shell)).unwrap();
    let reached = lines(&file).len();
    let mut again = bed.start(mosixctl(&["restore", "--cut-files"], Path::new(&dir)));
    eventually("it counts again", || if lines(&file).len() > reached { Ok(()) } else { Err("not yet".into()) });
    assert!(ctl(&bed, 0, &["restore", "--own-pids", &dir]).is_err());
    // It can be saved again, with the old program.
    let next = bed.file("next").display().to_string();
    ctl(&bed, 0, &["checkpoint", &pid.to_string(), &next]).unwrap();
    bed.signal(pid, "KILL");
    bed::status(&mut again);
    finish(&bed, &next, &file);
}

#[test]
fn lab_a_job_larger_than_the_state_folder_is_saved_with_any_file_name() {
    let Some(bed) = Bed::boot("large", 1, false) else { return };
    bed.throttle();
    run(&bed, "mount -o remount,size=16m /run");
    let file = bed.file("job").with_file_name(OsStr::from_bytes(b"caf\xe9"));
    let script = format!("exec </dev/null 2>/dev/null\nballast=$(head -c 30000000 /dev/zero | tr '\\0' x)\n{SCRIPT}");
    let job = bed.start(bed.script("job", &script, &[&file]));
    let dir = save(&bed, &job, &file);
    assert!(Checkpoint::read(Path::new(&dir)).unwrap().files.iter().any(|saved| saved.path == file));
    kill(&bed, job);
    finish(&bed, &dir, &file);
}

#[test]
fn lab_a_guest_larger_than_its_holders_state_directory_is_saved() {
    let Some(bed) = Bed::boot("spill", 2, false) else { return };
    bed.throttle();
    let on_holder = |script: &str| bed.node(1).output(Exec::new(["sh", "-ec", script]).throttled(false)).unwrap();
    let file = bed.file("job");
    let script = format!("exec </dev/null 2>/dev/null\nballast=$(head -c 30000000 /dev/zero | tr '\\0' x)\n{SCRIPT}");
    let job = bed.start(bed.script("job", &script, &[&file]));
    grows(&file);
    bed.must_move(job.pid(), "node2");
    assert!(on_holder("mount -o remount,size=16m /run").0.success());
    let dir = save(&bed, &job, &file);
    eventually("the images on disk are removed", || match on_holder("ls -A /var/tmp/mosix-images-node2") {
        (status, left) if status.success() && left.is_empty() => Ok(()),
        (_, left) => Err(left),
    });
    kill(&bed, job);
    finish(&bed, &dir, &file);
}

#[test]
fn lab_checkpoints_stay_after_a_signal_and_go_after_an_exit() {
    let Some(bed) = Bed::boot("kept", 1, false) else { return };
    bed.throttle();
    let start = |name: &str| {
        let (file, job) = (bed.file(name), bed.start(alone(&bed, &bed.file(name))));
        grows(&file);
        ctl(&bed, 0, &["checkpoint", &job.pid().to_string(), "--every", "1h"]).unwrap();
        (format!("checkpoints/node1-{}", job.pid()), file, job)
    };
    let [(kept, file, killed), (removed, other, mut ends)] = ["killed", "ends"].map(start);
    kill(&bed, killed);
    fs::write(other.with_extension("stop"), "").unwrap();
    bed::status(&mut ends);
    eventually("both ends are known", || {
        let events = ctl(&bed, 0, &["events"])?;
        if events.contains("killed by signal 9") && !bed.state_dir(0).join(&removed).exists() { Ok(()) } else { Err(events) }
    });
    assert_eq!(numbers(&bed.state_dir(0).join(&kept)), [1]);
    finish(&bed, &format!("/run/mosix/{kept}"), &file);
}

#[test]
fn lab_status_and_doctor_tell_of_failing_checkpoints_and_silent_nodes() {
    let Some(bed) = Bed::boot("told", 2, false) else { return };
    bed.throttle();
    ctl(&bed, 0, &["doctor"]).unwrap();
    let (file, disk) = (bed.file("job"), bed.file("disk").display().to_string());
    let job = bed.start(alone(&bed, &file));
    grows(&file);
    run(&bed, &format!("mkdir {disk}; mount -t tmpfs -o size=32m tmpfs {disk}"));
    ctl(&bed, 0, &["checkpoint", &job.pid().to_string(), "--every", "1s", &format!("{disk}/job")]).unwrap();
    run(&bed, &format!("mount -o remount,ro {disk} || cat /dev/zero >{disk}/filler || true"));
    let begins_with = |words: &str| {
        eventually(words, || ctl(&bed, 0, &["status"]).and_then(|said| if said.starts_with(words) { Ok(()) } else { Err(said) }));
        ctl(&bed, 0, &["doctor"]).unwrap_err();
    };
    begins_with(&format!("checkpoints fail for process {}", job.pid()));
    assert_eq!(bed.counters(0).checkpoints_failing, 1);
    ctl(&bed, 0, &["checkpoint", &job.pid().to_string(), "--end"]).unwrap();
    bed.kill_daemon(1);
    begins_with("no answer from node2");
    assert_eq!(bed.counters(0).nodes_silent, 1);
}
