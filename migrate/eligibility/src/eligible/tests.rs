//! One test for each rule, on facts built by hand, and the promise that no facts make the judge panic.

use mosix_api::stored::layout::Descriptor;
use proptest::prelude::*;

use super::*;
use crate::facts::{Device, Fd, Holder, Link, Mapping, Namespaces, SharedWith, Thread};

mod alone;
/// A process alone.
fn judge(facts: &Facts, own: &Own) -> Verdict {
    super::judge(&Group::of_one(facts.clone()), own)
}

const TTY: Device = Device { major: 136, minor: 3 };

fn namespaces() -> Namespaces {
    Namespaces([("mnt", "mnt:[1]"), ("time_for_children", "time:[2]")].map(|(name, link)| (name.into(), link.into())).into())
}

fn own() -> Own {
    Own { namespaces: namespaces(), pids: vec![10, 11] }
}

fn there(path: &str) -> Link {
    Link { path: path.into(), leads_there: true, links: 1 }
}

/// An ordinary program with a terminal, on which nothing is open.
fn plain() -> Facts {
    Facts {
        pid: 100,
        ppid: 50,
        pgid: 100,
        sid: 50,
        state: 'R',
        tty: Some(TTY),
        tpgid: 100,
        age_ms: 60_000,
        uids: [1000; 4],
        gids: [1000; 4],
        comm: "burn".into(),
        exe: there("/usr/bin/burn"),
        cwd: there("/tmp"),
        root: "/".into(),
        threads: vec![Thread { tid: 100, cpus: 2, ..Thread::default() }],
        namespaces: namespaces(),
        ..Facts::default()
    }
}

fn file(fd: i32, path: &str, flags: i32) -> Fd {
    let inode = u64::try_from(fd).unwrap() + 1000;
    Fd {
        fd,
        description: fd,
        link: path.into(),
        flags,
        mode: libc::S_IFREG | 0o644,
        leads_there: true,
        mnt_id: 29,
        dev: 5,
        inode,
        ..Fd::default()
    }
}

fn pipe(fd: i32, inode: u64, flags: i32) -> Fd {
    let link = format!("pipe:[{inode}]");
    Fd { link, mode: libc::S_IFIFO | 0o600, inode, leads_there: false, ..file(fd, "", flags) }
}

fn device(fd: i32, path: &str, major: u32, minor: u32) -> Fd {
    Fd { mode: libc::S_IFCHR | 0o666, rdev: Device { major, minor }.to_raw(), ..file(fd, path, libc::O_RDWR) }
}

fn anonymous(fd: i32, kind: &str) -> Fd {
    Fd { link: format!("anon_inode:{kind}"), mode: 0o600, leads_there: false, ..file(fd, "", libc::O_RDWR) }
}

/// Adds an outside holder of the same description.
fn shared(fd: Fd) -> Fd {
    held(fd, true, true, true)
}

fn held(mut fd: Fd, same_description: bool, reads: bool, writes: bool) -> Fd {
    fd.holders.push(Holder { pid: 50, fd: 1, same_description, reads, writes });
    fd
}

fn with(fds: Vec<Fd>) -> Facts {
    Facts { fds, ..plain() }
}

fn plan(facts: &Facts) -> Plan {
    match judge(facts, &own()) {
        Verdict::Movable(plan) => plan,
        Verdict::Stays(reasons) => panic!("stays: {reasons:?}"),
    }
}

fn stays(facts: &Facts) -> Vec<Refusal> {
    match judge(facts, &own()) {
        Verdict::Movable(plan) => panic!("moves: {plan:?}"),
        Verdict::Stays(reasons) => reasons,
    }
}

/// It stays for exactly this reason.
#[track_caller]
fn only(facts: &Facts, wanted: &Refusal) {
    assert_eq!(stays(facts), std::slice::from_ref(wanted));
}

fn fd_refused(fd: Fd, wanted: &Refusal) {
    only(&with(vec![fd]), wanted);
}

#[test]
fn an_ordinary_one_moves() {
    let plan = plan(&plain());
    assert_eq!((plan.root.pid, plan.root.uid, plan.others.is_empty(), plan.channels, plan.tty), (100, 1000, true, vec![], None));
}

#[test]
fn who_it_is() {
    only(&Facts { pid: 1, ..plain() }, &Refusal::Init);
    only(&Facts { kernel_thread: true, ..plain() }, &Refusal::KernelThread);
    only(&Facts { state: 'Z', ..plain() }, &Refusal::Ended);
    only(&Facts { state: 'Z', threads: vec![Thread::default(); 2], ..plain() }, &Refusal::FirstThreadEnded);
    only(&Facts { pid: 11, ..plain() }, &Refusal::OurOwn);
}

