//! Files that the guest opens without asking home, because it has read them before or they were read ahead.

use std::sync::mpsc::{Receiver, channel};

use mosix_files::trees::protocol::{Entry, Place, Value};

use super::faults::{read_write, refresh, write_mapped};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Serves the files `100` to `199`, which contain their names. Also returns the calls to home, except its long polls and checks.
fn serve_files() -> Option<(Served, Receiver<Call>)> {
    let (tell, calls) = channel();
    let served = serve_observed(std::process::id() as i32, false, Arc::default(), move |call| {
        if !matches!(call, Call::Await(_) | Call::Check(_)) {
            let _ = tell.send(call.clone());
        }
    })?;
    (100..200).for_each(|name| fs::write(served.home.join(name.to_string()), name.to_string()).unwrap());
    Some((served, calls))
}

#[test]
fn warm_files_cost_no_calls_after_home_has_read_them() {
    let Some((mut served, calls)) = serve_files() else { return };
    shell(&served.home, "ln 1?[05] ..");
    let all = shell(&served.guest, "cat *");
    assert_eq!(shell(&served.home, "cat *"), all);
    refresh(&mut served.orders);
    calls.try_iter().for_each(drop);
    assert_eq!(shell(&served.guest, "cat *"), all);
    // The kernel reports closes in the background, so a few opens can overtake them.
    let calls: Vec<_> = calls.try_iter().collect();
    assert!(calls.len() < 10, "{calls:?}");
}

#[test]
fn changes_of_files_that_were_read_ahead_are_seen() {
    let Some((mut served, calls)) = serve_files() else { return };
    shell(&served.guest, "cat 10[0-2]");
    while !matches!(calls.recv_timeout(TIMEOUT).unwrap(), Call::Open { file, .. } if file.path.ends_with(b"106")) {}
    shell(&served.home, "printf +>>103; printf new >next; mv next 104");
    write_mapped(&read_write().open(served.home.join("105")).unwrap(), b"map");
    refresh(&mut served.orders);
    assert_eq!(shell(&served.guest, "printf own >106; cat 10[3-6]"), "103+newmapown");
}

#[test]
fn the_stores_of_a_new_writer_are_seen_before_its_marker() {
    let Some((served, _)) = serve_files() else { return };
    shell(&served.guest, "cat *");
    for name in (100..200).map(|name| name.to_string()) {
        let (writer, marker) = (read_write().open(served.home.join(&name)).unwrap(), format!("{name}.done"));
        write_mapped(&writer, b"map");
        fs::create_dir(served.home.join(&marker)).unwrap();
        assert_eq!(fs::create_dir(served.guest.join(&marker)).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(served.guest.join(&name)).unwrap(), "map");
    }
}

#[test]
fn the_close_of_a_warm_file_releases_its_lock() {
    let Some((served, _)) = serve_files() else { return };
    shell(&served.guest, "cat *; flock 3 3<100");
    shell(&served.home, "flock -w 20 100 true");
}

#[test]
fn changes_of_warm_files_by_another_link_are_seen() {
    let Some((mut served, _)) = serve_files() else { return };
    const SHOW: &str = "stat -c '%s %a %h %y %z' 10?; cat 10?";
    shell(&served.home, "ln 10? ..; ln 105 second");
    for change in ["printf +>>../100", "chmod 600 ../101", "rm ../102", "mv ../103 ../moved", "printf new 1<>../104"] {
        (0..2).for_each(|_| drop(shell(&served.guest, SHOW)));
        shell(&served.home, change);
        refresh(&mut served.orders);
        assert_eq!(shell(&served.guest, SHOW), shell(&served.home, SHOW), "after {change}");
    }
    for change in ["printf +>>second", "rm second"] {
        shell(&served.guest, change);
        assert_eq!(shell(&served.guest, SHOW), shell(&served.home, SHOW), "after {change}");
    }
}

#[test]
fn an_open_that_overtakes_a_close_finds_a_replaced_file() {
    if !nix::unistd::geteuid().is_root() {
        return println!("skipped: not root");
    }
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("file"), "old").unwrap();
    let trees = Trees::open(&[home.path().into()], Rights::of(&[std::process::id() as i32]).unwrap(), Arc::default()).unwrap();
    let call = |call| {
        let (tell, answer) = channel();
        trees.call(User { uid: 0, gid: 0 }, call, move |result| tell.send(result).unwrap());
        let Ok(Done::Tree(outcome)) = answer.recv().unwrap() else { panic!("no outcome") };
        outcome.result.unwrap()
    };
    let place = |path: &Path, call_for_it| {
        let Value::Attributes(attributes) = call(call_for_it) else { panic!("no attributes") };
        Place { inode: attributes.inode, path: path.as_os_str().as_encoded_bytes().into(), handle: None }
    };
    let folder = place(home.path(), Call::Root(home.path().as_os_str().as_encoded_bytes().into()));
    let file = place(&home.path().join("file"), Call::Look(Entry { folder, name: "file".into() }));
    let open = |handle| {
        call(Call::Open { file: file.clone(), flags: libc::O_RDONLY, handle, is_new: false, defers_close: false, is_read_ahead: false })
    };
    open(1);
    shell(home.path(), "printf new >next; mv next file");
    open(2);
    assert_eq!(call(Call::Read { handle: 2, offset: 0, bytes: 9 }), Value::Bytes("old".into()));
}
