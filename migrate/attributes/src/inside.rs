//! What a process has that the kernel tells only to itself, and that CRIU loses: it is asked during a short [visit](mosix_sys::visit).
//!
//! A visit restarts the timeouts of sockets. So the eligibility check asks only processes with a sign of such state: `no_new_privs`, a seccomp filter, a user
//! with keys, or Wine. Root can set Landlock rules without any sign, and any thread can do so after the check. So CRIU asks each stopped thread
//! again, by its [`Twins`].

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread::Builder;

use libc::c_long;
use mosix_sys::procfs::{self, innermost_pid, text};
use mosix_sys::seccomp::own_filters;
use mosix_sys::sys::read_memory;
use mosix_sys::{Stopped, Threads, VisitError, visit};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde::{Deserialize, Serialize};

use crate::own::LIMIT;
use crate::sys::{self, KEYCTL_DESCRIBE, KEYCTL_GET_KEYRING_ID, KEYCTL_READ, PR_GET_MDWE};

/// In the image directory: see patch 0057 of CRIU.
const TWINS_FILE: &str = "twins";
/// Most keys that are named.
const MAX_KEYS: usize = 8;
/// Of a thread, a process and a session: `KEY_SPEC_*_KEYRING`.
const KEYRINGS: [i64; 3] = [-1, -2, -3];

/// Systemd gives such a key to each service. Its programs learn the same from their environment.
const OF_SERVICES: &str = "invocation_id";

/// Compares tables of open files. Like any other comparison it needs the right to look into both processes.
const KCMP_FILES: u64 = 2;

/// See the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inside {
    /// Flags of `PR_SET_MDWE`: whether it may make memory executable that was writable.
    pub exec_gain: u32,
    /// It has restricted itself with Landlock, whose rules the kernel does not tell. Not found out away from home.
    pub landlocked: bool,
    /// It handles system calls itself (`PR_SET_SYSCALL_USER_DISPATCH`).
    pub dispatches_calls: bool,
    /// The first keys in its keyrings, with their types. Those of its user are none of them.
    pub keys: Vec<String>,
}

/// Asks those processes that may have something to tell, each for some 100 us. Those that cannot be asked, because they end or are traced, are left out.
#[must_use]
pub fn ask(processes: &[i32]) -> BTreeMap<i32, Inside> {
    ask_with(processes, false)
}

/// Asks a process even if it shows no sign.
#[must_use]
pub fn ask_anyway(pid: i32) -> Option<Inside> {
    ask_with(&[pid], true).remove(&pid)
}

fn ask_with(processes: &[i32], always: bool) -> BTreeMap<i32, Inside> {
    let mut twins = Twins::default();
    let mut ask = |pid: i32| {
        let identity = Identity::of(pid)?;
        let has_keys = twins.have_keys(&identity);
        if !identity.is_restricted && !has_keys && !always {
            return None;
        }
        ask_one(pid, twins.of(pid, &identity, false), has_keys).ok()
    };
    processes.iter().filter_map(|pid| Some((*pid, ask(*pid)?))).collect()
}

fn ask_one(pid: i32, twin: Option<i32>, has_keys: bool) -> Result<Inside, VisitError> {
    visit(pid, Threads::One, LIMIT, |stopped| {
        let exec_gain = stopped.call(libc::SYS_prctl, &[PR_GET_MDWE, 0, 0, 0, 0])?.map_or(0, |flags| flags as u32);
        let landlocked = match innermost_pid(pid).zip(twin.and_then(innermost_pid)) {
            Some((own, twin)) => is_refused(&stopped.call(libc::SYS_kcmp, &[own as u64, twin as u64, KCMP_FILES, 0, 0])?),
            None => false,
        };
        let keys =
            if has_keys { stopped.with_scratch(|stopped, scratch| keys(pid, stopped, scratch))?.unwrap_or_default() } else { Vec::new() };
        Ok(Inside { exec_gain, landlocked, dispatches_calls: stopped.dispatches_calls(), keys })
    })
}

fn is_refused(result: &io::Result<u64>) -> bool {
    result.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EPERM))
}

/// Who a process is, by its status.
struct Identity {
    user: u32,
    group: u32,
    /// Permitted capabilities.
    permitted: u64,
    is_restricted: bool,
}

impl Identity {
    fn of(pid: i32) -> Option<Self> {
        let status = text(pid, "status").ok()?;
        Some(Self {
            user: procfs::number(&status, "Uid")?,
            group: procfs::number(&status, "Gid")?,
            permitted: procfs::hex(&status, "CapPrm")?,
            is_restricted: is_wine(pid) || procfs::field(&status, "NoNewPrivs").is_some_and(|value| value != "0") || own_filters(pid) > 0,
        })
    }
}

/// The one program that is known to handle system calls itself.
fn is_wine(pid: i32) -> bool {
    let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(mosix_sys::programs::WINE.as_bytes()))
}

