//! Blocking calls that are partly done when their thread is stopped return their whole count.

use std::io::{Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use mosix_sys::procfs::text;
use mosix_sys::waits::repeat_waits;
use mosix_sys::{Threads, visit};

const LIMIT: Duration = Duration::from_secs(20);
const BYTES: usize = 3_000_000;
/// Several times what a pipe or socket holds.
const PIECE_BYTES: usize = BYTES / 4;

/// `$data` are the bytes of [`data`], `$vector` has them in four elements of which one is empty, and `$header` is a `msghdr` for that.
const PRELUDE: &str = r#"
    my $bytes = 3000000; my $data = pack("N*", 1 .. $bytes / 4); my $wanted = pack("N*", 1 .. $bytes / 4);
    my $at = unpack("Q", pack("P", $data));
    my $vector = pack("Q*", $at, 1000, $at + 1000, 0, $at + 1000, 1999000, $at + 2000000, 1000000);
    my $header = pack("QQPQQQQ", 0, 0, $vector, 4, 0, 0, 0);
    sub clear { syscall(318, $at, $bytes, 0) }
"#;

fn data() -> Vec<u8> {
    (1..=BYTES as u32 / 4).flat_map(u32::to_be_bytes).collect()
}

/// A program with `end` as its descriptor 0, which ends well if `check` is true.
fn start(check: &str, end: impl Into<OwnedFd>) -> Child {
    Command::new("perl").args(["-e", &format!("{PRELUDE} exit(do {{ {check} }} ? 0 : 1)")]).stdin(Stdio::from(end.into())).spawn().unwrap()
}

fn wait_in(child: &mut Child, call: i64) -> i32 {
    let pid = child.id() as i32;
    while !text(pid, "syscall").unwrap().starts_with(&format!("{call} 0x")) {
        assert_eq!(child.try_wait().unwrap(), None, "call {call} has returned early");
        std::thread::sleep(Duration::from_millis(1));
    }
    pid
}

/// Stops it twice in its call: once when it has transferred more, and once when it has not.
fn disturb(child: &mut Child, call: i64) {
    let pid = wait_in(child, call);
    visit(pid, Threads::All, LIMIT, |stopped| stopped.call(libc::SYS_getppid, &[]).map(drop)).unwrap();
    repeat_waits(wait_in(child, call), LIMIT).unwrap();
}

fn expect_all_from(mut child: Child, call: i64, mut end: impl Read) {
    let mut found = vec![0; BYTES];
    for piece in found.chunks_mut(PIECE_BYTES) {
        disturb(&mut child, call);
        end.read_exact(piece).unwrap();
    }
    assert!(child.wait().unwrap().success(), "call {call} has returned another count");
    assert!(found == data() && end.read(&mut [0]).unwrap() == 0, "call {call} has sent other data");
}

#[test]
fn writes_to_a_pipe_are_completed() {
    for (call, arguments) in
        [(libc::SYS_write, "$at, $bytes"), (libc::SYS_writev, "$vector, 4"), (libc::SYS_pwritev2, "$vector, 4, -1, 0, 0")]
    {
        let (reader, writer) = std::io::pipe().unwrap();
        expect_all_from(start(&format!("syscall({call}, 0, {arguments}) == $bytes"), writer), call, reader);
    }
}

#[test]
fn sends_are_completed() {
    let file = r#"open(my $file, "+>", undef); syswrite($file, $data); my $offset = pack("Q", 0);"#;
    for (call, arguments) in [
        (libc::SYS_sendto, "$at, $bytes, 0, 0, 0"),
        (libc::SYS_sendmsg, "$header, 0"),
        (libc::SYS_sendfile, "fileno($file), $offset, $bytes"),
    ] {
        let (ours, theirs) = UnixStream::pair().unwrap();
        expect_all_from(start(&format!("{file} syscall({call}, 0, {arguments}) == $bytes"), theirs), call, ours);
    }
}

#[test]
fn a_splice_sends_what_its_pipe_has_and_waits_for_no_more() {
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    // 1031 is F_SETPIPE_SZ.
    let program = "pipe(my $from, my $to); fcntl($to, 1031, 1 << 20); syswrite($to, $data, 1000000);
                   syscall(275, fileno($from), 0, 0, 0, $bytes, 0) == 1000000";
    let (mut child, mut found) = (start(program, theirs), Vec::new());
    disturb(&mut child, libc::SYS_splice);
    ours.read_to_end(&mut found).unwrap();
    assert!(child.wait().unwrap().success() && found == data()[..1_000_000]);
}

#[test]
fn receives_that_wait_for_all_are_completed() {
    for (call, arguments) in [(libc::SYS_recvfrom, "$at, $bytes, 0x100, 0, 0"), (libc::SYS_recvmsg, "$header, 0x100")] {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let mut child = start(&format!("clear(); syscall({call}, 0, {arguments}) == $bytes && $data eq $wanted"), theirs);
        for piece in data().chunks(PIECE_BYTES) {
            disturb(&mut child, call);
            ours.write_all(piece).unwrap();
        }
        assert!(child.wait().unwrap().success(), "call {call}");
    }
}

#[test]
fn reads_of_endless_devices_are_completed() {
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    // It is in one of the two calls nearly all the time, until there is input.
    let program = r#"open(my $random, "<", "/dev/urandom"); syscall(1, 0, $at, 1); my $all = 1;
        $all &&= syscall(0, fileno($random), $at, $bytes) == $bytes && clear() == $bytes until select(my $set = "\1", undef, undef, 0); $all"#;
    let mut child = start(program, theirs);
    ours.read_exact(&mut [0]).unwrap();
    for _ in 0..50 {
        visit(child.id() as i32, Threads::All, LIMIT, |_| Ok(())).unwrap();
        std::thread::sleep(Duration::from_millis(2));
    }
    drop(ours);
    assert!(child.wait().unwrap().success());
}

#[test]
fn a_signal_handler_still_gets_the_short_count() {
    let (reader, writer) = std::io::pipe().unwrap();
    // SAFETY: no memory is involved.
    let held = unsafe { libc::fcntl(reader.as_raw_fd(), libc::F_GETPIPE_SZ) };
    for is_during_stop in [true, false] {
        let mut child = start(&format!("$SIG{{USR1}} = sub {{}}; syscall(1, 0, $at, $bytes) == {held}"), writer.try_clone().unwrap());
        let pid = wait_in(&mut child, libc::SYS_write);
        let signal = || mosix_sys::sys::kill(pid, libc::SIGUSR1).unwrap();
        visit(pid, Threads::All, LIMIT, |_| Ok(is_during_stop.then(signal))).unwrap();
        if !is_during_stop {
            wait_in(&mut child, libc::SYS_write);
            signal();
        }
        assert!(child.wait().unwrap().success());
        (&reader).read_exact(&mut vec![0; held as usize]).unwrap();
    }
}

#[test]
fn a_program_that_has_replaced_its_code_gets_a_page() {
    // As after unpacking: the last page of the code becomes anonymous memory with the same bytes. 9 is mmap(2), and 25 mremap(2).
    let unpack = r#"open(my $stat, "<", "/proc/self/stat"); my $page = ((split " ", <$stat>)[26] - 1) & ~4095;
        my $copy = syscall(9, 0, 4096, 7, 0x22, -1, 0); pipe(my $from, my $to);
        syscall(1, fileno($to), $page, 4096); syscall(0, fileno($from), $copy, 4096); syscall(25, $copy, 4096, 4096, 3, $page) == $page"#;
    let (reader, writer) = std::io::pipe().unwrap();
    let child = start(&format!("{unpack} && syscall(20, 0, $vector, 4) == $bytes"), writer);
    expect_all_from(child, libc::SYS_writev, reader);
}

#[test]
fn a_program_without_padding_gets_a_page() {
    // One segment holds the headers and the code: write(0, stack - 1 MiB, 1 MiB), then exit with 0 if all was written.
    let code: &[u8] = &[
        0xba, 0, 0, 0x10, 0, // mov edx, 0x100000
        0x48, 0x29, 0xd4, // sub rsp, rdx
        0x50, // push rax
        0x48, 0x89, 0xe6, // mov rsi, rsp
        0x31, 0xff, // xor edi, edi
        0x8d, 0x47, 1, // lea eax, [rdi + 1]
        0x0f, 0x05, // syscall
        0x48, 0x39, 0xd0, // cmp rax, rdx
        0x40, 0x0f, 0x95, 0xc7, // setne dil
        0xb8, 60, 0, 0, 0, // mov eax, 60
        0x0f, 0x05, // syscall
    ];
    let (start, length) = (0x40_0000_u64, 120 + code.len() as u64);
    let header = [0x0001_0102_464c_457f, 0, 0x1_003e_0002, start + 120, 64, 0, 0x0038_0040_0000_0000, 1];
    let segment = [0x5_0000_0001, 0, start, start, length, length, 4096];
    let image: Vec<u8> = header.into_iter().chain(segment).flat_map(u64::to_le_bytes).chain(code.iter().copied()).collect();
    // A shell writes the file: another test's child could inherit a descriptor for writing, and make the program busy.
    let script = r#"f=$(mktemp); cat >"$f"; chmod +x "$f"; exec 3<"$f"; rm "$f"; exec /proc/self/fd/3 <&1"#;
    let mut child = Command::new("sh").args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(&image).unwrap();
    disturb(&mut child, libc::SYS_write);
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stdout.len()), (Some(0), 1 << 20));
}
