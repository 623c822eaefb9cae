//! Real programs on files that are served: this process is home and guest at once, a fork of it serves.
//!
//! Needs root and /dev/fuse; says `skipped: why` otherwise.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mosix_files::protocol::{Done, UserCall, Versions, receive, send};
use mosix_files::{Answer, Ask, Fragments, Hooks, Mount, Orders, Originals, Placed, Server, Shown, What, execute};
use nix::poll::{PollFd, PollFlags};
use nix::unistd::{ForkResult, fork};

/// The description at home, and the same as the guest has it.
struct Served {
    home: File,
    guest: File,
    /// Files that the guest has closed.
    closed: Receiver<u16>,
    orders: Orders,
    /// How often it has read.
    reads: Arc<AtomicUsize>,
}

fn serve(home: File, stream: bool, access: i32) -> Option<Served> {
    serve_by(home, Shown { stream, access, ..SHOWN }, None)
}

const SHOWN: Shown =
    Shown { file: 3, node: 3, stream: false, access: libc::O_RDWR, cached: false, write_behind: false, in_home_tree: false, inode: 77 };

/// With the guest's kernel caching it.
fn serve_cached(home: File) -> Option<(Served, Arc<Originals>)> {
    let originals = Arc::new(Originals::watch(&[(3, home.as_fd())]).unwrap());
    serve_by(home, Shown { cached: true, ..SHOWN }, Some(originals.clone())).map(|served| (served, originals))
}

fn serve_by(home: File, shown: Shown, originals: Option<Arc<Originals>>) -> Option<Served> {
    serve_with(home, shown, originals, None)
}

/// With home's own file, `own`, the guest is there.
fn serve_with(home: File, shown: Shown, originals: Option<Arc<Originals>>, own: Option<File>) -> Option<Served> {
    if !nix::unistd::geteuid().is_root() {
        println!("skipped: not root");
        return None;
    }
    let (mount, device) = match Mount::make() {
        Ok(made) => made,
        Err(error) => {
            println!("skipped: {error}");
            return None;
        }
    };
    let (questions, mut answers) = UnixStream::pair().unwrap();
    let (ours, theirs) = UnixStream::pair().unwrap();
    // SAFETY: the child uses only what glibc makes usable after fork(3), and never returns.
    match unsafe { fork() }.unwrap() {
        ForkResult::Child => {
            // It must not hold home's files open.
            let keep = [device.as_raw_fd(), questions.as_raw_fd(), theirs.as_raw_fd(), own.as_ref().map_or(-1, AsRawFd::as_raw_fd)];
            for fd in (3..1024).filter(|fd| !keep.contains(fd)) {
                // SAFETY: their owners are never used or dropped in this process, which ends by exit.
                unsafe { libc::close(fd) };
            }
            std::mem::forget((ours, answers, home, mount, originals));
            let _ = Server::run(
                Some(device),
                None,
                questions,
                theirs,
                vec![shown],
                own.into_iter().map(|own| (3, own)).collect(),
                Hooks::default(),
            );
            std::process::exit(0)
        }
        ForkResult::Parent { .. } => drop((device, questions, theirs, own)),
    }
    let (tell, closed) = channel();
    let description = home.try_clone().unwrap();
    let reads = Arc::new(AtomicUsize::new(0));
    let counted = reads.clone();
    let writer = Arc::new(Mutex::new(answers.try_clone().unwrap()));
    std::thread::spawn(move || {
        let mut fragments = Fragments::default();
        while let Ok(ask) = receive(&mut answers) {
            let Some(Ask { id, file, what }) = fragments.join(ask).unwrap() else { continue };
            let (writer, description, tell) = (writer.clone(), description.try_clone().unwrap(), tell.clone());
            let originals = originals.clone();
            counted.fetch_add(usize::from(matches!(what, What::Read { .. })), Ordering::SeqCst);
            std::thread::spawn(move || {
                let result = match what {
                    What::Close => tell.send(file).map(|()| Done::Nothing).map_err(|_| libc::EIO),
                    What::Await { events } => {
                        let mut fds = [PollFd::new(description.as_fd(), PollFlags::from_bits_truncate(events))];
                        let _ = nix::poll::poll(&mut fds, 10_000u16);
                        Ok(Done::Events(events))
                    }
                    // This home always has space to spare, and its user may not open the file again.
                    What::As(_, UserCall::GetAttribute(name)) if name == b"trusted.mosix.spare" => {
                        Ok(Done::Bytes(u64::MAX.to_le_bytes().into()))
                    }
                    What::As(..) => Err(libc::EACCES),
                    what => match &originals {
                        Some(originals) => answer_cached(originals, description, what),
                        None => execute(&description, &what),
                    },
                };
                let _ = send(&mut *writer.lock().unwrap(), &Answer { id, result });
            });
        }
    });
    let first = mount.open(3).unwrap();
    // As CRIU does it.
    let path = format!("/proc/self/fd/{}", first.as_raw_fd());
    let guest = File::options().read(shown.access != libc::O_WRONLY).write(shown.access != libc::O_RDONLY).open(path).unwrap();
    drop(first);
    let mut orders = Orders::new(ours);
    let placed = Placed { file: 3, pid: std::process::id() as i32, fd: guest.as_raw_fd(), anew: false, locks: false };
    orders.settle(&[placed]).unwrap();
    Some(Served { home, guest, closed, orders, reads })
}