#[test]
fn what_it_does() {
    let thread = |tracer_pid, seccomp_mode, apart| {
        let odd = Thread { tid: 101, tracer_pid, is_tracer_ours: tracer_pid == 7, seccomp_mode, apart, cpus: 2 };
        Facts { threads: vec![Thread { tid: 100, ..Thread::default() }, odd], ..plain() }
    };
    plan(&Facts { state: 'T', ..plain() });
    only(&thread(7, 0, false), &Refusal::BeingMoved);
    only(&thread(9, 0, false), &Refusal::Traced { tracer: 9 });
    plan(&thread(0, 2, false));
    only(&thread(0, 0, true), &Refusal::ThreadsDiffer);
    only(&Facts { waits_for_lock: true, ..plain() }, &Refusal::WaitsForLock);
    only(&Facts { system_v: true, ..plain() }, &Refusal::SystemVObjects);
    let tells = |inside| Facts { inside, ..plain() };
    plan(&tells(Inside { exec_gain: 1, ..Inside::default() }));
    only(&tells(Inside { landlocked: true, ..Inside::default() }), &Refusal::Landlocked);
    only(&tells(Inside { dispatches_calls: true, ..Inside::default() }), &Refusal::DispatchesCalls);
    let names = vec!["user secret".to_owned()];
    only(&tells(Inside { keys: names.clone(), ..Inside::default() }), &Refusal::Keys { names });
}

#[test]
fn where_it_is() {
    let mut other = plain();
    other.namespaces.0.insert("mnt".into(), "mnt:[9]".into());
    only(&other, &Refusal::OtherNamespaces { names: vec!["mnt".into()] });
    let mut other = plain();
    other.namespaces.0.remove("time_for_children");
    only(&other, &Refusal::OtherNamespaces { names: vec!["time_for_children".into()] });
    let mut later = plain();
    later.namespaces.0.extend(["time", "time_for_children"].map(|name| (name.into(), "time:[9]".into())));
    plan(&later);
    only(&Facts { sid: 0, ..plain() }, &Refusal::LedFromOutside);
    only(&Facts { pgid: 0, ..plain() }, &Refusal::LedFromOutside);
    plan(&Facts { root: "/jail".into(), ..plain() });
    let gone = "/jail (deleted)";
    only(&Facts { root: gone.into(), ..plain() }, &Refusal::Chroot { path: gone.into() });
    let gone = Link { path: "/x (deleted)".into(), leads_there: false, links: 1 };
    only(&Facts { cwd: gone.clone(), ..plain() }, &Refusal::DirectoryGone { path: gone.path.clone() });
    only(&Facts { exe: gone.clone(), ..plain() }, &Refusal::ProgramGone { path: gone.path.clone() });
    only(&Facts { foreign: true, ..plain() }, &Refusal::ForeignProgram { path: plain().exe.path });
    only(&Facts { confined_by: Some("man".into()), ..plain() }, &Refusal::Confined { profile: "man".into() });
    // Without any name CRIU makes it anew.
    plan(&Facts { cwd: Link { links: 0, ..gone.clone() }, ..plain() });
    plan(&Facts { cwd: Link { path: "/proc/7 (deleted)".into(), ..gone }, ..plain() });
}

#[test]
fn what_it_shares() {
    only(&Facts { children: vec![7, 8], ..plain() }, &Refusal::NewChildren { pids: vec![7, 8] });
    let shares = |what| Facts { shared_with: vec![SharedWith { pid: 7, what }], ..plain() };
    only(&shares(SharedWhat::Memory), &Refusal::SharesMemory { pid: 7 });
    only(&shares(SharedWhat::Files), &Refusal::SharesFiles { pid: 7 });
    only(&shares(SharedWhat::Directory), &Refusal::SharesDirectory { pid: 7 });
    only(&Facts { opaque: vec![1, 2], ..plain() }, &Refusal::Opaque { pid: 2 });
}

