//! Real programs in a folder tree that is served: this process is home and guest at once, a fork of it serves.
//!
//! Needs root and /dev/fuse; says `skipped: why` otherwise.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mosix_files::protocol::{Done, receive, send};
use mosix_files::trees::protocol::{Call, User};
use mosix_files::trees::{Held, Rights, SpecialKind, SpecialLookup, Trees, has_news, locked_file};
use mosix_files::{Answer, Ask, Fence, Fragments, Hooks, Mount, Orders, ServedTrees, Server, What};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{ForkResult, fork};
use tempfile::TempDir;

/// A tree at home, and the same as the guest sees it.
struct Served {
    home: PathBuf,
    guest: PathBuf,
    orders: Orders,
    fence: Fence,
    dir: TempDir,
}

/// With the rights of a process.
fn serve_for(pid: i32, is_root: bool) -> Option<Served> {
    serve_group(pid, is_root, Arc::default())
}

fn serve_group(pid: i32, is_root: bool, held: Arc<Held>) -> Option<Served> {
    serve_observed(pid, is_root, held, |_| ())
}

fn serve_observed(pid: i32, is_root: bool, held: Arc<Held>, on_call: impl Fn(&Call) + Send + 'static) -> Option<Served> {
    let skip = |why: String| println!("skipped: {why}");
    if !nix::unistd::geteuid().is_root() {
        return {
            skip("not root".into());
            None
        };
    }
    // For this test's mounts.
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    let none: Option<&str> = None;
    nix::mount::mount(none, "/", none, nix::mount::MsFlags::MS_REC | nix::mount::MsFlags::MS_PRIVATE, none).unwrap();
    let (mount, device) = match Mount::make_for_trees() {
        Ok(made) => made,
        Err(error) => {
            return {
                skip(error.to_string());
                None
            };
        }
    };
    let dir = tempfile::tempdir().unwrap();
    let (home, place) = (dir.path().join("home"), dir.path().join("guest"));
    [&home, &place].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
    let (questions, mut answers) = UnixStream::pair().unwrap();
    let (ours, theirs) = UnixStream::pair().unwrap();
    let (fence, fenced) = Fence::new().unwrap();
    // SAFETY: the child uses only what glibc makes usable after fork(3), and never returns.
    match unsafe { fork() }.unwrap() {
        ForkResult::Child => {
            let system = mount.system().unwrap();
            let keep = [device.as_raw_fd(), system.as_raw_fd(), questions.as_raw_fd(), theirs.as_raw_fd()];
            let keep = [&keep[..], &fenced.descriptors()].concat();
            for fd in (3..1024).filter(|fd| !keep.contains(fd)) {
                // SAFETY: their owners are never used or dropped in this process, which ends by exit.
                unsafe { libc::close(fd) };
            }
            std::mem::forget((ours, answers, mount, fence));
            let trees = ServedTrees { device, system, folders: vec![home.display().to_string()], is_root, fence: fenced };
            let hooks = Hooks::default().on_special_file(Arc::new(refuse_held_names));
            let _ = Server::run(None, Some(trees), questions, theirs, Vec::new(), BTreeMap::new(), hooks);
            std::process::exit(0)
        }
        ForkResult::Parent { .. } => drop((device, questions, theirs, fenced)),
    }
    let trees = Arc::new(Trees::open(std::slice::from_ref(&home), Rights::of(&[pid]).unwrap(), held).unwrap());
    let writer = Arc::new(Mutex::new(answers.try_clone().unwrap()));
    std::thread::spawn(move || {
        let mut fragments = Fragments::default();
        while let Ok(ask) = receive(&mut answers) {
            let Some(Ask { id, what, .. }) = fragments.join(ask).unwrap() else { continue };
            let (writer, pusher) = (writer.clone(), trees.clone());
            let answer = move |result| {
                let mut writer = writer.lock().unwrap();
                pusher.push().into_iter().chain([Answer { id, result }]).for_each(|message| drop(send(&mut *writer, &message)));
            };
            let What::Tree(user, call) = what else {
                // This home does not delegate locks.
                assert!(matches!(what, What::Delegation(..)), "{what:?}");
                answer(Err(libc::EAGAIN));
                continue;
            };
            on_call(&call);
            match *call {
                Call::Await(after) => wait_for_news(trees.clone(), after, Box::new(answer)),
                call => trees.call(user, call, answer),
            }
        }
    });
    mount.attach(&place).unwrap();
    let mut orders = Orders::new(ours);
    orders.settle(&[]).unwrap();
    Some(Served { home, guest: place.join("0"), orders, fence, dir })
}