/// As the shim does it.
fn answer_cached(originals: &Originals, description: File, what: What) -> Result<Done, i32> {
    let versions = |stat| Done::Versions(Versions { stat, ..originals.versions() });
    match what {
        What::Write { .. } | What::Truncate { .. } => originals.write(3, Arc::new(description), what),
        What::Check => Ok(versions(None)),
        What::AwaitChange { newest } => {
            while originals.versions().newest() <= newest {
                std::thread::sleep(Duration::from_millis(1));
            }
            Ok(versions(None))
        }
        What::LockAndCheck(lock) => {
            execute(&description, &What::Lock(lock))?;
            let versions = originals.versions();
            let Ok(Done::Stat(stat)) = execute(&description, &What::Stat) else { return Err(libc::EIO) };
            Ok(Done::Versions(Versions { stat: Some(stat), ..versions }))
        }
        what => execute(&description, &what),
    }
}

fn run(program: &str, arguments: &[&str], input: &File) -> String {
    let output = Command::new(program).args(arguments).stdin(Stdio::from(OwnedFd::from(input.try_clone().unwrap()))).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn readers_here_and_there_share_one_position() {
    let mut file = tempfile::tempfile().unwrap();
    let lines: String = (0..1000).map(|number| format!("{number}\n")).collect();
    file.write_all(lines.as_bytes()).unwrap();
    file.rewind().unwrap();
    let Some(Served { mut home, mut guest, orders: _server, closed: _closed, .. }) = serve(file, false, libc::O_RDWR) else { return };
    // It reads far more, and goes back.
    assert_eq!(run("head", &["-n", "2"], &guest), "0\n1\n");
    assert_eq!(run("head", &["-n", "1"], &home), "2\n");
    assert_eq!(run("sh", &["-c", "read -r line; echo $line; head -n 1 /dev/stdin; head -n 1"], &guest), "3\n0\n4\n");
    let mut buffer = [0; 2];
    std::os::unix::fs::FileExt::read_exact_at(&guest, &mut buffer, 0).unwrap();
    assert_eq!(&buffer, b"0\n");
    home.read_exact(&mut buffer).unwrap();
    assert_eq!(&buffer, b"5\n", "pread(2) leaves the position");
    guest.seek(SeekFrom::End(0)).unwrap();
    guest.write_all(b"end\n").unwrap();
    assert_eq!(home.stream_position().unwrap(), lines.len() as u64 + 4);
    assert_eq!(guest.metadata().unwrap().len(), lines.len() as u64 + 4);
    guest.set_len(3).unwrap();
    assert_eq!(home.metadata().unwrap().len(), 3);
}

#[test]
fn who_appends_to_what_others_have_appended_reads_where_it_wants() {
    let dir = tempfile::tempdir().unwrap();
    let open = || File::options().read(true).append(true).create(true).open(dir.path().join("log")).unwrap();
    let Some(Served { mut guest, orders: _server, closed: _closed, .. }) = serve(open(), false, libc::O_RDWR) else { return };
    nix::fcntl::fcntl(&guest, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_APPEND)).unwrap();
    guest.write_all(b"0123456789").unwrap();
    open().write_all(b"abcdefghij").unwrap();
    // The guest's kernel does not know of these.
    guest.write_all(b"ABCDEFGHIJ").unwrap();
    guest.seek(SeekFrom::Start(12)).unwrap();
    let mut bytes = [0; 5];
    guest.read_exact(&mut bytes).unwrap();
    assert_eq!(&bytes, b"cdefg");
}