#[test]
fn files() {
    let path = || "/tmp/f".to_owned();
    let all = [libc::O_RDONLY, libc::O_WRONLY, libc::O_RDWR].map(|flags| file(flags, "/tmp/f", flags));
    assert_eq!(plan(&with(all.to_vec())).channels, []);
    let lease = || vec!["1: LEASE  ACTIVE    READ 25 00:1d:54 0 EOF".into()];
    fd_refused(Fd { locks: lease(), ..file(3, "/tmp/f", 0) }, &Refusal::Locked { fd: 3, path: path() });
    fd_refused(file(3, "/proc/kmsg", 0), &Refusal::MachineFile { fd: 3, path: "/proc/kmsg".into() });
    fd_refused(
        Fd { socket: Some("TCP".into()), mode: libc::S_IFSOCK, ..file(3, "socket:[9]", 2) },
        &Refusal::Socket { fd: 3, protocol: "TCP".into() },
    );
    let directory = || Fd { mode: libc::S_IFDIR, ..file(3, "/tmp/f", 0) };
    assert_eq!(plan(&with(vec![directory()])).channels, []);
    assert_eq!(plan(&with(vec![shared(directory())])).channels, []);
    fd_refused(shared(Fd { pos: 7, ..directory() }), &Refusal::SharedOffset { fd: 3, path: path(), pid: 50 });
}

fn served(access: i32) -> ChannelKind {
    ChannelKind::Served { stream: false, access, locks: false, cached: false, write_behind: false }
}

const WRITTEN_BEHIND: ChannelKind =
    ChannelKind::Served { stream: false, access: libc::O_WRONLY, locks: false, cached: false, write_behind: true };

#[test]
fn what_cannot_be_opened_elsewhere_is_served() {
    let kinds = |fd: Fd| plan(&with(vec![fd])).channels.into_iter().map(|channel| channel.kind).collect::<Vec<_>>();
    for flags in [libc::O_RDONLY, libc::O_RDWR, libc::O_RDWR | libc::O_APPEND] {
        assert_eq!(kinds(shared(file(3, "/tmp/f", flags))), [served(flags & libc::O_ACCMODE)]);
    }
    let gone = || Fd { leads_there: false, links: 1, ..file(3, "/tmp/f", 0) };
    let foreign = |flags| Fd { foreign_mount: true, links: 1, ..file(3, "/tmp/f", flags) };
    let large = || Fd { links: 0, allocated_bytes: super::MAX_DELETED_BYTES + 1, ..gone() };
    for fd in [gone(), foreign(0), large(), Fd { links: 0, inode_holders: vec![50], ..gone() }, file(3, "/proc/stat", 0)] {
        assert_eq!(kinds(fd), [served(0)]);
    }
    assert_eq!(kinds(Fd { links: 0, ..gone() }), []);
    assert_eq!(kinds(foreign(libc::O_WRONLY)), [WRITTEN_BEHIND]);
    assert_eq!(kinds(foreign(libc::O_WRONLY | libc::O_APPEND)), [WRITTEN_BEHIND]);
    assert_eq!(kinds(file(3, "/proc/100/maps", 0)), []);
    let lock =
        |kind: &str| Fd { locks: vec![format!("1: {kind}  ADVISORY  WRITE 100 00:1d:1003 0 EOF")], ..file(3, "/tmp/f", libc::O_WRONLY) };
    for kind in ["FLOCK", "POSIX", "OFDLCK"] {
        assert_eq!(kinds(lock(kind)), [ChannelKind::Served { stream: false, access: 1, locks: true, cached: true, write_behind: false }]);
    }
}

#[test]
fn a_locked_file_is_cached_if_all_its_descriptions_are_the_groups_alone() {
    let locked = |fd: Fd| Fd { inode: 7, locks: vec!["1: POSIX  ADVISORY  WRITE 100 00:1d:7 0 EOF".into()], ..fd };
    let is_cached = |fds: Vec<Fd>| {
        let kinds: Vec<_> = plan(&with(fds)).channels.into_iter().map(|channel| channel.kind).collect();
        assert!(!kinds.is_empty());
        kinds.iter().all(|kind| matches!(kind, ChannelKind::Served { cached: true, .. }))
    };
    let plain = |number| Fd { inode: 7, ..file(number, "/tmp/f", libc::O_RDWR) };
    assert!(is_cached(vec![locked(plain(3)), plain(4)]));
    assert!(!is_cached(vec![locked(plain(3)), shared(plain(4))]), "its position is also others'");
    assert!(!is_cached(vec![locked(plain(3)), Fd { inode: 7, ..file(4, "/tmp/f", libc::O_WRONLY | libc::O_APPEND) }]));
    assert!(!is_cached(vec![Fd { writers: vec![50], ..locked(plain(3)) }]), "nobody tells what is written by a mapping");
    assert!(!is_cached(vec![locked(file(3, "/proc/sys/kernel/random/uuid", 0))]));
    // What it was to be it stays, even if the other has ended.
    let (first, now) = (with(vec![Fd { writers: vec![50], ..locked(plain(3)) }]), with(vec![plain(3)]));
    let before = plan(&first);
    let Verdict::Movable(again) = super::judge_again(&Group::of_one(now.clone()), &own(), &before.channels) else { panic!("stays") };
    assert!(before.fits(&again));
    let many =
        |count: i32| (3..3 + count).map(|fd| Fd { inode: fd as u64, mnt_id: 1, ..locked(file(fd, "/tmp/f", 2)) }).collect::<Vec<_>>();
    let different = |fds: Vec<Fd>| fds.into_iter().map(|fd| Fd { inode: fd.fd as u64, ..fd }).collect::<Vec<_>>();
    assert!(is_cached(different(many(1000))) && !is_cached(different(many(1001))));
}

