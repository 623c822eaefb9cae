//! What CRIU carries because nobody else has it: memory, files without a name, sockets.

use super::*;
use crate::facts::{Flow, InetProtocol, InetSocket, UnixSocket};

fn map(name: &str, shared: bool, writable: bool) -> Mapping {
    Mapping { name: name.into(), shared, writable, ..Mapping::default() }
}

fn with_map(map: Mapping) -> Facts {
    Facts { maps: vec![map], ..plain() }
}

#[test]
fn shared_memory() {
    let memory = ["/dev/zero (deleted)", "/memfd:x (deleted)", "/tmp/gone (deleted)", "/[aio] (deleted)", ""];
    for name in memory.iter().chain(&["/tmp/data"]) {
        plan(&with_map(map(name, true, true)));
    }
    for name in ["/dev/zero (deleted)", "/memfd:x (deleted)", "/tmp/data"] {
        let held = Mapping { holders: vec![7, 8], ..map(name, true, true) };
        only(&with_map(held), &Refusal::SharedMapping { name: name.into(), pid: 7 });
    }
    // Reading what others only read, too.
    plan(&with_map(Mapping { holders: vec![7], ..map("/usr/lib/gconv-modules.cache", true, false) }));
    plan(&with_map(map("/dev/shm/x", true, true)));
    let name = "anon_inode:[io_uring]";
    only(&with_map(map(name, true, true)), &Refusal::SharedMapping { name: name.into(), pid: 0 });
    only(&with_map(map("/SYSV00000000 (deleted)", true, true)), &Refusal::SystemVMemory);
    let by = |pid| Refusal::SharedMapping { name: "/dev/shm/x".into(), pid };
    assert_eq!([by(0), by(7)].map(|refusal| refusal.is_for_the_parent()), [false, true]);
    assert!(by(7).to_string().contains("process 7"));
}

#[test]
fn only_semaphores_and_the_memory_of_python_can_be_shared_with_a_process_that_stays() {
    let shared = |name: &str, range: &str| with_map(Mapping { holders: vec![7], range: range.into(), ..map(name, true, true) });
    plan(&shared("/dev/shm/sem.mp-a (deleted)", "1000-2000"));
    plan(&shared("/dev/shm/pym-7-a (deleted)", "1000-11000"));
    plan(&shared("/dev/shm/psm_a", "1000-100001000"));
    for (name, range) in [("/dev/shm/pym-7-a (deleted)", "1000-100002000"), ("/dev/shm/vader_segment", "1000-2000")] {
        only(&shared(name, range), &Refusal::SharedMapping { name: name.into(), pid: 7 });
    }
}

#[test]
fn odd_mappings() {
    plan(&with_map(map("/usr/lib/old.so (deleted)", false, false)));
    let linked = Mapping { links: 1, ..map("/usr/lib/old.so (deleted)", false, false) };
    only(&with_map(linked.clone()), &Refusal::SpecialMapping { name: linked.name.clone() });
    plan(&with_map(Mapping { leads_there: true, ..linked }));
    let (what, bytes) = ("/tmp/huge (deleted)".to_owned(), MAX_DELETED_BYTES + 512);
    let huge = Mapping { allocated_bytes: bytes, ..map(&what, true, true) };
    only(&with_map(huge), &Refusal::TooLarge { what, bytes });
    only(&with_map(map("/dev/dri/card0", false, false)), &Refusal::SpecialMapping { name: "/dev/dri/card0".into() });
    only(&with_map(map("/anon_hugepage (deleted)", false, true)), &Refusal::HugePages);
}

