//! Home's end of an environment with two jobs, without a holder.
//!
//! Needs root; says `skipped: why` otherwise.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::mpsc::channel;

use mosix_files::protocol::{Done, Lock, Owner};
use mosix_files::trees::protocol::{Call, Changes, Entry, Place, User, Value};
use mosix_files::trees::{Rights, Trees};
use tempfile::TempDir;

const ROOT: User = User { uid: 0, gid: 0 };

struct Home {
    dir: TempDir,
    environment: Trees,
    jobs: [Trees; 2],
}

impl Home {
    /// Its directory has the file `data`.
    fn new() -> Option<Self> {
        if !nix::unistd::geteuid().is_root() {
            println!("skipped: not root");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("data"), "text").unwrap();
        let rights = Rights::of(&[std::process::id().cast_signed()]).unwrap();
        let environment = Trees::open(&[dir.path().to_owned()], rights, Arc::default()).unwrap();
        let jobs = [(); 2].map(|()| environment.join(Arc::default()).unwrap());
        Some(Self { dir, environment, jobs })
    }

    fn entry(&self) -> Entry {
        let path = self.dir.path().as_os_str().as_bytes().to_vec();
        let Ok(Value::Attributes(root)) = value(&self.environment, Call::Root(path.clone())) else { panic!("no root") };
        Entry { folder: Place { inode: root.inode, path, handle: None }, name: b"data".into() }
    }

    fn place(&self, handle: Option<u64>) -> Place {
        let Ok(Value::Attributes(found)) = value(&self.environment, Call::Look(self.entry())) else { panic!("no file") };
        Place { inode: found.inode, path: self.dir.path().join("data").as_os_str().as_bytes().to_vec(), handle }
    }

    fn open(&self, job: &Trees, handle: u64, flags: i32) -> Result<(), i32> {
        value(job, Call::Open { file: self.place(None), flags, handle, is_new: false, defers_close: false, is_read_ahead: false }).map(drop)
    }

    fn contents(&self) -> String {
        fs::read_to_string(self.dir.path().join("data")).unwrap()
    }
}

fn call(trees: &Trees, call: Call) -> Result<Done, i32> {
    let (tell, told) = channel();
    trees.call(ROOT, call, move |result| tell.send(result).unwrap());
    told.recv().unwrap()
}

fn value(trees: &Trees, asked: Call) -> Result<Value, i32> {
    match call(trees, asked)? {
        Done::Tree(outcome) => outcome.result,
        other => panic!("{other:?}"),
    }
}

fn append(trees: &Trees, handle: u64) -> Result<(), i32> {
    value(trees, Call::Write { handle, offset: None, bytes: b"+".into() }).map(drop)
}

#[test]
fn the_end_of_a_job_closes_its_files_and_no_others() {
    let Some(home) = Home::new() else { return };
    let [ended, sibling] = &home.jobs;
    home.open(ended, 1, libc::O_WRONLY | libc::O_APPEND).unwrap();
    home.open(sibling, 2, libc::O_WRONLY | libc::O_APPEND).unwrap();
    // The environment sends the queued writes of all jobs.
    assert_eq!([1, 2].map(|handle| append(&home.environment, handle)), [Ok(()), Ok(())]);
    ended.close();
    assert_eq!([1, 2].map(|handle| append(&home.environment, handle)), [Err(libc::EBADF), Ok(())]);
    assert_eq!((append(sibling, 2), home.contents().as_str()), (Ok(()), "text++++"));
}

#[test]
fn a_job_that_has_ended_changes_nothing() {
    let Some(home) = Home::new() else { return };
    let [ended, _] = &home.jobs;
    ended.close();
    assert_eq!(home.open(ended, 1, libc::O_WRONLY | libc::O_TRUNC), Err(libc::ESRCH));
    assert_eq!(value(ended, Call::Remove { entry: home.entry(), is_folder: false }), Err(libc::ESRCH));
    assert_eq!(home.contents(), "text");
}

#[test]
fn the_locks_of_jobs_exclude_each_other_and_end_with_their_job() {
    for owner in [Owner::Flock, Owner::Description, Owner::Process(7)] {
        let Some(home) = Home::new() else { return };
        let [first, second] = &home.jobs;
        let lock = |job, handle| call(job, Call::Lock { handle, lock: Lock { owner, kind: libc::F_WRLCK as i16, start: 0, length: 0 } });
        home.open(first, 1, libc::O_RDWR).unwrap();
        home.open(second, 2, libc::O_RDWR).unwrap();
        assert_eq!((lock(first, 1).map(drop), lock(second, 2).map(drop)), (Ok(()), Err(libc::EAGAIN)), "{owner:?}");
        first.close();
        assert_eq!(lock(second, 2).map(drop), Ok(()), "{owner:?}");
    }
}

#[test]
fn a_job_truncates_a_file_that_a_sibling_only_reads() {
    let Some(home) = Home::new() else { return };
    let [reader, truncating] = &home.jobs;
    home.open(reader, 1, libc::O_RDONLY).unwrap();
    let changes = Changes { size: Some(2), ..Changes::default() };
    value(truncating, Call::Set { file: home.place(Some(1)), changes }).unwrap();
    assert_eq!(home.contents(), "te");
}