#[test]
fn descriptions_of_one_file_are_served_together() {
    let same = |fd, flags| Fd { inode: 7, ..file(fd, "/tmp/f", flags) };
    let locked = Fd { locks: vec!["1: FLOCK  ADVISORY  WRITE 1 00:1d:7 0 EOF".into()], ..same(4, 2) };
    let facts = with(vec![same(3, 0), locked, Fd { description: 4, ..same(5, 2) }]);
    let found = plan(&facts);
    let fds: Vec<Vec<i32>> = found.channels.iter().map(|channel| channel.fds.iter().map(|end| end.fd).collect()).collect();
    assert_eq!(fds, [vec![3], vec![4, 5]]);
    assert!(found.channels.iter().all(|channel| channel.key == "file[1d:7]" && channel.external.as_ref() == Some(&channel.key)));
    // Unlocked, it would be opened by its path; but not if all is ready for the other way.
    let free = Group::of_one(with(vec![same(3, 0), same(4, 2), Fd { description: 4, ..same(5, 2) }]));
    assert!(matches!(super::judge(&free, &own()), Verdict::Movable(plan) if plan.channels.is_empty()));
    assert!(matches!(judge_again(&free, &own(), &found.channels), Verdict::Movable(plan) if found.fits(&plan)));
    // CRIU would take the mapping for one of them.
    let map = Mapping { name: "/tmp/f".into(), shared: true, ..Mapping::default() };
    only(&Facts { maps: vec![map], ..facts }, &Refusal::MixedFile { fd: 3, path: "/tmp/f".into() });
}

#[test]
fn a_handle_on_a_namespace_is_carried_if_it_is_its_own() {
    let handle = |link: &str| Fd { leads_there: false, ..file(3, link, 0) };
    assert_eq!(plan(&with(vec![handle("mnt:[1]")])).channels, []);
    fd_refused(handle("mnt:[9]"), &Refusal::KernelObject { fd: 3, kind: "mnt".into() });
}

#[test]
fn a_shared_log_is_written_behind() {
    let out = |fd| Fd { inode: 0x2a, description: 1, ..shared(file(fd, "/tmp/out", libc::O_WRONLY | libc::O_APPEND)) };
    let found = plan(&with(vec![out(1), out(2)])).channels;
    let wanted = Channel {
        id: 0,
        kind: WRITTEN_BEHIND,
        key: "file[1d:2a]".into(),
        external: Some("file[1d:2a]".into()),
        fds: vec![1, 2].into_iter().map(|fd| Descriptor { pid: 100, fd }).collect(),
    };
    assert_eq!(found, [wanted]);
    // Writes by two descriptions would lose their order.
    let second = Fd { description: 2, holders: vec![], ..out(2) };
    assert_eq!(plan(&with(vec![out(1), second])).channels.iter().map(|channel| channel.kind).collect::<Vec<_>>(), [served(1), served(1)]);
    let map = Mapping { name: "/tmp/out".into(), shared: true, ..Mapping::default() };
    only(&Facts { maps: vec![map], ..with(vec![out(1)]) }, &Refusal::MixedFile { fd: 1, path: "/tmp/out".into() });
}

#[test]
fn a_shared_output_is_written_behind() {
    let out = |flags| Fd { flags: flags | libc::O_WRONLY, ..shared(file(1, "/tmp/out", 0)) };
    let facts = with(vec![out(0)]);
    let found = plan(&facts);
    assert_eq!(found.channels[0].kind, WRITTEN_BEHIND);
    assert_eq!(plan(&with(vec![out(libc::O_SYNC)])).channels[0].kind, served(libc::O_WRONLY));
    // So it stays if a lock is taken meanwhile.
    let locked = Fd { locks: vec!["1: FLOCK  ADVISORY  WRITE 1 00:1d:7 0 EOF".into()], ..out(0) };
    let Verdict::Movable(again) = super::judge_again(&Group::of_one(with(vec![locked])), &own(), &found.channels) else { panic!("stays") };
    assert!(found.fits(&again));
}