/// Fails the lookup of a special file, from another thread, while home has a file `NAME.held` beside it. The error tells its type.
fn refuse_held_names(lookup: SpecialLookup) {
    std::thread::spawn(move || match (lookup.path().with_extension("held").exists() && lookup.tid() != 0, lookup.kind()) {
        (false, _) => lookup.proceed(),
        (true, SpecialKind::Fifo) => lookup.fail(libc::EPIPE),
        (true, SpecialKind::Socket) => lookup.fail(libc::ENOTSOCK),
        (true, _) if lookup.rdev() == libc::makedev(1, 300) => lookup.fail(libc::ENODEV),
        (true, _) => lookup.fail(libc::EINVAL),
    });
}

type Tell = Box<dyn FnOnce(Result<Done, i32>) + Send>;

/// As the shim does it.
fn wait_for_news(trees: Arc<Trees>, after: u64, tell: Tell) {
    std::thread::spawn(move || {
        // A polled file is reported as changed each time.
        std::thread::sleep(Duration::from_millis(if trees.polls() { 100 } else { 2 }));
        let again = trees.clone();
        trees.call(User { uid: 0, gid: 0 }, Call::Check(after), move |answer| {
            if has_news(&answer) { tell(answer) } else { wait_for_news(again, after, tell) }
        });
    });
}

fn serve() -> Option<Served> {
    // As an ordinary user's, so that the kernel caches.
    serve_for(std::process::id() as i32, false)
}

