//! Holds of real processes.

use std::io::Read;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use mosix_sys::hold::Hold;
use mosix_sys::sys::kill;

/// Spins with known values in its registers, its carry flag and its red zone. SIGUSR1 ends the loop, and the status is 0 if all are intact.
/// With an argument it also gets a periodic signal.
const SPINNER: &str = r#"
#include <signal.h>
#include <unistd.h>
static volatile long running = 1;
static void handle(int signal) { if (signal == SIGUSR1) running = 0; }
int main(int argc, char **argv) {
    signal(SIGUSR1, handle);
    signal(SIGALRM, handle);
    if (argc > 1) ualarm(5000, 5000);
    write(1, "", 1);
    register long r10 asm("r10") = 6, r11 asm("r11") = 7;
    long a = 1, b = 2, d = 3, si = 4, di = 5, c;
    asm volatile("movq $8, -8(%%rsp); movq $9, -128(%%rsp); stc; 1: mov %8, %%rcx; jrcxz 2f; jmp 1b; 2: adc -8(%%rsp), %%rcx; add -128(%%rsp), %%rcx"
                 : "+a"(a), "+b"(b), "+d"(d), "+S"(si), "+D"(di), "+r"(r10), "+r"(r11), "=&c"(c) : "m"(running) : "cc");
    return !(a == 1 && b == 2 && d == 3 && si == 4 && di == 5 && r10 == 6 && r11 == 7 && c == 18);
}"#;

fn until<T>(mut look: impl FnMut() -> Option<T>) -> T {
    loop {
        std::thread::sleep(Duration::from_millis(1));
        if let Some(found) = look() {
            return found;
        }
    }
}

fn held_spinner(flags: &[&str], arguments: &[&str]) -> (Child, Hold) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("spin.c"), SPINNER).unwrap();
    assert!(Command::new("cc").args(["-O1", "-w", "spin.c"]).args(flags).current_dir(&dir).status().unwrap().success());
    let mut child = Command::new(dir.path().join("a.out")).args(arguments).stdout(Stdio::piped()).spawn().unwrap();
    child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    let hold = until(|| Hold::begin(child.id().cast_signed()).unwrap());
    until(|| {
        hold.renew();
        hold.is_asleep().then_some(())
    });
    (child, hold)
}

fn assert_intact(mut child: Child) {
    kill(child.id().cast_signed(), libc::SIGUSR1).unwrap();
    assert!(child.wait().unwrap().success());
}

/// A static program has no padding for the code.
#[test]
fn a_process_that_is_held_at_its_exec_has_run_nothing() {
    for flags in [&[][..], &["-static"]] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("spin.c"), SPINNER).unwrap();
        assert!(Command::new("cc").args(["-O1", "-w", "spin.c"]).args(flags).current_dir(&dir).status().unwrap().success());
        let mut shell = Command::new("sh");
        shell.args(["-c", "echo; read line; exec ./a.out"]).current_dir(&dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        let (input, mut output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        output.read_exact(&mut [0]).unwrap();
        let hold = Hold::at_exec(child.id().cast_signed(), || (drop(input), true).1).unwrap().unwrap();
        until(|| {
            hold.renew();
            hold.is_in_effect().then_some(())
        });
        assert!(hold.precedes_program() && !std::fs::read_to_string(format!("/proc/{}/maps", child.id())).unwrap().contains("libc.so"));
        hold.release();
        output.read_exact(&mut [0]).unwrap();
        assert_intact(child);
    }
}

#[test]
fn a_released_process_continues_unchanged() {
    for flags in [&[][..], &["-static"]] {
        let (child, hold) = held_spinner(flags, &[]);
        hold.release();
        assert!(Hold::begin(child.id().cast_signed()).unwrap_err().to_string().contains("held before"));
        assert_intact(child);
    }
}

#[test]
fn a_hold_that_is_not_renewed_expires_even_with_periodic_signals() {
    for arguments in [&[][..], &["alarm"]] {
        assert_intact(held_spinner(&[], arguments).0);
    }
}

#[test]
fn a_held_process_gets_its_signals() {
    let (mut child, hold) = held_spinner(&[], &[]);
    kill(child.id().cast_signed(), libc::SIGTERM).unwrap();
    let status = until(|| {
        hold.renew();
        child.try_wait().unwrap()
    });
    assert_eq!(status.signal(), Some(libc::SIGTERM));
}

#[test]
fn a_process_that_waits_in_a_call_is_not_held() {
    let mut cat = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let pid = cat.id().cast_signed();
    until(|| mosix_sys::partial::current_call(pid).filter(|(call, arguments)| *call == libc::SYS_read && arguments[0] == 0));
    assert!(Hold::begin(pid).unwrap().is_none());
    assert!(cat.wait().unwrap().success());
}