#[test]
fn what_was_deleted_on_nfs_is_cached_and_cannot_be_mapped() {
    let path = "/home/x/.nfs000000000a1b2c3d00000005";
    let facts = with(vec![file(3, path, libc::O_RDWR)]);
    let found = plan(&facts);
    assert!(matches!(found.channels[0].kind, ChannelKind::Served { cached: true, locks: false, .. }), "{found:?}");
    let map = Mapping { name: path.into(), ..Mapping::default() };
    only(&Facts { maps: vec![map], ..plain() }, &Refusal::SpecialMapping { name: path.into() });
    only(&Facts { exe: there(path), ..plain() }, &Refusal::ProgramGone { path: path.into() });
}

#[test]
fn pipes() {
    let (read, write) = (libc::O_RDONLY, libc::O_WRONLY);
    let facts = with(vec![
        held(pipe(0, 70, read), false, false, true),
        held(pipe(1, 71, write), false, true, false),
        shared(pipe(2, 72, write)),
        pipe(5, 73, read),
        pipe(6, 73, write),
    ]);
    let channels = plan(&facts).channels;
    let short: Vec<_> = channels.iter().map(|channel| (channel.id, channel.kind, channel.key.as_str(), channel.fds[0].fd)).collect();
    let wanted = [
        (0, ChannelKind::PipeIn, "pipe:[70]", 0),
        (1, ChannelKind::PipeOut { alone: true }, "pipe:[71]", 1),
        (2, ChannelKind::PipeOut { alone: false }, "pipe:[72]", 2),
    ];
    assert_eq!(short, wanted);
    // A job server: each end by itself. And an input that others read, too.
    let end = |access| ChannelKind::Served { stream: true, access, locks: false, cached: false, write_behind: false };
    let kinds = |fds| plan(&with(fds)).channels.into_iter().map(|channel| (channel.kind, channel.fds[0].fd)).collect::<Vec<_>>();
    assert_eq!(kinds(vec![held(pipe(3, 70, read), false, true, false), pipe(4, 70, write)]), [(end(read), 3), (end(write), 4)]);
    assert_eq!(kinds(vec![shared(pipe(3, 70, libc::O_RDWR))]), [(end(libc::O_RDWR), 3)]);
    assert_eq!(kinds(vec![held(pipe(3, 70, read), false, true, false)]), [(end(read), 3)]);
    fd_refused(pipe(3, 70, write | libc::O_DIRECT), &Refusal::PacketPipe { fd: 3 });
    let named = |fd, flags| Fd { link: "/tmp/fifo".into(), leads_there: true, links: 1, ..pipe(fd, 70, flags) };
    assert_eq!(kinds(vec![named(3, write), named(4, read), named(5, read)]), [(end(read), 4), (end(write), 3)]);
    let found = plan(&with(vec![named(3, read)])).channels.remove(0);
    assert_eq!((found.key.as_str(), found.external.as_deref()), ("file[1d:46]", Some("file[1d:46]")));
}

/// A child of [`plain`].
fn child(fds: Vec<Fd>) -> Facts {
    Facts { pid: 101, ppid: 100, ..with(fds) }
}

fn tree(root: Facts, child: Facts) -> Verdict {
    super::judge(&Group { root: Facts { children: vec![child.pid], ..root }, others: vec![child], ended: vec![] }, &own())
}

/// Adds a holder of the same description in another member of the tree.
fn also_in(mut fd: Fd, pid: i32, other: i32) -> Fd {
    fd.holders.push(Holder { pid, fd: other, same_description: true, reads: true, writes: true });
    fd
}

#[test]
fn what_a_tree_shares_inside_goes_along() {
    let (read, write) = (libc::O_RDONLY, libc::O_WRONLY);
    let log = |fd, pid| also_in(Fd { inode: 7, ..file(fd, "/tmp/log", libc::O_RDWR) }, pid, 3);
    let root = with(vec![log(3, 101), held(pipe(4, 70, write), false, true, false)]);
    let mut inside = child(vec![log(3, 100), pipe(0, 70, read)]);
    inside.fds[1].holders.push(Holder { pid: 100, fd: 4, same_description: false, reads: false, writes: true });
    // The pipe's write end is held by a third one, too.
    let Verdict::Movable(plan) = tree(root.clone(), inside.clone()) else { panic!("stays") };
    assert_eq!(
        plan.channels.iter().map(|channel| channel.fds[0]).collect::<Vec<_>>(),
        [Descriptor { pid: 101, fd: 0 }, Descriptor { pid: 100, fd: 4 }]
    );
    let mut root = root;
    root.fds[1].holders.clear();
    let Verdict::Movable(plan) = tree(root, inside) else { panic!("stays") };
    assert_eq!((plan.channels.len(), plan.others.len(), plan.others.is_empty()), (0, 1, false));
}