#[test]
fn an_output_goes_home_in_order_and_is_there_when_somebody_looks() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("out");
    let output = Shown { access: libc::O_WRONLY, write_behind: true, ..SHOWN };
    let Some(Served { mut home, mut guest, orders: _server, closed: _closed, .. }) = serve_by(File::create(&path).unwrap(), output, None)
    else {
        return;
    };
    let lines: String = (0..20_000).map(|number| format!("{number}\n")).collect();
    guest.write_all(b"????\n").unwrap();
    lines.split_inclusive('\n').for_each(|line| guest.write_all(line.as_bytes()).unwrap());
    guest.write_all(&vec![b'.'; 3_000_000]).unwrap();
    assert_eq!((guest.metadata().unwrap().len(), guest.metadata().unwrap().ino()), (lines.len() as u64 + 3_000_005, output.inode));
    // As who writes a header last, and leaves the position there.
    guest.rewind().unwrap();
    guest.write_all(b"head").unwrap();
    run("true", &[], &guest);
    assert_eq!(home.stream_position().unwrap(), 4);
    home.write_all(b"!").unwrap();
    // CRIU maps it to see whether it is a program, and ends if that fails.
    let again = File::open(format!("/proc/self/fd/{}", guest.as_raw_fd())).unwrap();
    assert!((&again).read(&mut [0; 4]).is_err());
    // SAFETY: it is mapped anywhere, and the first byte is there; it ends with this process.
    let first = unsafe { *libc::mmap(std::ptr::null_mut(), 4096, libc::PROT_READ, libc::MAP_PRIVATE, again.as_raw_fd(), 0).cast::<u8>() };
    assert_eq!(first, 0);
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(text.starts_with("head!") && text[5..].starts_with(&lines) && text.len() == lines.len() + 3_000_005);
}

#[test]
fn who_writes_to_a_full_disk_learns_of_it_later_but_in_any_case() {
    let output = Shown { access: libc::O_WRONLY, write_behind: true, ..SHOWN };
    let full = File::options().write(true).open("/dev/full").unwrap();
    let Some(Served { home: _home, mut guest, orders: _server, closed: _closed, .. }) = serve_by(full, output, None) else { return };
    let is_full = |result: std::io::Result<()>| result.unwrap_err().raw_os_error() == Some(libc::ENOSPC);
    guest.write_all(b"lost").unwrap();
    assert!(is_full(guest.sync_all()));
    guest.write_all(b"lost").unwrap();
    assert!(guest.metadata().is_ok() && is_full(guest.write_all(b"not taken")));
    assert!(is_full(guest.sync_all()));
    // More than may wait, and than the kernel writes at a time.
    assert!(is_full(guest.write_all(&vec![0; 3_000_000])));
}

#[test]
fn the_ends_of_a_pipe_wait_and_end_as_at_home() {
    let (reader, writer) = nix::unistd::pipe2(nix::fcntl::OFlag::O_NONBLOCK | nix::fcntl::OFlag::O_CLOEXEC).unwrap();
    let Some(Served { home: _home, mut guest, orders: _server, closed: _closed, .. }) = serve(reader.into(), true, libc::O_RDONLY) else {
        return;
    };
    let mut writer = File::from(writer);
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            let mut bytes = [0; 10];
            let count = guest.read(&mut bytes).unwrap();
            bytes[..count].to_vec()
        });
        // It waits, and is woken.
        std::thread::sleep(Duration::from_millis(30));
        writer.write_all(b"token").unwrap();
        assert_eq!(reading.join().unwrap(), b"token");
    });
    assert!(guest.stream_position().is_err(), "a pipe has no position");
    let mut fds = [PollFd::new(guest.as_fd(), PollFlags::POLLIN)];
    assert_eq!(nix::poll::poll(&mut fds, 20u16), Ok(0));
    std::thread::scope(|scope| {
        let polling = scope.spawn(|| nix::poll::poll(&mut fds, 20_000u16));
        std::thread::sleep(Duration::from_millis(30));
        writer.write_all(b"x").unwrap();
        assert_eq!(polling.join().unwrap(), Ok(1));
    });
    drop(writer);
    assert_eq!(guest.read_to_end(&mut Vec::new()).unwrap(), 1);
}

#[test]
fn who_waits_for_a_pipe_keeps_nobody_and_writes_all() {
    let (reader, writer) = nix::unistd::pipe2(nix::fcntl::OFlag::O_NONBLOCK | nix::fcntl::OFlag::O_CLOEXEC).unwrap();
    // As a shell does it that counts its jobs: both ends are one description.
    let both = std::fs::OpenOptions::new().read(true).write(true).open(format!("/proc/self/fd/{}", reader.as_raw_fd())).unwrap();
    nix::fcntl::fcntl(&both, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK)).unwrap();
    let Some(Served { home: _home, guest, orders: _server, closed: _closed, .. }) = serve(both, true, libc::O_RDWR) else { return };
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| (&guest).read(&mut [0; 10]).unwrap());
        std::thread::sleep(Duration::from_millis(30));
        (&guest).write_all(b"token").unwrap();
        assert_eq!(reading.join().unwrap(), 5);
    });
    // More than fits, by one call.
    const MUCH: usize = 100_000;
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| (&guest).write(&[7; MUCH]).unwrap());
        let (mut reader, mut read) = (File::from(reader), 0);
        while read < MUCH {
            match reader.read(&mut [0; 5000]) {
                Ok(count) => read += count,
                Err(_) => std::thread::sleep(Duration::from_millis(1)),
            }
        }
        assert_eq!(writing.join().unwrap(), MUCH);
    });
    drop(writer);
}