fn shell(dir: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-c", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Whatever the programs of this may see, with inode numbers.
const LIST: &str = "find . -printf '%p %i %y %m %n %u %g %s %l %T@\\n' | sort; find . -type f | sort | xargs cat";

#[test]
fn what_programs_do_there_is_done_at_home() {
    let Some(Served { home, guest, orders: _orders, fence: _fence, dir: _dir }) = serve() else { return };
    shell(
        &guest,
        "mkdir -p a/b; echo one >a/one; echo two >>a/one; ln a/one a/b/hard; ln -s ../one a/b/soft; mv a/one a/b/moved; cp a/b/soft /dev/null || :
         chmod 640 a/b/moved; touch -d '2001-02-03 04:05:06.789' a/b/hard; mkfifo a/pipe; seq 100000 >big; truncate -s 12345 big; rm a/b/soft
         umask 077; echo x >private; mkdir closed; dd if=big of=copy bs=1000 2>/dev/null; rmdir a/none 2>/dev/null || :; cd a; echo relative >../here",
    );
    assert_eq!(shell(&guest, LIST), shell(&home, LIST));
    // From home's side, too, and at once for who asks before it looks.
    shell(&home, "mv a c; echo more >>here; rm big; echo new >big");
    assert_eq!(fs::metadata(home.join("private")).unwrap().mode() & 0o777, 0o600);
    assert_eq!(shell(&guest, "tar cf - copy | tar tf -"), "copy\n");
}

#[test]
fn who_is_told_of_a_change_sees_it() {
    let Some(Served { home, guest, mut orders, fence: _fence, dir: _dir }) = serve() else { return };
    let file = home.join("file");
    fs::write(&file, [0; 9000]).unwrap();
    let mut open = File::open(guest.join("file")).unwrap();
    let mut refresh = || {
        orders.refresh().unwrap();
        orders.is_refreshed(Duration::from_secs(20)).unwrap();
    };
    for round in 1..300_usize {
        // All within one step of the clock.
        OpenOptions::new().write(true).open(&file).unwrap().write_all_at(&round.to_le_bytes(), 4096).unwrap();
        File::options().append(true).open(&file).unwrap().write_all(b"x").unwrap();
        let (new, old) = (format!("new-{round}"), format!("new-{}", round - 1));
        let _ = fs::remove_file(home.join(&old));
        assert!(!guest.join(&new).exists());
        fs::write(home.join(&new), &new).unwrap();
        refresh();
        let mut bytes = [0; 8];
        open.read_exact_at(&mut bytes, 4096).unwrap();
        assert_eq!(usize::from_le_bytes(bytes), round);
        assert_eq!(open.seek(SeekFrom::End(0)).unwrap() as usize, 9000 + round);
        open.seek(SeekFrom::Start(8999)).unwrap();
        assert_eq!(open.read_to_end(&mut Vec::new()).unwrap(), round + 1);
        assert_eq!(fs::read_to_string(guest.join(&new)).unwrap(), new);
        assert_eq!(fs::read_to_string(guest.join(&old)).map_err(|error| error.kind()), Err(ErrorKind::NotFound));
    }
    // An open file survives its name, whoever takes that.
    fs::rename(&file, home.join("other")).unwrap();
    fs::write(&file, "another").unwrap();
    refresh();
    assert_eq!(open.metadata().unwrap().ino(), fs::metadata(home.join("other")).unwrap().ino());
    assert_eq!(fs::read_to_string(guest.join("file")).unwrap(), "another");
    fs::remove_file(home.join("other")).unwrap();
    refresh();
    open.seek(SeekFrom::Start(0)).unwrap();
    assert_eq!((open.read_to_end(&mut Vec::new()).unwrap(), open.metadata().unwrap().nlink()), (9299, 0));
    // Without being told, it takes a moment.
    fs::write(home.join("late"), "").unwrap();
    let started = Instant::now();
    while !guest.join("late").exists() {
        assert!(started.elapsed() < Duration::from_secs(20));
    }
}

#[test]
fn who_works_in_a_folder_that_is_renamed_goes_on() {
    let Some(Served { home, guest, mut orders, fence: _fence, dir: _dir }) = serve() else { return };
    shell(&home, "mkdir -p a/b; echo old >a/b/file");
    let mut work = Command::new("sh");
    work.args(["-c", "read go; cat file; echo new >other; ls; pwd -P >/dev/null"]).current_dir(guest.join("a/b"));
    let mut worker = work.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    shell(&home, "mv a c; rm -r c/none 2>/dev/null || :");
    orders.refresh().unwrap();
    orders.is_refreshed(Duration::from_secs(20)).unwrap();
    worker.stdin.take().unwrap().write_all(b"go\n").unwrap();
    let output = worker.wait_with_output().unwrap();
    assert_eq!(String::from_utf8(output.stdout).unwrap(), "old\nfile\nother\n");
    assert_eq!(fs::read_to_string(home.join("c/b/other")).unwrap(), "new\n");
}

#[test]
fn appends_from_both_sides_are_whole_and_locks_count_on_both() {
    let Some(Served { home, guest, orders: _orders, fence: _fence, dir: _dir }) = serve() else { return };
    const LINES: usize = 2000;
    let append = |path: PathBuf, name: &str| {
        let mut file = File::options().create(true).append(true).open(path).unwrap();
        (0..LINES).for_each(|line| file.write_all(format!("{name} {line}\n").as_bytes()).unwrap());
    };
    let add = |path: PathBuf| {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap();
        for _ in 0..300 {
            file.lock().unwrap();
            let mut bytes = [0; 8];
            let _ = file.read_at(&mut bytes, 0).unwrap();
            file.write_all_at(&(u64::from_le_bytes(bytes) + 1).to_le_bytes(), 0).unwrap();
            file.unlock().unwrap();
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| (append(home.join("log"), "home"), add(home.join("sum"))));
        append(guest.join("log"), "guest");
        add(guest.join("sum"));
    });
    let log = fs::read_to_string(home.join("log")).unwrap();
    for name in ["home", "guest"] {
        let own: Vec<String> = log.lines().filter(|line| line.starts_with(name)).map(str::to_owned).collect();
        assert_eq!(own, (0..LINES).map(|line| format!("{name} {line}")).collect::<Vec<_>>());
    }
    assert_eq!(log, fs::read_to_string(guest.join("log")).unwrap());
    assert_eq!(fs::read(home.join("sum")).unwrap(), 600_u64.to_le_bytes());
    // A process that has a lock is known by it.
    let file = File::open(guest.join("sum")).unwrap();
    let own = [std::process::id() as i32];
    assert_eq!(locked_file(&own), None);
    file.lock().unwrap();
    assert!(locked_file(&own).unwrap().ends_with("/sum") && File::open(home.join("sum")).unwrap().try_lock().is_err());
}