#[test]
fn an_output_of_a_whole_tree_is_one_channel() {
    let out = |fd, pid: i32| also_in(Fd { inode: 0x2a, ..shared(file(fd, "/tmp/out", libc::O_WRONLY)) }, pid, 1);
    let Verdict::Movable(plan) = tree(with(vec![out(1, 101)]), child(vec![out(1, 100)])) else { panic!("stays") };
    let [channel] = plan.channels.as_slice() else { panic!("{plan:?}") };
    assert_eq!(channel.fds, [Descriptor { pid: 100, fd: 1 }, Descriptor { pid: 101, fd: 1 }]);
    // A child that ends or comes changes nothing.
    let Verdict::Movable(alone) = judge(&with(vec![shared(Fd { inode: 0x2a, ..file(1, "/tmp/out", libc::O_WRONLY) })]), &own()) else {
        panic!("stays")
    };
    assert!(plan.fits(&alone) && alone.fits(&plan));
    // Opened a second time by the child.
    let second = shared(Fd { inode: 0x2a, ..file(1, "/tmp/out", libc::O_WRONLY) });
    let root = shared(Fd { inode: 0x2a, ..file(1, "/tmp/out", libc::O_WRONLY) });
    let Verdict::Movable(plan) = tree(with(vec![root]), child(vec![second])) else { panic!("stays") };
    assert_eq!(plan.channels.iter().map(|channel| channel.kind).collect::<Vec<_>>(), [served(1), served(1)]);
}

#[test]
fn a_member_that_cannot_move_keeps_its_tree() {
    let Verdict::Stays(reasons) = tree(plain(), Facts { waits_for_lock: true, ..child(vec![]) }) else { panic!("moves") };
    assert_eq!(reasons, [Refusal::OfMember { pid: 101, comm: "burn".into(), reason: Box::new(Refusal::WaitsForLock) }]);
    let sharing = |what| Facts { shared_with: vec![SharedWith { pid: 100, what }], ..child(vec![]) };
    let Verdict::Movable(_) = tree(plain(), sharing(SharedWhat::Files)) else { panic!("a common table of open files stays") };
    let Verdict::Stays(_) = tree(plain(), sharing(SharedWhat::Directory)) else { panic!("a common folder moves") };
    let with_ended = Group { ended: vec![102], ..Group::of_one(Facts { children: vec![102], ..plain() }) };
    assert!(matches!(super::judge(&with_ended, &own()), Verdict::Movable(plan) if plan.others.is_empty()));
    let led = Facts { pgid: 77, ..child(vec![]) };
    let Verdict::Stays(reasons) = tree(plain(), led) else { panic!("moves") };
    assert!(reasons[0].to_string().contains("led by process 77"), "{reasons:?}");
    let Verdict::Movable(_) = tree(plain(), Facts { pgid: 101, ..child(vec![]) }) else { panic!("stays") };
}

#[test]
fn nameless_memory_moves_with_all_who_have_it_or_stays() {
    for name in ["/dev/zero (deleted)", "/dev/shm/x (deleted)"] {
        let map = |holder| Mapping { name: name.into(), shared: true, writable: true, holders: vec![holder], ..Mapping::default() };
        let root = |holder| Facts { maps: vec![map(holder)], ..plain() };
        let Verdict::Movable(_) = tree(root(101), Facts { maps: vec![map(100)], ..child(vec![]) }) else { panic!("{name} stays") };
        let Verdict::Stays(reasons) = tree(root(7), child(vec![])) else { panic!("{name} moves") };
        assert_eq!(reasons, [Refusal::SharedMapping { name: name.into(), pid: 7 }]);
    }
}

#[test]
fn devices_and_terminals() {
    let harmless = [3, 5, 7, 8, 9].map(|minor| device(i32::try_from(minor).unwrap(), "/dev/x", 1, minor));
    let mut fds = harmless.to_vec();
    fds.extend([0, 1].map(|fd| Fd { dev: 0x1a, ..device(fd, "/dev/pts/3", TTY.major, TTY.minor) }));
    let tty = plan(&with(fds)).tty.expect("a terminal");
    assert_eq!((tty.fds.iter().map(|end| end.fd).collect::<Vec<_>>(), tty.number()), (vec![0, 1], 3));
    let path = |path: &str| path.to_owned();
    fd_refused(device(3, "/dev/kmsg", 1, 11), &Refusal::DeviceFile { fd: 3, path: path("/dev/kmsg") });
    fd_refused(device(3, "/dev/fuse", 10, 229), &Refusal::DeviceFile { fd: 3, path: path("/dev/fuse") });
    fd_refused(device(3, "/dev/pts/4", 136, 4), &Refusal::OtherTerminal { fd: 3, path: path("/dev/pts/4") });
    fd_refused(device(3, "/dev/ptmx", 5, 2), &Refusal::OtherTerminal { fd: 3, path: path("/dev/ptmx") });
    fd_refused(Fd { mode: libc::S_IFBLK, ..file(3, "/dev/vda", 0) }, &Refusal::DeviceFile { fd: 3, path: path("/dev/vda") });
}