/// Helpers with the users of the processes that are asked. They are reaped when this is dropped.
#[derive(Debug, Default)]
pub struct Twins {
    /// Programs that have ended, by user, group and user namespace. A process may look into one of its own user, unless Landlock forbids it: a domain reaches only itself.
    ended: BTreeMap<[u32; 3], Option<i32>>,
    /// Whether a user has keys.
    keys: BTreeMap<u32, bool>,
}

impl Twins {
    /// Names the twin of each process in the image directory. See [`Self::of`] for `may_enter`.
    pub(crate) fn for_dump(processes: &[i32], may_enter: bool, dir: &Path) -> io::Result<Self> {
        let mut twins = Self::default();
        let pair = |pid: &i32| Some([innermost_pid(*pid)?, innermost_pid(twins.of(*pid, &Identity::of(*pid)?, may_enter)?)?]);
        let pairs: Vec<u8> = processes.iter().filter_map(pair).flatten().flat_map(i32::to_ne_bytes).collect();
        if !pairs.is_empty() {
            std::fs::write(dir.join(TWINS_FILE), pairs)?;
        }
        Ok(twins)
    }

    /// One for this process, if only Landlock can keep the two apart. `may_enter`: it may be started in the PID namespace of the process, which
    /// can reach this node's files through it. All processes must then have the same one.
    fn of(&mut self, pid: i32, identity: &Identity, may_enter: bool) -> Option<i32> {
        let is_nested = innermost_pid(pid) != Some(pid);
        if is_nested && !may_enter {
            return None;
        }
        // No process can look out of its user namespace.
        let users = mosix_sys::container::differs(pid, "user").then(|| File::open(format!("/proc/{pid}/ns/user"))).transpose().ok()?;
        let namespace = users.as_ref().and_then(|users| users.metadata().ok()).map_or(0, |found| found.ino() as u32);
        let spawn = || sys::spawn_true(identity.user, identity.group, users.as_ref().map(AsFd::as_fd)).ok();
        let start = || if is_nested { in_pid_namespace_of(pid, spawn) } else { spawn() };
        let twin = self.ended.entry([identity.user, identity.group, namespace]).or_insert_with(start).as_ref().copied()?;
        // Who has more capabilities is out of reach, too.
        (Identity::of(twin)?.permitted & !identity.permitted == 0).then_some(twin)
    }

    /// Whether the user of a process has any keys, by what the kernel shows to that user.
    fn have_keys(&mut self, identity: &Identity) -> bool {
        let users = || std::fs::read_to_string("/proc/key-users").unwrap_or_default();
        let is_his = |line: &str| line.split_once(':').is_some_and(|(id, _)| id.trim().parse() == Ok(identity.user));
        let look = || {
            let as_user = || {
                sys::set_file_ids(identity.user, identity.group);
                std::fs::read("/proc/keys")
            };
            // These IDs belong to a thread.
            let keys =
                || std::thread::scope(|scope| Builder::new().spawn_scoped(scope, as_user)?.join().map_err(|_| io::ErrorKind::Other)?);
            users().lines().any(is_his) && keys().is_ok_and(|keys| String::from_utf8_lossy(&keys).lines().any(is_key))
        };
        *self.keys.entry(identity.user).or_insert_with(look)
    }
}

/// Runs `spawn` on a thread of its own, whose children are in the PID namespace of a process.
fn in_pid_namespace_of(pid: i32, spawn: impl FnOnce() -> Option<i32> + Send) -> Option<i32> {
    let namespace = File::open(format!("/proc/{pid}/ns/pid")).ok()?;
    let enter = || move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::ProcessID)).ok().and_then(|()| spawn());
    std::thread::scope(|scope| Builder::new().spawn_scoped(scope, enter).ok()?.join().ok()?)
}

impl Drop for Twins {
    fn drop(&mut self) {
        self.ended.values_mut().flatten().for_each(|twin| drop(mosix_sys::sys::wait(*twin, true)));
    }
}

/// Whether a line of `/proc/keys` is of something that programs keep there: `ID FLAGS USAGE TIMEOUT PERMISSIONS USER GROUP TYPE NAME`.
fn is_key(line: &str) -> bool {
    let mut fields = line.split_ascii_whitespace().skip(7);
    let (kind, name) = (fields.next().unwrap_or_default(), fields.next().unwrap_or_default().trim_end_matches(':'));
    ["user", "logon", "big_key", "encrypted", "trusted", "rxrpc"].contains(&kind) && name != OF_SERVICES
}