#[test]
fn each_lookup_of_a_special_file_is_reported() {
    let Some(Served { home, guest, orders: _orders, fence: _fence, dir: _dir }) = serve() else { return };
    shell(&home, "mknod device c 1 300; touch plain plain.held");
    std::os::unix::net::UnixListener::bind(home.join("socket")).unwrap();
    assert_eq!(shell(&guest, "mkfifo fifo; ls -l >/dev/null; stat -c '%F %Hr %Lr' device"), "character special file 1 300\n");
    for (name, errno) in [("fifo", libc::EPIPE), ("socket", libc::ENOTSOCK), ("device", libc::ENODEV)] {
        fs::metadata(guest.join(name)).unwrap();
        fs::write(home.join(name).with_extension("held"), "").unwrap();
        assert_eq!(fs::metadata(guest.join(name)).unwrap_err().raw_os_error(), Some(errno), "{name}");
    }
    fs::metadata(guest.join("plain")).unwrap();
}

#[test]
fn a_deleted_pipe_that_is_still_open_has_its_attributes() {
    let Some(Served { guest, orders: _orders, fence: _fence, dir: _dir, .. }) = serve() else { return };
    assert_eq!(shell(&guest, "mkfifo pipe; exec 3<>pipe; rm pipe; stat -L --cached=never -c '%F %h' /dev/fd/3"), "fifo 0\n");
}

#[test]
fn a_deleted_file_gives_back_its_space() {
    let Some(Served { home, guest, orders: _orders, fence: _fence, dir: _dir }) = serve() else { return };
    // Home's end is in this process.
    let is_held = || {
        let links = fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| fs::read_link(entry.unwrap().path()).ok());
        links.map(|link| link.display().to_string()).find(|link| link.starts_with(home.to_str().unwrap()) && link.ends_with("(deleted)"))
    };
    let is_let_go = || {
        let started = Instant::now();
        while let Some(held) = is_held() {
            assert!(started.elapsed() < Duration::from_secs(20), "{held}");
        }
    };
    let names = ["by the guest", "renamed over", "by home"];
    names.iter().for_each(|name| fs::write(home.join(name), name).unwrap());
    names.iter().for_each(|name| assert_eq!(fs::read_to_string(guest.join(name)).unwrap(), *name));
    fs::remove_file(guest.join("by the guest")).unwrap();
    fs::write(guest.join("new"), "new").unwrap();
    fs::rename(guest.join("new"), guest.join("renamed over")).unwrap();
    is_let_go();
    fs::remove_file(home.join("by home")).unwrap();
    is_let_go();
}