#[test]
fn a_terminal_moves_by_any_name_and_with_its_program() {
    let slave = |fd, number| Fd { dev: 0x1a, ..device(fd, &format!("/dev/pts/{number}"), 136, number) };
    let master = |number| Fd { master_of: Some(number), ..device(9, "/dev/ptmx", 5, 2) };
    let general = || Fd { dev: 6, ..device(3, "/dev/tty", 5, 0) };
    let found = plan(&with(vec![slave(0, 3), general()]));
    assert_eq!((found.external_terminals(), found.tty.unwrap().fds.len()), (vec!["tty[500:6]".to_owned()], 2));
    let leader = plan(&Facts { sid: 100, ..with(vec![slave(0, 3)]) });
    assert_eq!(leader.external_terminals(), ["tty[8803:1a]"]);
    only(&Facts { sid: 100, tpgid: 107, ..with(vec![slave(0, 3)]) }, &Refusal::JobInFront { group: 107 });
    // script(1): its child is controlled from the terminal that it has made.
    let inner = |tpgid, fds| Facts { sid: 101, tty: Some(Device { major: 136, minor: 7 }), tpgid, ..child(fds) };
    let script = || with(vec![slave(0, 3), master(7)]);
    let Verdict::Movable(both) = tree(script(), inner(101, vec![slave(0, 7)])) else { panic!("stays") };
    assert_eq!(both.tty.unwrap().fds, [Descriptor { pid: 100, fd: 0 }]);
    let Verdict::Movable(_) = tree(with(vec![master(7)]), inner(101, vec![slave(0, 7), general()])) else { panic!("stays") };
    for (root, tpgid) in [(with(vec![master(7)]), 100), (with(vec![master(7), general()]), 101)] {
        let Verdict::Stays(reasons) = tree(root, inner(tpgid, vec![slave(0, 7), general()])) else { panic!("moves") };
        let wanted = Refusal::OfMember { pid: 101, comm: "burn".into(), reason: Box::new(Refusal::GeneralTerminal { fd: 3 }) };
        assert_eq!(reasons, [wanted]);
    }
    let used = Refusal::SharedTerminal { fd: 9, path: "/dev/ptmx".into(), pid: 50 };
    only(&with(vec![held(master(7), false, true, true)]), &used);
    let console = Device { major: 4, minor: 1 };
    let found = stays(&Facts { tty: Some(console), ..with(vec![device(0, "/dev/tty1", 4, 1)]) });
    assert_eq!(found, [Refusal::OtherTerminal { fd: 0, path: "/dev/tty1".into() }]);
}

#[test]
fn kernel_objects() {
    let carried = ["[eventfd]", "[timerfd]", "[signalfd]", "[eventpoll]", "[io_uring]"];
    let fds = carried.iter().zip(3..).map(|(kind, fd)| anonymous(fd, kind)).collect();
    assert_eq!(plan(&with(fds)).channels, []);
    fd_refused(shared(anonymous(3, "[eventpoll]")), &Refusal::SharedObject { fd: 3, kind: "eventpoll".into(), pid: 50 });
    let ring = Fd { odd: Some("io_uring".into()), ..anonymous(3, "[io_uring]") };
    fd_refused(ring, &Refusal::KernelObject { fd: 3, kind: "io_uring".into() });
    for kind in ["inotify", "[fanotify]", "[pidfd]", "[perf_event]", "bpf-map", "[userfaultfd]"] {
        let bare = kind.trim_matches(['[', ']']).to_owned();
        fd_refused(anonymous(3, kind), &Refusal::KernelObject { fd: 3, kind: bare });
    }
}

#[test]
fn all_reasons_are_given_in_words() {
    let mut facts = with(vec![anonymous(3, "inotify"), device(4, "/dev/kmsg", 1, 11)]);
    facts.children = vec![1, 2, 3, 4, 5, 6];
    let words: Vec<String> = stays(&facts).iter().map(ToString::to_string).collect();
    assert_eq!(words.len(), 3);
    assert!(words[0].starts_with("it has just started 6 children (pid 1, 2, 3, 4, 5, ...)"), "{words:?}");
    assert!(words[1].contains("a file watch (inotify)"), "{words:?}");
    let many = (0..500).map(|fd| anonymous(fd, "inotify")).collect();
    assert_eq!(stays(&with(many)).len(), MAX_REFUSALS);
}