fn keys(pid: i32, stopped: &mut Stopped, scratch: u64) -> Result<io::Result<Vec<String>>, VisitError> {
    /// The first half is for numbers of keys, the second for descriptions.
    const HALF_BYTES: u64 = Stopped::SCRATCH_BYTES / 2;
    let mut found = Vec::new();
    for keyring in KEYRINGS {
        let Ok(id) = keyctl(stopped, KEYCTL_GET_KEYRING_ID, &[keyring as u64, 0])? else { continue };
        let Ok(length) = keyctl(stopped, KEYCTL_READ, &[id, scratch, HALF_BYTES])? else { continue };
        let mut numbers = vec![0; length.min(HALF_BYTES) as usize];
        if let Err(error) = read_memory(pid, scratch, &mut numbers) {
            return Ok(Err(error));
        }
        for number in numbers.chunks_exact(4).filter_map(|bytes| Some(i32::from_ne_bytes(bytes.try_into().ok()?))) {
            let place = scratch + HALF_BYTES;
            let described = keyctl(stopped, KEYCTL_DESCRIBE, &[number as u64, place, HALF_BYTES])?;
            let mut description = vec![0; described.unwrap_or(0).min(HALF_BYTES) as usize];
            let _ = read_memory(pid, place, &mut description);
            found.extend(name_of(&String::from_utf8_lossy(&description)));
            if found.len() == MAX_KEYS {
                return Ok(Ok(found));
            }
        }
    }
    Ok(Ok(found))
}

fn keyctl(stopped: &mut Stopped, what: c_long, rest: &[u64]) -> Result<io::Result<u64>, VisitError> {
    stopped.call(libc::SYS_keyctl, &[&[what as u64], rest].concat())
}

/// Of a description such as `user;1000;1000;3f010000;name`. The keyrings of the user itself belong to the machine, and there is one everywhere.
fn name_of(description: &str) -> Option<String> {
    let mut fields = description.trim_end_matches('\0').splitn(5, ';');
    let (kind, name) = (fields.next().unwrap_or_default(), fields.nth(3).unwrap_or_default());
    if kind == "keyring" && name.starts_with("_uid") || name == OF_SERVICES {
        return None;
    }
    Some(if name.is_empty() { "a key that the process may not view".to_owned() } else { format!("{kind} {name}") })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::own::tests::{end, program};

    fn inside(script: &str) -> Inside {
        let (child, pid) = program(script);
        let inside = ask(&[pid]).remove(&pid).unwrap_or_default();
        end(child);
        inside
    }

    /// The calls by their numbers: prctl 157, keyctl 250, add_key 248, landlock_create_ruleset 444 and landlock_restrict_self 446.
    #[test]
    fn a_process_tells_what_a_copy_would_lack() {
        let as_user = "$( = $) = 65534; $< = $> = 65534";
        for plain in ["syscall(250, 1, 0)", &format!("{as_user}; syscall(250, 1, 0)"), as_user] {
            assert_eq!(inside(plain), Inside::default(), "{plain}");
        }
        let restrict = "syscall(157, 38, 1, 0, 0, 0)";
        assert_eq!(inside(&format!("{restrict}; syscall(157, 65, 1, 0, 0, 0)")).exec_gain, 1);
        let with_key = "syscall(250, 1, 0); my ($t, $n, $d) = ('user', 'mosix-test', 'x'); syscall(248, $t, $n, $d, 1, -3)";
        assert_eq!(inside(&format!("{as_user}; {with_key}")).keys, ["user mosix-test"]);
        let restricted = "my $a = pack('Q', 1); my $f = syscall(444, $a, 8, 0); syscall(157, 38, 1, 0, 0, 0); syscall(446, $f, 0)";
        // capset(2) is 126.
        let reduce = "my ($h, $c) = (pack('Li', 0x20080522, 0), pack('L6', 1, 1, 0, 0, 0, 0)); syscall(126, $h, $c)";
        assert!(!inside(&format!("{reduce}; {restrict}")).landlocked);
        for script in [restricted, &format!("{as_user}; {restricted}"), &format!("{reduce}; {restricted}")] {
            assert!(inside(script).landlocked, "{script}");
        }
    }

    #[test]
    fn who_is_asked_waits_on() {
        // poll(2) without a time limit, for a pipe into which nobody writes.
        let wait = "syscall(157, 38, 1, 0, 0, 0); pipe(my $in, my $out); my $wanted = pack('iss', fileno($in), 1, 0); $| = 1; print 'x'; exit(syscall(7, $wanted, 1, -1) + 40)";
        let (mut child, pid) = program(wait);
        for _ in 0..3 {
            assert_eq!(ask(&[pid]).len(), 1);
            std::thread::sleep(std::time::Duration::from_millis(50));
            assert_eq!(child.try_wait().unwrap(), None);
        }
        end(child);
    }

    #[test]
    fn descriptions_of_keys_are_read() {
        assert_eq!(name_of("user;0;0;3f010000;a;b\0"), Some("user a;b".into()));
        assert_eq!(name_of("keyring;1000;65534;1f3f0000;_uid.1000\0"), None);
        assert_eq!(name_of("keyring;1000;65534;1f3f0000;krb_ccache"), Some("keyring krb_ccache".into()));
        assert!(name_of("").is_some());
        assert!(is_key("1b2c3d4e I--Q---     1 perm 3f010000  1000  1000 user      secret: 4"));
        assert!(!is_key("1b2c3d4e I--Q---     1 perm 3f010000     0     0 user      invocation_id: 16"));
        assert_eq!(name_of("user;0;0;3f010000;invocation_id"), None);
        assert!(!is_key("0cd58bd3 I--Q---     1 perm 1f3f0000  1000 65534 keyring   _uid.1000: empty"));
    }
}