/// Ended when dropped.
struct Sleeper(Child);

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn the_guests_root_has_no_more_rights_than_its_user_at_home() {
    const USER: u32 = 12345;
    let sleeper = Command::new("sleep").arg("1000").uid(USER).gid(USER).spawn();
    let sleeper = Sleeper(sleeper.unwrap());
    std::thread::sleep(Duration::from_millis(50));
    let Some(Served { home, guest, orders: _orders, fence: _fence, dir: _dir }) = serve_for(sleeper.0.id() as i32, false) else { return };
    for (name, mode) in [("open", 0o777), ("closed", 0o700), ("listed", 0o755)] {
        fs::create_dir(home.join(name)).unwrap();
        fs::set_permissions(home.join(name), fs::Permissions::from_mode(mode)).unwrap();
        fs::write(home.join(name).join("file"), name).unwrap();
    }
    OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(home.join("listed/secret")).unwrap();
    let denied = |result: std::io::Result<String>| assert_eq!(result.unwrap_err().kind(), ErrorKind::PermissionDenied);
    fs::write(guest.join("open/mine"), "").unwrap();
    let made = fs::metadata(home.join("open/mine")).unwrap();
    assert_eq!((made.uid(), made.gid()), (USER, USER));
    denied(fs::read_to_string(guest.join("closed/file")));
    denied(fs::read_to_string(guest.join("listed/secret")));
    denied(fs::write(guest.join("listed/mine"), "").map(|()| String::new()));
    denied(fs::remove_file(guest.join("listed/file")).map(|()| String::new()));
    assert_eq!(fs::read_to_string(guest.join("listed/file")).unwrap(), "listed");
    // CRIU opens deleted files that it has made again. A file that was there before is not such a one.
    let write = |path: &Path| File::options().write(true).open(path).map(drop);
    File::options().write(true).create_new(true).mode(0o444).open(guest.join("open/restored")).unwrap();
    write(&guest.join("open/restored")).unwrap();
    File::options().read(true).custom_flags(libc::O_CREAT).open(guest.join("listed/file")).unwrap();
    assert_eq!(write(&guest.join("listed/file")).unwrap_err().kind(), ErrorKind::PermissionDenied);
    // A folder that is closed to all is closed to who has been there, too.
    fs::create_dir(guest.join("open/own")).unwrap();
    fs::write(guest.join("open/own/file"), "own").unwrap();
    let read = || fs::read_to_string(guest.join("open/own/file"));
    assert_eq!(read().unwrap(), "own");
    for by in [&guest, &home] {
        let set = |mode| fs::set_permissions(by.join("open/own"), fs::Permissions::from_mode(mode)).unwrap();
        let wait_until = |allowed: bool| {
            let started = Instant::now();
            while read().is_ok() != allowed {
                assert!(started.elapsed() < Duration::from_secs(20), "{allowed}: {:?}", read());
            }
        };
        set(0);
        wait_until(false);
        set(0o755);
        wait_until(true);
    }
}

#[test]
fn what_is_written_anew_is_at_home_before_anybody_can_hear_of_it() {
    let Some(Served { home, guest, orders: _orders, mut fence, dir: _dir }) = serve() else { return };
    let patience = Duration::from_secs(20);
    for round in 0..200 {
        let (name, text) = (format!("new {round}"), format!("{round} ").repeat(round));
        let mut open = File::create(guest.join(&name)).unwrap();
        assert!(home.join(&name).exists(), "a name is there at once");
        open.write_all(text.as_bytes()).unwrap();
        open.set_permissions(fs::Permissions::from_mode(0o600)).unwrap();
        // By the agent, by a system call that asks for more, by closing or synchronizing it.
        match round % 4 {
            0 => fence.pass(patience).unwrap(),
            1 => assert_eq!(fs::metadata(guest.join(&name)).unwrap().ino(), fs::metadata(home.join(&name)).unwrap().ino()),
            2 => drop(open),
            _ => open.sync_data().unwrap(),
        }
        let found = fs::metadata(home.join(&name)).unwrap();
        assert_eq!((fs::read_to_string(home.join(&name)).unwrap(), found.mode() & 0o777), (text.clone(), 0o600));
        assert_eq!(fs::read_to_string(guest.join(&name)).unwrap(), text);
    }
    // In the order in which it was done, from two sides.
    let mut open = File::create(guest.join("both")).unwrap();
    open.write_all(b"guest").unwrap();
    fence.pass(patience).unwrap();
    OpenOptions::new().append(true).open(home.join("both")).unwrap().write_all(b" home").unwrap();
    let started = Instant::now();
    while open.metadata().unwrap().len() != 10 {
        assert!(started.elapsed() < patience);
    }
    open.set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
    assert_eq!(fs::read_to_string(guest.join("both")).unwrap(), "guest home");
    // Nobody need ask for it.
    open.write_all(b" again").unwrap();
    let started = Instant::now();
    while fs::read_to_string(home.join("both")).unwrap() != "guest again" {
        assert!(started.elapsed() < patience);
    }
}