#[test]
fn locks_of_the_guest_are_locks_at_home() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let other = file.reopen().unwrap();
    let Some(Served { home: _home, guest, closed, orders: _server, .. }) = serve(file.reopen().unwrap(), false, libc::O_RDWR) else {
        return;
    };
    guest.lock().unwrap();
    assert!(other.try_lock().is_err());
    guest.unlock().unwrap();
    other.lock().unwrap();
    assert!(guest.try_lock().is_err());
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| guest.lock());
        std::thread::sleep(Duration::from_millis(30));
        assert!(!waiting.is_finished());
        other.unlock().unwrap();
        waiting.join().unwrap().unwrap();
    });
    assert!(other.try_lock().is_err());
    drop(guest);
    assert_eq!(closed.try_recv(), Ok(3), "told before the file is closed");
}

/// The number at the beginning of a file.
fn number(file: &File) -> u64 {
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, 0).unwrap();
    u64::from_le_bytes(bytes)
}

#[test]
fn what_is_cached_is_read_once_and_never_old_under_a_lock() {
    let dir = tempfile::tempdir().unwrap();
    let open = || File::options().read(true).write(true).create(true).truncate(false).open(dir.path().join("cached")).unwrap();
    let other = open();
    other.write_all_at(&[1; 100_000], 0).unwrap();
    let Some((Served { home: _home, mut guest, closed: _closed, orders: _server, reads }, _)) = serve_cached(open()) else { return };
    let mut text = Vec::new();
    guest.read_to_end(&mut text).unwrap();
    assert!(text == [1; 100_000]);
    assert_eq!(guest.stream_position().unwrap(), 100_000);
    let before = reads.load(Ordering::SeqCst);
    for round in 0..200 {
        assert_eq!(guest.read_at(&mut [0; 5000], round * 77).unwrap(), 5000);
        guest.write_all_at(&[2; 10], 50_000).unwrap();
        guest.lock_shared().unwrap();
        guest.unlock().unwrap();
    }
    assert_eq!(reads.load(Ordering::SeqCst), before, "neither its own writes nor its locks make it read again");
    for round in 0..500u64 {
        other.lock().unwrap();
        other.write_all_at(&round.to_le_bytes(), 0).unwrap();
        // It grows and shrinks, too.
        other.set_len(100_000 + round % 7 * 3000).unwrap();
        other.unlock().unwrap();
        guest.lock().unwrap();
        assert_eq!((number(&guest), guest.metadata().unwrap().len()), (round, 100_000 + round % 7 * 3000));
        let length = guest.read_at(&mut [0; 30_000], 90_000).unwrap();
        assert_eq!(length as u64, 10_000 + round % 7 * 3000);
        guest.unlock().unwrap();
    }
}

#[test]
fn a_guest_at_home_uses_its_files_without_asking() {
    let dir = tempfile::tempdir().unwrap();
    let open = || File::options().read(true).write(true).create(true).truncate(false).open(dir.path().join("own")).unwrap();
    let other = open();
    for cached in [false, true] {
        other.set_len(0).unwrap();
        other.write_all_at(b"one two three", 0).unwrap();
        let home = open();
        let own = if cached { open() } else { home.try_clone().unwrap() };
        let originals = cached.then(|| Arc::new(Originals::watch(&[(3, home.as_fd())]).unwrap()));
        let shown = Shown { cached, write_behind: !cached, ..SHOWN };
        let Some(Served { mut home, mut guest, closed, orders: _server, reads }) = serve_with(home, shown, originals, Some(own)) else {
            return;
        };
        let mut word = [0; 4];
        guest.read_exact(&mut word).unwrap();
        assert_eq!(&word, b"one ");
        if !cached {
            home.read_exact(&mut word).unwrap();
            assert_eq!(&word, b"two ", "they share the position");
        }
        // Each sees at once what the other does, without a lock.
        for round in 0..100u8 {
            other.write_all_at(&[round; 4], 4).unwrap();
            other.set_len(20 + u64::from(round)).unwrap();
            guest.read_exact_at(&mut word, 4).unwrap();
            assert_eq!((word, guest.metadata().unwrap().len()), ([round; 4], 20 + u64::from(round)));
            guest.write_all_at(&[round; 4], 0).unwrap();
            other.read_exact_at(&mut word, 0).unwrap();
            assert_eq!(word, [round; 4]);
        }
        guest.lock().unwrap();
        assert!(other.try_lock().is_err(), "locks are home's");
        guest.unlock().unwrap();
        assert_eq!(guest.seek(SeekFrom::End(0)).unwrap(), 119);
        drop(guest);
        assert_eq!((closed.try_recv(), reads.load(Ordering::SeqCst)), (Ok(3), 0));
        assert_eq!(home.stream_position().unwrap(), 119);
    }
}

