//! What each system call of a process means while it runs on another node than its home.
//!
//! [`TABLE`] gives each call of x86-64 a [`Class`]. There is no class in which a resource of the holder answers: a call without a row is a recall.
//! So is one with an argument that is not on its list in [`arguments`].
//! [`filter`] turns the table into the seccomp program of a guest, and [`decide`] says what becomes of a call that the program has held.
//!
//! Calls that take a path are served as far as the path leads to home; `mosix_protocol::agent::paths` has that table. The supervisor
//! examines their paths and corrects their results: see [`filter::STAT_CALLS`] and [`filter::LOOKUP_CALLS`].

pub mod arguments;
pub mod filter;
pub(crate) mod socket_options;
mod table;

pub use table::{CLONE3_RECALLS, COMPAT_RECALLS, TABLE};

/// Where a system call takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// It depends on no machine, or only on the processes that move together.
    Local,
    /// Both nodes are known to give the same answer.
    Identical,
    /// Home answers, or a coherent copy of what home has.
    Served,
    /// The call is held, the process goes home, and the call runs there.
    Recall,
    /// A recall if the condition holds, else local or served.
    RecallIf(Condition),
    /// A recall after which the process has state that no later move could carry.
    RecallForGood,
}

/// A test of one argument's lower 32 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Test {
    /// Always true.
    Any,
    /// The argument with this index is one of the values.
    Is(usize, &'static [u32]),
    /// The argument is not this value.
    IsNot(usize, u32),
    /// The argument has one of these bits.
    HasBit(usize, u32),
    /// The bits of the argument that the mask selects have this value.
    Masked(usize, u32, u32),
}

impl Test {
    fn holds(self, arguments: &[u64; 6]) -> bool {
        let argument = |index: usize| arguments.get(index).map_or(0, |value| *value as u32);
        match self {
            Self::Any => true,
            Self::Is(index, values) => values.contains(&argument(index)),
            Self::IsNot(index, value) => argument(index) != value,
            Self::HasBit(index, bits) => argument(index) & bits != 0,
            Self::Masked(index, mask, value) => argument(index) & mask == value,
        }
    }
}

/// When a call is a recall: the filter holds it if `held` is true, and `then` decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Condition {
    /// Test of the arguments.
    pub held: Test,
    /// What follows for a held call.
    pub then: Decision,
}

/// What becomes of a held call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// It runs where the process is.
    Run,
    /// The process goes home.
    Recall,
    /// socket(2): it runs if the guest has home's network and packets of such a socket can be steered. [`decide`] never returns this.
    Socket,
    /// mmap(2) with `MAP_SHARED`: it runs if no other node can have a mapping of the file that conflicts.
    SharedMapping,
    /// flock(2): it runs if the lock reaches home or a file server.
    Lock,
    /// connect(2): it runs unless the address is that of a Unix socket of home.
    Connect,
    /// bind(2): it runs unless it names a Unix socket, which others at home must find.
    Bind,
    /// listen(2): it runs when home steers the port.
    Listen,
    /// sendto(2) with an address, sendmsg(2) and sendmmsg(2): the call runs unless it passes file descriptors, or names a Unix socket of home for
    /// which the agent has no relay.
    Datagram,
    /// clone3(2): it runs unless it has one of [`CLONE3_RECALLS`].
    Clone,
    /// kill(2) and its relatives: home sends the signal to receivers outside the guest.
    Signal,
    /// io_uring_enter(2): it runs if it submits only epoll_ctl(2) operations.
    Ring,
    /// It runs if the descriptor is one for which this node gives home's answer.
    Descriptor,
    /// It runs if the argument with this index names a process or thread of the guest.
    Process(usize),
    /// It runs unless it locks a shared mapping of a file.
    MemoryLock,
    /// timer_settime(2): it runs unless it makes the timer periodic. No move could carry the overruns.
    Timer,
    /// _exit(2) of one thread: it runs unless that is the main thread, and others remain.
    Exit,
}

/// A row of [`TABLE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Call {
    /// Its number on x86-64.
    pub number: u32,
    /// Its name in the man pages.
    pub name: &'static str,
    /// Where it takes effect.
    pub class: Class,
}

/// The row of a call.
#[must_use]
pub fn find(number: u32) -> Option<&'static Call> {
    TABLE.iter().find(|call| call.number == number)
}

/// The name of a call for users.
#[must_use]
pub fn name(number: u32) -> String {
    find(number).map_or_else(|| format!("system call {number}"), |call| format!("{}(2)", call.name))
}

/// Decides about a call of a guest. `has_network`: the guest has home's addresses.
#[must_use]
pub fn decide(number: u32, arguments: &[u64; 6], has_network: bool) -> Decision {
    match find(number).map(|call| call.class) {
        _ if arguments::unlisted(number, arguments).is_some() => Decision::Recall,
        None | Some(Class::Recall | Class::RecallForGood) => Decision::Recall,
        Some(Class::RecallIf(Condition { held, then })) if held.holds(arguments) => match then {
            Decision::Socket if has_network && is_steered(arguments) => Decision::Run,
            Decision::Socket => Decision::Recall,
            then => then,
        },
        Some(_) => Decision::Run,
    }
}

/// Whether balancing must never move a process again that this call has recalled.
#[must_use]
pub fn is_for_good(number: u32, arguments: &[u64; 6]) -> bool {
    // Programs that inherit a filter are not patched.
    let is_filter =
        matches!((i64::from(number), arguments[0] as i32), (libc::SYS_seccomp, 0 | 1) | (libc::SYS_prctl, libc::PR_SET_SECCOMP));
    is_filter || excludes_tracer(number, arguments) || find(number).is_some_and(|call| call.class == Class::RecallForGood)
}