#[test]
fn who_only_watches_files_at_home_sees_writes_in_their_order() {
    let Some(Served { home, guest, orders: _orders, fence: _fence, dir: _dir }) = serve() else { return };
    let names = ["a log", "a table", "another log"];
    names.iter().for_each(|name| fs::write(home.join(name), "old ").unwrap());
    let add = |name| OpenOptions::new().append(true).open(guest.join(name)).unwrap();
    let [mut first, mut last] = [add(names[0]), add(names[2])];
    let table = OpenOptions::new().write(true).open(guest.join(names[1])).unwrap();
    let writer = std::thread::spawn(move || {
        for count in 0..20_000u64 {
            first.write_all(b"x").unwrap();
            table.write_all_at(b"x", 4 + count).unwrap();
            last.write_all(b"x").unwrap();
        }
        // A name is there at once, and so is all that was written before.
        File::create(guest.join("done")).unwrap();
    });
    let length = |name| fs::metadata(home.join(name)).unwrap().len() - 4;
    let mut looks = 0;
    while !writer.is_finished() {
        // A length is never half written, as contents can be. What was written last is looked at first.
        let [last, table, first] = [names[2], names[1], names[0]].map(length);
        assert!(last <= table && table <= first, "{last} {table} {first}: a later write came before an earlier one");
        looks += 1;
        if home.join("done").exists() {
            assert_eq!(names.map(length), [20_000; 3]);
        }
    }
    writer.join().unwrap();
    assert!(looks > 0);
}

#[test]
fn who_writes_anew_is_told_that_home_could_not() {
    let Some(Served { home, guest, orders: _orders, mut fence, dir: _dir }) = serve() else { return };
    // Home's end is in this process: it cannot make large files.
    const MOST: u64 = 1 << 20;
    // SAFETY: ignoring a signal runs no code.
    unsafe { nix::sys::signal::signal(nix::sys::signal::SIGXFSZ, nix::sys::signal::SigHandler::SigIgn) }.unwrap();
    let (_, hard) = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_FSIZE).unwrap();
    nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_FSIZE, MOST, hard).unwrap();
    let run =
        |script: &str| Command::new("sh").args(["-c", &format!("ulimit -S -f unlimited; {script}")]).current_dir(&guest).output().unwrap();
    for script in
        ["head -c 3000000 /dev/zero >large", "dd if=/dev/zero of=sparse bs=1 seek=2000000 count=1", "head -c 1048577 /dev/zero >one"]
    {
        let output = run(script);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("File too large"), "{script}: {output:?}");
    }
    assert!(fs::metadata(home.join("large")).unwrap().len() <= MOST);
    assert!(run("echo small >small").status.success());
    assert!(fence.is_whole(Duration::from_secs(20)).unwrap());
}

#[test]
fn an_open_file_keeps_its_path_while_others_work_beside_it() {
    let Some(Served { home, guest, mut orders, fence: _fence, dir: _dir }) = serve() else { return };
    let mut refresh = || {
        orders.refresh().unwrap();
        orders.is_refreshed(Duration::from_secs(20)).unwrap();
    };
    fs::write(home.join("mine"), "mine").unwrap();
    let open = File::open(guest.join("mine")).unwrap();
    assert!(!guest.join("later").exists());
    // More than home reports of a folder to a guest that uses no files.
    std::thread::sleep(Duration::from_millis(5100));
    (0..300).for_each(|name| fs::write(home.join(name.to_string()), "").unwrap());
    refresh();
    fs::write(home.join("later"), "").unwrap();
    refresh();
    assert!(guest.join("later").exists());
    let path = || fs::read_link(format!("/proc/self/fd/{}", open.as_raw_fd())).unwrap();
    assert!(guest.join("299").exists() && path() == guest.join("mine"));
    fs::remove_file(home.join("mine")).unwrap();
    refresh();
    assert!(!guest.join("mine").exists() && path() != guest.join("mine"));
}

mod faults;
mod mappings;
mod warm_files;
