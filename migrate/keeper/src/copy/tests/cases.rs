//! Situations that random trees do not reach.

use std::fs::File;
use std::os::unix::fs::{FileExt, chown};

use super::*;
use crate::copy::{Conflict, remove};

/// An original with the files `input` and `log`, and a job's copy of it.
struct Pair {
    local: PathBuf,
    copy: PathBuf,
    history: History,
}

impl Pair {
    fn new(top: &Path) -> Self {
        let [local, copy] = ["local", "copy"].map(|name| top.join(name));
        fs::create_dir(&local).unwrap();
        ["input", "log"].iter().for_each(|name| fs::write(local.join(name), "old").unwrap());
        Self { history: take(&local, &copy), local, copy }
    }

    fn job_logs(&self, text: &str) -> Bundle {
        fs::write(self.copy.join("log"), text).unwrap();
        bundle_of(&self.copy, self.history.clone())
    }

    fn fetch(&self, bundle: &Bundle) -> anyhow::Result<crate::copy::Outcome> {
        unpack(bundle, &Tree::directory(&self.local), MERGE)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.local.join("log")).unwrap()
    }
}

#[test]
fn a_file_that_changes_while_it_is_packed_is_read_again() {
    as_user(|top| {
        let pair = Pair::new(top);
        fs::remove_file(pair.copy.join("input")).unwrap();
        let log = pair.copy.join("log");
        // After the headers of the directory and the file, the data has been read.
        let bundle = with_fault(move |step| if step == 2 { fs::write(&log, "longer") } else { Ok(()) }, || pair.job_logs("new"));
        pair.fetch(&bundle).unwrap();
        assert_eq!(pair.log(), "longer");
    });
}

#[test]
fn a_damaged_archive_changes_nothing() {
    as_user(|top| {
        let pair = Pair::new(top);
        pair.job_logs("precious");
        let file = File::create_new(top.join("archive")).unwrap();
        let bundle = pack(&Tree::directory(&pair.copy), pair.history.clone(), file.try_clone().unwrap(), u64::MAX).unwrap();
        let bytes = fs::read(top.join("archive")).unwrap();
        file.write_all_at(b"?", bytes.windows(8).position(|part| part == b"precious").unwrap() as u64).unwrap();
        let before = snapshot(&pair.local);
        assert!(pair.fetch(&bundle).unwrap_err().to_string().contains("checksum"));
        assert_eq!(snapshot(&pair.local), before);
        file.write_all_at(b"??", bytes.len() as u64 - 30).unwrap();
        assert!(Bundle::open(&file).is_err());
    });
}

#[test]
fn an_edit_during_a_merge_is_kept() {
    as_user(|top| {
        let pair = Pair::new(top);
        let bundle = pair.job_logs("new");
        let log = pair.local.join("log");
        assert!(with_fault(move |step| if step == 0 { fs::write(&log, "edited") } else { Ok(()) }, || pair.fetch(&bundle)).is_err());
        assert!(pair.fetch(&bundle).unwrap_err().is::<Conflict>());
        assert_eq!(pair.log(), "edited");
    });
}

#[test]
fn the_files_of_a_failed_return_are_no_conflict() {
    as_user(|top| {
        let mut pair = Pair::new(top);
        let early = pair.job_logs("early");
        pair.history.record_return(early.manifest());
        pair.fetch(&early).unwrap();
        pair.fetch(&pair.job_logs("late")).unwrap();
        assert_eq!(pair.log(), "late");
    });
}

#[test]
fn a_repeat_keeps_the_local_mode_of_a_file_that_the_job_has_linked() {
    as_user(|top| {
        let pair = Pair::new(top);
        for (name, link) in [("input", "alias"), ("log", "before"), ("log", "next")] {
            fs::hard_link(pair.copy.join(name), pair.copy.join(link)).unwrap();
            chmod(&pair.local.join(name), 0o400);
        }
        for _ in 0..2 {
            pair.fetch(&pair.job_logs("new")).unwrap();
            assert_eq!(["input", "log"].map(|name| pair.local.join(name).metadata().unwrap().mode() & 0o777), [0o400; 2]);
        }
    });
}

#[test]
fn simultaneous_copies_take_turns() {
    let top = tempfile::tempdir_in("/dev/shm").unwrap();
    let pair = Pair::new(top.path());
    (0..100).for_each(|number| fs::write(pair.copy.join(number.to_string()), "result").unwrap());
    let bundle = pair.job_logs("new");
    let written =
        std::thread::scope(|scope| [(); 3].map(|()| scope.spawn(|| pair.fetch(&bundle).unwrap().written)).map(|it| it.join().unwrap()));
    assert_eq!(written.iter().sum::<usize>(), 101);
    assert_eq!(snapshot(&pair.local), snapshot(&pair.copy));
}

#[test]
fn holes_stay_holes() {
    as_user(|top| {
        let pair = Pair::new(top);
        let file = File::create(pair.copy.join("sparse")).unwrap();
        file.write_all_at(b"middle", 1 << 39).and_then(|()| file.set_len(1 << 40)).unwrap();
        drop(file);
        pair.fetch(&pair.job_logs("new")).unwrap();
        let [ours, theirs] = [&pair.local, &pair.copy].map(|dir| dir.join("sparse").metadata().unwrap());
        assert_eq!((ours.len(), ours.blocks()), (1 << 40, theirs.blocks()));
    });
}

#[test]
fn a_copy_is_removed_only_if_another_has_all_its_files() {
    as_user(|top| {
        let pair = Pair::new(top);
        let tree = Tree::directory(&pair.copy);
        chmod(&pair.copy, 0o555);
        let early = pair.job_logs("one");
        let late = pair.job_logs("two");
        assert!(!remove(&tree, early.manifest()).unwrap() && pair.copy.join("input").exists());
        assert!(remove(&tree, late.manifest()).unwrap() && !pair.copy.exists());
    });
}

#[test]
fn names_cannot_leave_the_tree() {
    let manifest = as_user(|top| Pair::new(top).job_logs("new").manifest().clone());
    assert!(manifest.is_confined());
    for name in ["..", "../x", "/x", "log/x", "absent/x", "./x"] {
        let mut wrong = manifest.clone();
        wrong.entries.insert(name.into(), manifest.entries.values().last().unwrap().clone());
        assert!(!wrong.is_confined(), "{name}");
    }
}

#[test]
fn the_user_reads_only_what_its_groups_allow() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: not root");
    }
    let top = tempfile::tempdir_in("/dev/shm").unwrap();
    chown(top.path(), None, Some(OTHER_GROUP)).unwrap();
    chmod(top.path(), 0o750);
    let packs = |groups: &[u32]| {
        let file = tempfile::tempfile().unwrap();
        User::new((USER, USER), Some(groups)).run(|| pack(&Tree::directory(top.path()), History::default(), file, u64::MAX)).is_ok()
    };
    assert!(packs(&[OTHER_GROUP]) && !packs(&[]));
}