/// Whether a call fails in a process that has a guest's tracer and filter.
#[must_use]
pub fn excludes_tracer(number: u32, arguments: &[u64; 6]) -> bool {
    match i64::from(number) {
        libc::SYS_ptrace => true,
        libc::SYS_clone => arguments[0] as i32 & libc::CLONE_UNTRACED != 0,
        libc::SYS_seccomp => arguments[0] as u32 == libc::SECCOMP_SET_MODE_STRICT,
        libc::SYS_prctl => arguments[0] as i32 == libc::PR_SET_SECCOMP && arguments[1] == u64::from(libc::SECCOMP_MODE_STRICT),
        _ => false,
    }
}

/// Whether a new socket with these arguments works in the network namespace that has home's addresses.
fn is_steered(arguments: &[u64; 6]) -> bool {
    let [domain, kind, protocol, ..] = arguments.map(|argument| argument as i32);
    match (domain, kind & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK)) {
        (libc::AF_INET | libc::AF_INET6, libc::SOCK_STREAM) => matches!(protocol, 0 | libc::IPPROTO_TCP),
        (libc::AF_INET | libc::AF_INET6, libc::SOCK_DGRAM) => matches!(protocol, 0 | libc::IPPROTO_UDP),
        // getaddrinfo(3) and getifaddrs(3) ask for the addresses.
        (libc::AF_NETLINK, _) => protocol == libc::NETLINK_ROUTE,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn decided(number: i64, arguments: &[i32], has_network: bool) -> Decision {
        let all = std::array::from_fn(|index| arguments.get(index).map_or(0, |value| *value as u64));
        decide(number as u32, &all, has_network)
    }

    #[test]
    fn each_number_and_name_has_one_row() {
        assert_eq!(TABLE.iter().map(|call| call.number).collect::<BTreeSet<_>>().len(), TABLE.len());
        assert_eq!(TABLE.iter().map(|call| call.name).collect::<BTreeSet<_>>().len(), TABLE.len());
    }

    #[test]
    fn a_call_without_a_row_is_a_recall() {
        assert_eq!(decided(999, &[], true), Decision::Recall);
        assert_eq!((name(999).as_str(), name(libc::SYS_shmget as u32).as_str()), ("system call 999", "shmget(2)"));
    }

    #[test]
    fn calls_that_leave_hidden_state_are_recalls_for_good() {
        let for_good = |(number, first): (i64, i32)| is_for_good(number as u32, &[first as u64; 6]);
        let lasting = [(libc::SYS_semget, 0), (libc::SYS_seccomp, 1), (libc::SYS_prctl, libc::PR_SET_SECCOMP)];
        assert_eq!(lasting.map(for_good), [true; 3]);
        assert_eq!([(libc::SYS_shmget, 0), (libc::SYS_eventfd2, 1), (libc::SYS_prctl, libc::PR_GET_SECCOMP)].map(for_good), [false; 3]);
    }

    #[test]
    fn only_shared_mappings_of_files_are_examined() {
        let mapping = |flags| decided(libc::SYS_mmap, &[0, 4096, 3, flags], false);
        assert_eq!([libc::MAP_SHARED, libc::MAP_SHARED_VALIDATE].map(mapping), [Decision::SharedMapping; 2]);
        assert_eq!([libc::MAP_PRIVATE, libc::MAP_SHARED | libc::MAP_ANONYMOUS].map(mapping), [Decision::Run; 2]);
    }

    #[test]
    fn a_socket_needs_the_network_of_home() {
        let tcp = [libc::AF_INET, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0];
        assert_eq!([true, false].map(|has_network| decided(libc::SYS_socket, &tcp, has_network)), [Decision::Run, Decision::Recall]);
        assert_eq!(decided(libc::SYS_socket, &[libc::AF_INET, libc::SOCK_DGRAM, libc::IPPROTO_ICMP], true), Decision::Recall);
        assert_eq!(decided(libc::SYS_socket, &[libc::AF_UNIX, libc::SOCK_STREAM], false), Decision::Run);
    }

    /// The kernel has a trace event for each call that it implements.
    #[test]
    fn each_call_of_the_running_kernel_has_a_row() {
        let list = "mount -t tracefs none /sys/kernel/tracing && ls /sys/kernel/tracing/events/syscalls";
        let listed = std::process::Command::new("unshare").args(["--mount", "sh", "-c", list]).output();
        let Some(listed) = listed.ok().filter(|listed| listed.status.success()) else {
            return println!("skipped: needs root and a kernel with trace events for system calls");
        };
        let events = String::from_utf8(listed.stdout).unwrap();
        let in_man_pages = |name| match name {
            "newstat" | "newfstat" | "newlstat" | "newuname" => &name[3..],
            "sendfile64" => "sendfile",
            "umount" => "umount2",
            "sysctl" => "_sysctl",
            name => name,
        };
        let names: Vec<&str> = events.lines().filter_map(|event| event.strip_prefix("sys_enter_")).map(in_man_pages).collect();
        assert!(names.len() > 250, "{events}");
        let missing: Vec<_> = names.into_iter().filter(|name| TABLE.iter().all(|call| call.name != *name)).collect();
        assert!(missing.is_empty(), "these calls are recalls until they have a row in the table: {missing:?}");
    }
}