#[test]
fn two_who_add_under_a_lock_lose_nothing() {
    const EACH: u64 = 300;
    let dir = tempfile::tempdir().unwrap();
    let open = || File::options().read(true).write(true).create(true).truncate(false).open(dir.path().join("sum")).unwrap();
    let other = open();
    other.write_all_at(&[0; 8], 0).unwrap();
    let Some((Served { home: _home, guest, closed: _closed, orders: _server, .. }, _)) = serve_cached(open()) else { return };
    let add = |file: &File| {
        for _ in 0..EACH {
            file.lock().unwrap();
            file.write_all_at(&(number(file) + 1).to_le_bytes(), 0).unwrap();
            file.unlock().unwrap();
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| add(&other));
        add(&guest);
    });
    assert_eq!((number(&other), number(&guest)), (2 * EACH, 2 * EACH));
}

#[test]
fn who_is_told_of_a_change_sees_it_and_others_soon_do() {
    let dir = tempfile::tempdir().unwrap();
    let open = || File::options().read(true).write(true).create(true).truncate(false).open(dir.path().join("told")).unwrap();
    let other = open();
    other.write_all_at(&[0; 8], 0).unwrap();
    let Some((Served { home: _home, guest, closed: _closed, mut orders, .. }, _)) = serve_cached(open()) else { return };
    for round in 1..500u64 {
        other.write_all_at(&round.to_le_bytes(), 0).unwrap();
        orders.refresh().unwrap();
        orders.is_refreshed(Duration::from_secs(20)).unwrap();
        assert_eq!(number(&guest), round);
    }
    other.write_all_at(&[9; 8], 0).unwrap();
    while number(&guest) != u64::from_le_bytes([9; 8]) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Says by a mapping that it has seen what the other has written, who answers by standard error.
const MAPPER: &str = r#"
import fcntl, mmap, os
file = mmap.mmap(0, 8192)
for round in range(1, 50):
    fcntl.flock(0, fcntl.LOCK_EX)
    assert file[1] == round - 1, (file[1], round)
    file[0] = round
    fcntl.flock(0, fcntl.LOCK_UN)
    print(round, flush=True)
    os.read(2, 1)
"#;

#[test]
fn what_is_written_by_a_mapping_is_at_home_when_the_lock_ends() {
    let dir = tempfile::tempdir().unwrap();
    let open = || File::options().read(true).write(true).create(true).truncate(false).open(dir.path().join("mapped")).unwrap();
    let other = open();
    other.write_all_at(&[0; 8192], 0).unwrap();
    let Some((Served { home: _home, guest, closed: _closed, orders: _server, .. }, _)) = serve_cached(open()) else { return };
    // Of a program of its own: a mapping of this one would not be the guest's.
    let (ours, theirs) = UnixStream::pair().unwrap();
    let program = Command::new("python3")
        .args(["-c", MAPPER])
        .stdin(Stdio::from(OwnedFd::from(guest.try_clone().unwrap())))
        .stderr(OwnedFd::from(theirs))
        .stdout(Stdio::piped())
        .spawn();
    let Ok(mut program) = program else { return println!("skipped: no python3") };
    let lines = std::io::BufRead::lines(std::io::BufReader::new(program.stdout.take().unwrap()));
    let mut count = 0;
    for line in lines {
        count += 1;
        assert_eq!(line.unwrap(), count.to_string());
        other.lock().unwrap();
        let mut bytes = [0; 2];
        other.read_exact_at(&mut bytes, 0).unwrap();
        assert_eq!(bytes[0], count);
        other.write_all_at(&[count], 1).unwrap();
        other.unlock().unwrap();
        (&ours).write_all(b"x").unwrap();
    }
    assert!(program.wait().unwrap().success() && count == 49);
}