#[test]
fn files_without_a_name() {
    let path = "/tmp/f (deleted)";
    let gone = || Fd { leads_there: false, ..file(3, path, 2) };
    let fifo = || Fd { mode: libc::S_IFIFO | 0o600, ..gone() };
    let memory = || Fd { link: "/memfd:x (deleted)".into(), links: 1, ..gone() };
    let directory = || Fd { mode: libc::S_IFDIR | 0o700, ..gone() };
    for fd in [gone(), fifo(), memory(), directory()] {
        assert_eq!(plan(&with(vec![fd])).channels, []);
    }
    let path_of_memory = memory().link;
    fd_refused(Fd { inode_holders: vec![7], ..memory() }, &Refusal::SharedFile { fd: 3, path: path_of_memory, pid: 7 });
    assert!(plan(&with(vec![Fd { inode_holders: vec![7], ..fifo() }])).channels[0].kind.is_served());
    fd_refused(Fd { links: 1, ..directory() }, &Refusal::FileGone { fd: 3, path: path.into() });
}

#[test]
fn its_own_files_in_proc() {
    assert_eq!(plan(&with(vec![file(3, "/proc/100/status", 0)])).channels, []);
    for path in ["/proc/100/cgroup", "/proc/100/net/dev", "/proc/101/status", "/proc/100x", "/sys/x"] {
        assert!(plan(&with(vec![file(3, path, 0)])).channels[0].kind.is_served(), "{path}");
    }
    for path in ["/proc/100/fdinfo/4", "/proc/101/mem", "/proc/100/ns/x"] {
        fd_refused(file(3, path, 0), &Refusal::MachineFile { fd: 3, path: path.into() });
    }
}

#[test]
fn unix_sockets() {
    let socket = |fd, partners: &[u64]| Fd {
        socket: Some("UNIX-STREAM".into()),
        mode: libc::S_IFSOCK,
        unix: Some(UnixSocket { socket_type: 1, partners: partners.to_vec(), ..UnixSocket::default() }),
        ..file(fd, "socket:[9]", 2)
    };
    // The inode of descriptor 3 is 1003 here.
    assert_eq!(plan(&with(vec![socket(3, &[1004]), socket(4, &[1003]), socket(5, &[])])).channels, []);
    let channels = plan(&with(vec![socket(3, &[1004])])).channels;
    assert_eq!((channels[0].kind, channels[0].external.as_deref()), (ChannelKind::Socket(1), Some("unix[1003]")));
    fd_refused(socket(3, &[1004, 1005]), &Refusal::ConnectedSocket { fd: 3 });
    fd_refused(shared(socket(3, &[])), &Refusal::SharedObject { fd: 3, kind: "a Unix socket".into(), pid: 50 });
    let Verdict::Movable(_) = tree(with(vec![socket(3, &[1004])]), child(vec![socket(4, &[1003])])) else { panic!("a tree's own pair") };
    let named = |can_be_found, was_accepted| {
        let name = Some("/run/x".to_owned());
        Fd { unix: Some(UnixSocket { socket_type: 1, name, can_be_found, was_accepted, ..UnixSocket::default() }), ..socket(3, &[]) }
    };
    for fd in [named(false, false), named(true, true)] {
        assert_eq!(plan(&with(vec![fd])).channels, []);
    }
    assert_eq!(plan(&with(vec![named(true, false)])).channels[0].kind, ChannelKind::Listener(1));
    // tmux: terminals are attached to its windows through its socket.
    let window = Fd { master_of: Some(7), ..device(9, "/dev/ptmx", 5, 2) };
    let mut server = named(true, false);
    server.unix.as_mut().unwrap().listens = true;
    plan(&with(vec![server.clone()]));
    only(&with(vec![window, server]), &Refusal::ShowsWindows);
}

