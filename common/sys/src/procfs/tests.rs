use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use proptest::prelude::*;

use super::*;
use crate::path_text::text_of;

/// Each has at most 15 bytes, so it is a complete command name, too.
const NAMES: [&[u8]; 6] = [b"a) Z 1 (b) ", b"\nPPid:\t1\n", b"\xff\xc3 \\040\\x41", b") - (", b" x\r", b"[vdso]"];

/// A shell that runs from a file with a given name, until it is dropped.
struct Named {
    child: Child,
    program: PathBuf,
    _directory: tempfile::TempDir,
}

impl Named {
    fn start(name: &[u8]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().canonicalize().unwrap().join(OsStr::from_bytes(name));
        // Another thread's fork would inherit a descriptor that writes to the program, and exec would fail with ETXTBSY.
        assert!(Command::new("cp").arg("/bin/sh").arg(&program).status().unwrap().success());
        let mut child = Command::new(&program).args(["-c", "echo; read x"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        Self { child, program, _directory: directory }
    }

    fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }
}

impl Drop for Named {
    fn drop(&mut self) {
        // This closes the input of the shell.
        self.child.wait().unwrap();
    }
}

fn own_pid() -> i32 {
    std::process::id().cast_signed()
}

#[test]
fn stat_fields_have_the_numbers_of_the_man_page() {
    let numbers: String = (4..=52).map(|number| format!(" {number}")).collect();
    let stat = Stat::parse(format!("1 (a) Z (b) S{numbers}\n")).unwrap();
    assert_eq!((stat.pid(), stat.name(), stat.state()), (Some(1), "a) Z (b", 'S'));
    assert_eq!([stat.ppid(), stat.pgid(), stat.session(), stat.tpgid(), stat.nice(), stat.policy()], [4, 5, 6, 8, 19, 41].map(Some));
    assert_eq!([stat.user_ticks(), stat.system_ticks(), stat.child_user_ticks(), stat.child_system_ticks()], [14, 15, 16, 17].map(Some));
    assert_eq!([stat.tty(), stat.flags(), stat.child_minor_faults(), stat.start_ticks()], [7, 9, 11, 22].map(Some));
    assert_eq!(
        (stat.end_code(), stat.start_data(), stat.arguments(), stat.environment()),
        (Some(27), Some(45), Some(48..49), Some(50..51))
    );
}

#[test]
fn stat_reports_exit_and_terminal() {
    let stat = |state: char, flags: u64| Stat::parse(format!("1 () {state} 0 0 0 -2147448831 -1 {flags}")).unwrap();
    assert!(!stat('R', 0).is_exiting() && !stat('R', 0).is_kernel_thread() && stat('I', 0x20_0000).is_kernel_thread());
    assert!(stat('R', 4).is_exiting() && !stat('R', 4).has_exited());
    assert!(stat('Z', 0).has_exited() && stat('X', 0).is_exiting());
    assert_eq!((stat('R', 0).tty(), stat('R', 0).nice()), (Some(libc::makedev(136, 0x8_0001)), None));
    assert!(["", "1 (a", "1 (a) ", ") S ("].into_iter().all(|text| Stat::parse(text).is_none()));
}

#[test]
fn stat_and_status_of_real_processes_are_read_whatever_the_name() {
    for name in NAMES {
        let process = Named::start(name);
        let pid = process.pid();
        for stat in [Stat::read(pid).unwrap(), Stat::of_thread(pid, pid).unwrap()] {
            assert_eq!((stat.pid(), stat.name(), stat.ppid()), (Some(pid), &*String::from_utf8_lossy(name), Some(own_pid())));
            assert!(!stat.is_exiting());
            let length = |file: &str| std::fs::read(format!("/proc/{pid}/{file}")).unwrap().len();
            assert_eq!((stat.arguments().unwrap().count(), stat.environment().unwrap().count()), (length("cmdline"), length("environ")));
        }
        assert_eq!((status(pid).unwrap().ppid, number(&text(pid, "status").unwrap(), "PPid")), (own_pid(), Some(own_pid())));
        assert!(pids().unwrap().contains(&pid));
        assert_eq!(threads(pid).unwrap(), [pid]);
        assert!(threads(own_pid()).unwrap().into_iter().flat_map(|tid| children(own_pid(), tid)).flatten().any(|child| child == pid));
    }
}

#[test]
fn maps_of_real_processes_are_read_whatever_the_name() {
    for name in NAMES {
        let process = Named::start(name);
        let text = text(process.pid(), "maps").unwrap();
        assert_eq!(maps(&text).count(), text.matches('\n').count());
        let inode = process.program.metadata().unwrap().ino();
        let code = maps(&text).find(|entry| entry.is_executable() && entry.inode() == Some(inode)).unwrap();
        assert_eq!(code.name, process.program.to_string_lossy().replace('\n', "\\012"));
        assert_eq!(std::fs::read_link(code.link(process.pid())).unwrap(), process.program);
        let vdso = maps(&text).find(|entry| entry.name == "[vdso]").unwrap().addresses().unwrap();
        assert_eq!(executable_ranges(process.pid()).unwrap()[0], (vdso.start, vdso.end));
        assert!(maps(&super::text(process.pid(), "smaps").unwrap()).eq(maps(&text)));
    }
}

#[test]
fn a_line_of_maps_is_parsed() {
    let file = MapEntry::parse("00400000-00401000 rw-s 0000a000 103:2f 5    /a  file (deleted)").unwrap();
    assert_eq!((file.addresses(), file.offset(), file.inode()), (Some(0x40_0000..0x40_1000), Some(0xa000), Some(5)));
    assert_eq!((file.device(), file.name), (Some(libc::makedev(0x103, 0x2f)), "/a  file (deleted)"));
    assert_eq!(file.link(7), "/proc/7/map_files/400000-401000");
    let of = |permissions: &str| {
        let line = format!("1000-2000 {permissions} 00000000 00:00 0 ");
        let entry = MapEntry::parse(&line).unwrap();
        assert_eq!((entry.inode(), entry.name), (None, ""));
        [entry.is_readable(), entry.is_writable(), entry.is_executable(), entry.is_shared(), entry.writes_to_file()].map(u8::from)
    };
    assert_eq!(["rw-s", "rw-p", "r--s", "--xp"].map(of), [[1, 1, 0, 1, 1], [1, 1, 0, 0, 0], [1, 0, 0, 1, 0], [0, 0, 1, 0, 0]]);
    assert_eq!(MapEntry::parse("7f00"), None);
}

#[test]
fn the_vdso_is_the_first_executable_range() {
    let maps = "400000-401000 r-xp 0 0:0 1 /bin/x\n500000-501000 rw-p 0 0:0 0\n7f0000-7f1000 r-xp 0 0:0 0 [vdso]\nffffffffff600000-ffffffffff601000 r-xp 0 0:0 0 [vsyscall]\n";
    assert_eq!(executable_in(maps), [(0x7f0000, 0x7f1000), (0x400000, 0x401000)]);
}

#[test]
fn fields_are_found_by_their_whole_name() {
    let text = "State:\tT (stopped)\nPPid:\t7\nTracerPid:\t9\nSigPnd:\t1\nShdPnd:\t2\nSeccomp_filters:\t3\nSeccomp:\t2\nSigIgn:\t4000\nVmLck:\t  8 kB\n";
    let status = parse_status(text);
    assert_eq!((status.state, status.ppid, status.tracer, status.seccomp), ('T', 7, 9, true));
    assert_eq!((status.pending, status.ignored), (3, 0x4000));
    assert_eq!(
        (field(text, "Seccomp"), field(text, "Pid"), number(text, "VmLck"), hex(text, "SigIgn")),
        (Some("2"), None, Some(8), Some(0x4000))
    );
}

#[test]
fn a_real_descriptor_leads_to_its_mount() {
    let file = std::fs::File::open("/proc/self/stat").unwrap();
    assert!(fds(own_pid()).unwrap().contains(&file.as_raw_fd()));
    let info = fdinfo("self", file.as_raw_fd()).unwrap();
    assert_eq!(open_flags(&info).unwrap() & (libc::O_ACCMODE | libc::O_CLOEXEC), libc::O_CLOEXEC);
    let table = mountinfo("self").unwrap();
    assert_eq!(mounts(&table).count(), table.lines().count());
    let mount = mounts(&table).find(|mount| Some(mount.id) == number(&info, "mnt_id")).unwrap();
    assert_eq!((mount.kind, &*mount.mount_point(), mount.device), ("proc", Path::new("/proc"), file.metadata().unwrap().dev()));
}

#[test]
fn a_line_of_mountinfo_is_parsed() {
    let line = text_of(b"36 35 98:300 /a\\040-\\040b /\xff\\134040\\134x41\\012 ro,noatime shared:2 master:1 - fuse.x  rw,cpu".to_vec());
    let mount = MountEntry::parse(&line).unwrap();
    assert_eq!((mount.id, mount.parent, mount.device), (36, 35, libc::makedev(98, 300)));
    assert_eq!((mount.root(), mount.mount_point()), ("/a - b".into(), OsStr::from_bytes(b"/\xff\\040\\x41\n").into()));
    assert_eq!((mount.options, mount.kind, mount.super_options), ("ro,noatime", "fuse.x", "rw,cpu"));
    assert_eq!(MountEntry::parse("36 35 98:0 / /x rw"), None);
}

#[test]
fn real_mount_points_are_read_whatever_the_name() {
    let directory = tempfile::tempdir().unwrap();
    let points = NAMES.map(|name| directory.path().canonicalize().unwrap().join(OsStr::from_bytes(name)));
    let script = r#"for point; do mkdir "$point" && mount -t tmpfs "a - b" "$point" || exit; done; cat /proc/self/mountinfo"#;
    let output = Command::new("unshare").args(["--mount", "sh", "-c", script, "sh"]).args(&points).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let table = text_of(output.stdout);
    for point in points {
        assert_eq!(mounts(&table).find(|mount| mount.mount_point() == point).map(|mount| mount.kind), Some("tmpfs"), "{point:?}");
    }
}

proptest! {
    #[test]
    fn any_name_is_read_from_stat(name in "[() \nZ1é]{0,15}") {
        let stat = Stat::parse(format!("7 ({name}) S 3 4")).unwrap();
        prop_assert_eq!((stat.pid(), stat.name(), stat.state(), stat.ppid()), (Some(7), &*name, 'S', Some(3)));
    }

    #[test]
    fn any_path_is_unescaped(path in proptest::collection::vec(proptest::sample::select(b" \t\n\\x0134f\xff\xc3\xa9".to_vec()), 0..20)) {
        let escape = |byte: &u8| if b" \t\n\\".contains(byte) { format!("\\{byte:03o}").into_bytes() } else { vec![*byte] };
        let line = format!("1 2 0:3 / {} rw - tmpfs none rw", text_of(path.iter().flat_map(escape).collect()));
        let point = MountEntry::parse(&line).unwrap().mount_point();
        prop_assert_eq!(point.as_os_str().as_bytes(), &path[..]);
    }
}
