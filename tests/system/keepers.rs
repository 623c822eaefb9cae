//! Programs that look after others: these are away, or they are themselves.

use std::fs;
use std::path::Path;

use crate::bed::{self, Bed, eventually};
use crate::forks::at_home;

const PLACES: [&str; 4] = ["node2", "node3", "home", "node2"];

/// Whether all of these are installed; says which one is not.
fn have(programs: &[&str]) -> bool {
    let folders: Vec<_> = std::env::split_paths(&std::env::var_os("PATH").unwrap()).collect();
    let missing = programs.iter().find(|program| !folders.iter().any(|folder| folder.join(program).is_file()));
    missing.is_none_or(|program| {
        println!("skipped: no {program}");
        false
    })
}

/// Starts a service that writes its pid into the folder `$1`, and adds a line to the list of starts.
const START: &str = r#"
echo started >>"$1/starts"
setsid sh -c 'echo $$ >"$1/pid.new"; mv "$1/pid.new" "$1/pid"; exec sleep 1234' sh "$1" </dev/null >/dev/null 2>&1 &
"#;

fn starts(folder: &Path) -> usize {
    fs::read_to_string(folder.join("starts")).unwrap_or_default().lines().count()
}

/// The service's pid, other than `last`.
fn service(folder: &Path, last: i32) -> i32 {
    eventually("the service runs", || {
        let text = fs::read_to_string(folder.join("pid")).unwrap_or_default();
        text.trim().parse().ok().filter(|pid| *pid != last).ok_or(text)
    })
}

#[test]
fn lab_monit_starts_a_service_again_when_it_has_ended_and_not_when_it_has_moved() {
    if !have(&["monit"]) {
        return;
    }
    let Some(bed) = Bed::borrow("monit") else { return };
    let folder = bed.file("monit");
    fs::create_dir(&folder).unwrap();
    let path = folder.display();
    fs::write(folder.join("start"), START).unwrap();
    let files = ["pidfile", "idfile", "statefile", "logfile"].map(|kind| format!("set {kind} {path}/{kind}\n")).concat();
    let rules = format!(
        "set daemon 1\n{files}check process service with pidfile {path}/pid start program = \"/bin/sh {path}/start {path}\"\ncheck program round with path {path}/round if status != 0 then alert\n"
    );
    fs::write(folder.join("rules"), rules).unwrap();
    fs::write(folder.join("round"), format!("#!/bin/sh\necho >>{path}/rounds\n")).unwrap();
    at_home(&bed, &format!("chmod 600 {path}/rules; chmod 700 {path}/round"));
    let argv = ["monit".into(), "-I".into(), "-c".into(), folder.join("rules").into_os_string()];
    let mut monit = bed.start(bed.program("monit", argv.into()));
    let mut pid = service(&folder, 0);
    let rounds = |count: u64| {
        let seen = || fs::metadata(folder.join("rounds")).map_or(0, |rounds| rounds.len());
        let before = seen();
        eventually("monit looks again", || if seen() < before + count { Err("it has not".into()) } else { Ok(()) });
    };
    for target in PLACES {
        bed.must_move(pid, target);
        rounds(2);
        assert_eq!(starts(&folder), 1, "with the service at {target}");
    }
    for target in ["node2", "node3"] {
        bed.must_move(monit.pid(), target);
        rounds(2);
        let is_home = || bed.place_of(monit.pid()) == "node1" && !bed.is_moving(monit.pid());
        eventually("its look at /proc has recalled monit", || if is_home() { Ok(()) } else { Err(String::new()) });
        assert_eq!(starts(&folder), 1, "with monit at {target}");
    }
    bed.signal(pid, "KILL");
    pid = service(&folder, pid);
    assert_eq!(starts(&folder), 2);
    bed.signal(monit.pid(), "TERM");
    bed::status(&mut monit);
    bed.signal(pid, "KILL");
    bed.assert_nothing_left();
}

#[test]
fn lab_lsof_names_the_files_of_who_is_away() {
    if !have(&["lsof"]) {
        return;
    }
    let Some(bed) = Bed::borrow("lsof") else { return };
    let file = bed.file("open");
    let mut child = bed.start(bed.script("lsof", "exec 3>\"$1\" 4</etc/passwd; exec sleep 1234", &[&file]));
    let look = || at_home(&bed, &format!("lsof -w -a -p {0} -d 0-9,cwd -F fan; lsof -t {1} | grep -x {0}", child.pid(), file.display())).1;
    let pid = child.pid().to_string();
    let before =
        eventually("it has opened its files", || Some(look()).filter(|said| said.lines().any(|line| line == pid)).ok_or("no".into()));
    assert!(before.contains("/etc/passwd"), "{before}");
    for target in PLACES {
        bed.must_move(child.pid(), target);
        assert_eq!(look(), before, "at {target}");
    }
    bed.signal(child.pid(), "KILL");
    bed::status(&mut child);
    bed.assert_nothing_left();
}

/// A Java program that waits.
const WAITS: &str = "class Waits { public static void main(String[] words) throws Exception { Thread.sleep(1_000_000); } }";

#[test]
fn lab_jcmd_asks_a_java_program_that_is_away() {
    if !have(&["java", "javac", "jcmd"]) {
        return;
    }
    let Some(bed) = Bed::borrow("jcmd") else { return };
    let folder = bed.file("java");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("Waits.java"), WAITS).unwrap();
    assert!(at_home(&bed, &format!("javac {}/Waits.java", folder.display())).0);
    let argv = ["java".into(), "-Xmx64m".into(), "-cp".into(), folder.into_os_string(), "Waits".into()];
    let mut java = bed.start(bed.program("jcmd", argv.into()));
    let ask = |what: &str| at_home(&bed, &format!("timeout 20 jcmd {} {what}", java.pid()));
    let version = eventually("it answers", || Some(ask("VM.version")).filter(|(done, _)| *done).ok_or("no".into()));
    for target in PLACES {
        bed.must_move(java.pid(), target);
        assert_eq!(ask("VM.version"), version, "at {target}");
        let (done, threads) = ask("Thread.print");
        assert!(done && threads.contains("at Waits.main"), "at {target}: {threads}");
    }
    bed.signal(java.pid(), "TERM");
    assert_eq!(bed::status(&mut java).code(), Some(143));
    bed.assert_nothing_left();
}