#[test]
fn sockets_for_datagrams() {
    let socket = |name: Option<&str>, peer: Option<u64>, peer_has_name| {
        let (name, partners) = (name.map(str::to_owned), peer.into_iter().collect());
        let unix = UnixSocket { socket_type: libc::SOCK_DGRAM, name, peer, peer_has_name, partners, ..UnixSocket::default() };
        Fd { socket: Some("UNIX".into()), mode: libc::S_IFSOCK, unix: Some(unix), ..file(3, "socket:[9]", 2) }
    };
    let other = || Fd { fd: 4, inode: 1004, ..socket(Some("/run/y"), None, false) };
    let kind_of = |fds| plan(&with(fds)).channels.first().map(|channel| channel.kind);
    let (named, pair) = (Some(ChannelKind::Datagrams), Some(ChannelKind::Socket(libc::SOCK_DGRAM)));
    assert_eq!(kind_of(vec![socket(None, None, false)]), None);
    assert_eq!(kind_of(vec![socket(Some("/run/x"), None, false)]), named);
    assert_eq!(kind_of(vec![socket(Some("/run/x"), Some(1009), true)]), named);
    // The log, most often.
    assert_eq!(kind_of(vec![socket(None, Some(1009), true)]), pair);
    assert_eq!(kind_of(vec![socket(None, Some(1004), true), other()]), named);
    assert_eq!(kind_of(vec![socket(None, Some(1004), false), Fd { fd: 4, inode: 1004, ..socket(None, Some(1003), false) }]), None);
    let found = plan(&with(vec![other()]));
    assert!(found.has_network && found.channels[0].external.as_deref() == Some("unix[1004]"));
    fd_refused(socket(Some("/run/x"), Some(1009), false), &Refusal::ConnectedSocket { fd: 3 });
    let abroad = Fd {
        unix: Some(UnixSocket { leads_abroad: true, ..socket(Some("/x"), Some(7), false).unix.unwrap() }),
        ..socket(None, None, false)
    };
    fd_refused(abroad, &Refusal::ConnectedSocket { fd: 3 });
}

#[test]
fn handles_on_processes() {
    let handle = |pid| Fd { handle_of: Some(pid), ..anonymous(3, "[pidfd]") };
    assert_eq!(plan(&with(vec![handle(100), Fd { fd: 4, ..handle(-1) }])).channels, []);
    fd_refused(handle(101), &Refusal::KernelObject { fd: 3, kind: "pidfd".into() });
    let Verdict::Movable(_) = tree(with(vec![handle(101)]), child(vec![])) else { panic!("a handle on a child that goes along") };
}

#[test]
fn a_counter_that_would_become_another() {
    plan(&with(vec![anonymous(3, "[eventfd]")]));
    let kind = "eventfd-semaphore".to_owned();
    fd_refused(Fd { odd: Some(kind.clone()), ..anonymous(3, "[eventfd]") }, &Refusal::KernelObject { fd: 3, kind });
}

#[test]
fn a_link_as_a_place() {
    let link = |links, leads_there| Fd { mode: libc::S_IFLNK | 0o777, links, leads_there, ..file(3, "/tmp/l", libc::O_PATH) };
    plan(&with(vec![link(1, true), Fd { fd: 4, ..link(0, false) }]));
    fd_refused(link(1, false), &Refusal::FileGone { fd: 3, path: "/tmp/l".into() });
}

#[test]
fn sockets_of_the_network_come_along_if_their_ports_do() {
    let address = "0.0.0.0:80".parse().unwrap();
    let flow = Flow { protocol: InetProtocol::Tcp, local: address, remote: None };
    let listener = |change: &dyn Fn(&mut InetSocket)| {
        let mut inet = InetSocket { flows: vec![flow], listens: true, ..InetSocket::default() };
        change(&mut inet);
        Fd { socket: Some("TCP".into()), mode: libc::S_IFSOCK, inet: Some(inet), ..file(3, "socket:[9]", 2) }
    };
    assert!(plan(&with(vec![listener(&|_| {})])).has_network && !plan(&plain()).has_network);
    fd_refused(shared(listener(&|_| {})), &Refusal::SharedSocket { fd: 3, pid: 50 });
    fd_refused(listener(&|inet| inet.rivals = vec![77]), &Refusal::SharedPort { fd: 3, address });
    fd_refused(listener(&|inet| inet.odd = Some("tls".into())), &Refusal::OddSocket { fd: 3, why: "tls".into() });
    // Two of its own on one port.
    let own = listener(&|inet| inet.rivals = vec![1004]);
    let other = Fd { fd: 4, inode: 1004, ..listener(&|_| {}) };
    assert!(plan(&with(vec![own, other])).has_network);
}