#[test]
fn left_alone() {
    let rules = AutoRules::default();
    assert_eq!(automatic(&plain(), &rules, 2), Vec::<String>::new());
    let reasons = |facts: &Facts| automatic(facts, &rules, 2).len();
    assert_eq!(reasons(&Facts { uids: [999; 4], ..plain() }), 1);
    for comm in ["bash", "vim.basic", "systemd-journal", "mosix-agent", "pvmd", "pvmd3", "hydra_pmi_proxy"] {
        assert_eq!(reasons(&Facts { comm: comm.into(), ..plain() }), 1, "{comm}");
    }
    let script = Facts { comm: "sweep".into(), exe: Link { path: "/usr/bin/dash".into(), ..plain().exe }, ..plain() };
    assert_eq!(reasons(&script), 1);
    assert_eq!(reasons(&Facts { age_ms: 10, ..plain() }), 1);
    assert_eq!(reasons(&Facts { nice: -1, ..plain() }), 1);
    assert_eq!(reasons(&Facts { realtime: true, ..plain() }), 1);
    let mut filtered = plain();
    filtered.threads[0].seccomp_mode = 2;
    assert_eq!(reasons(&filtered), 1);
    assert_eq!(reasons(&Facts { sid: 100, ..plain() }), 1);
    assert_eq!(automatic(&plain(), &rules, 4).len(), 1, "bound to 2 of 4 CPUs");
    let foreground = with(vec![device(0, "/dev/pts/3", TTY.major, TTY.minor)]);
    assert_eq!(reasons(&foreground), 0);
    assert_eq!(automatic(&foreground, &AutoRules { keep_foreground: true, ..AutoRules::default() }, 2).len(), 1);
    let partial: AutoRules = serde_json::from_str(r#"{"min_uid": 0, "exclude_more": ["burn"]}"#).expect("parses");
    assert_eq!(automatic(&plain(), &partial, 2).len(), 1);
    assert_eq!(partial.exclude, rules.exclude);
}

fn any_fd() -> impl Strategy<Value = Fd> {
    let link = prop_oneof![
        Just("pipe:[7]".to_owned()),
        Just("anon_inode:".to_owned()),
        Just("anon_inode:[".to_owned()),
        Just("/tmp/f".to_owned()),
        "\\PC{0,8}"
    ];
    let mode = prop_oneof![Just(0u32), Just(libc::S_IFREG), Just(libc::S_IFIFO), Just(libc::S_IFCHR), Just(libc::S_IFDIR), any::<u32>()];
    let holder = (any::<i32>(), any::<bool>(), any::<bool>(), any::<bool>());
    (any::<i32>(), link, mode, 0..4i32, any::<u64>(), any::<bool>(), proptest::option::of(holder)).prop_map(
        |(fd, link, mode, flags, rdev, leads_there, holder)| {
            let holders = holder.map(|(pid, same_description, reads, writes)| Holder { pid, fd, same_description, reads, writes });
            Fd {
                fd,
                description: fd,
                link,
                mode,
                flags,
                rdev,
                leads_there,
                inode: rdev % 3,
                mnt_id: fd,
                holders: holders.into_iter().collect(),
                ..Fd::default()
            }
        },
    )
}

proptest! {
    #[test]
    fn no_facts_make_it_panic(fds in proptest::collection::vec(any_fd(), 0..20), pid in any::<i32>(), state in any::<char>(), names in proptest::collection::vec("\\PC{0,12}", 0..4)) {
        let maps = names.iter().map(|name| Mapping { name: name.clone(), shared: pid % 2 == 0, ..Mapping::default() }).collect();
        let facts = Facts { pid, state, fds, maps, comm: names.concat(), ..plain() };
        match judge(&facts, &own()) {
            Verdict::Movable(plan) => {
                let mut ids: Vec<u16> = plan.channels.iter().map(|channel| channel.id).collect();
                ids.dedup();
                prop_assert_eq!(ids.len(), plan.channels.len());
                prop_assert!(plan.channels.iter().all(|channel| !channel.fds.is_empty()));
            }
            Verdict::Stays(reasons) => prop_assert!(!reasons.is_empty() && reasons.iter().all(|reason| !reason.to_string().is_empty())),
        }
        let _ = automatic(&facts, &AutoRules::default(), 2);
    }
}
