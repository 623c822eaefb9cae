//! What CRIU's images alone would get wrong: other builds of libraries, calls that are partly done, memory that others supply.

use std::fs;
use std::io::Read;
use std::path::Path;

use mosix_lab::{Child, Exec};

use crate::bed::{self, Bed, eventually};
use crate::checkpoints::mosixctl;

/// Starts a Perl program with the path of its files as `$file`, and waits until it has called `ready()`. `await_stop()` returns when the
/// test has called [`finish`].
fn start(bed: &Bed, name: &str, program: &str, with: impl FnOnce(Exec) -> Exec) -> Child {
    let prelude = r#"my $file = shift; sub ready { open(my $new, ">", "$file.ready") or die }
        sub is_over { -e "$file.stop" } sub await_stop { select(undef, undef, undef, 0.02) until is_over() }"#;
    let argv = vec!["perl".into(), "-e".into(), format!("{prelude} {program}").into(), bed.file(name).into()];
    let child = bed.start(with(bed.program(name, argv)));
    eventually("it is ready", || if bed.file(name).with_extension("ready").exists() { Ok(()) } else { Err("it is not".into()) });
    child
}

fn finish(bed: &Bed, name: &str, mut child: Child) {
    fs::write(bed.file(name).with_extension("stop"), "").unwrap();
    assert_eq!(bed::status(&mut child).code(), Some(0));
}

fn run(bed: &Bed, node: usize, script: &str, path: &Path) {
    let (status, said) = bed.node(node).output(bed.script("helper", script, &[path])).unwrap();
    assert!(status.success(), "{said}");
}

#[test]
fn lab_a_mapped_file_must_have_the_same_contents() {
    let Some(bed) = Bed::boot_with("builds", 3, false, &[r#"files.home_trees=["/home", "/tmp", "/var/tmp", "/srv"]"#]) else { return };
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let original = fs::read(maps.split_ascii_whitespace().find(|word| word.contains("/libgcc_s.so")).unwrap()).unwrap();
    let mut rebuilt = original.clone();
    rebuilt[original.windows(8).position(|window| window == b"\x03\0\0\0GNU\0").unwrap() + 8] ^= 1;
    // With this list of served directories `/run` is each node's own.
    let give = |node: usize, name: &str, bytes: &[u8]| {
        fs::write(bed.common_file("new"), bytes).unwrap();
        run(&bed, node, &format!("install -m 644 \"$1\" /run/{name}"), &bed.common_file("new"));
    };
    for (node, library, table) in [(0, &original, b"one"), (1, &rebuilt, b"one"), (2, &original, b"two")] {
        give(node, "library.so", library);
        give(node, "table", table);
    }
    let program = r#"open(my $table, "<", "/run/table") or die; syscall(9, 0, 4096, 1, 2, fileno($table), 0); ready(); await_stop()"#;
    let child = start(&bed, "builds", program, |exec| exec.env("LD_PRELOAD", "/run/library.so"));
    let expect_refusal = |target: &str, words: &str| {
        let why = bed.migrate(child.pid(), target).unwrap_err();
        assert!(why.contains(&format!("{target} does not have the same files: {words}")), "{why}");
    };
    expect_refusal("node2", "/run/library.so is another build");
    expect_refusal("node3", "/run/table has different contents");
    give(2, "table", b"one");
    bed.must_move(child.pid(), "node3");
    expect_refusal("node2", "/run/library.so is another build");
    bed.must_move(child.pid(), "home");
    finish(&bed, "builds", child);
}

#[test]
fn lab_a_write_is_whole_after_moves_and_after_one_that_fails() {
    const BYTES: usize = 40_000_000;
    let Some(bed) = Bed::boot("whole", 3, false) else { return };
    // The child reads only at the end, so the parent is in one write during all moves.
    let program = format!(
        r#"close STDIN; close STDOUT; close STDERR; my $data = pack("N*", 1 .. 500000) x 20; pipe(my $from, my $to);
        if (!fork) {{ close $to; await_stop(); local $/; exit(<$from> eq $data ? 0 : 1) }}
        ready(); syswrite($to, $data) == {BYTES} or exit 2; close $to; wait; exit($? ? 3 : 0)"#
    );
    let child = start(&bed, "inner", &program, |exec| exec);
    // A checkpoint is a move that is given up.
    let (status, said) = bed.node(0).output(mosixctl(&["checkpoint", &child.pid().to_string()], &bed.file("saved"))).unwrap();
    assert!(status.success(), "{said}");
    for target in ["node2", "node3", "home", "node2"] {
        bed.must_move(child.pid(), target);
    }
    finish(&bed, "inner", child);

    // This reader stays at home.
    let (mut reader, writer) = std::io::pipe().unwrap();
    let program = format!(r#"my $data = pack("N*", 1 .. 500000) x 20; ready(); exit(syswrite(STDOUT, $data) == {BYTES} ? 0 : 2)"#);
    let child = start(&bed, "outer", &program, |exec| exec.stdout(writer));
    let mut found = Vec::new();
    std::thread::scope(|scope| {
        let moves = scope.spawn(|| ["node2", "node3", "home", "node2"].map(|target| bed.must_move(child.pid(), target)));
        while !moves.is_finished() {
            (&mut reader).take(4096).read_to_end(&mut found).unwrap();
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
    });
    (&mut reader).take((BYTES - found.len()) as u64).read_to_end(&mut found).unwrap();
    finish(&bed, "outer", child);
    assert!(found == (1..=500_000_u32).flat_map(u32::to_be_bytes).collect::<Vec<_>>().repeat(20));
}

#[test]
fn lab_reserved_addresses_move_and_supplied_pages_do_not() {
    let Some(bed) = Bed::borrow("sparse") else { return };
    // 20 TiB with MAP_NORESERVE: looking at each page would take longer than a move may. pipe(2) writes its descriptors to some of them.
    let program = r#"my $at = syscall(9, 0, 20 << 40, 3, 0x4022, -1, 0); $at > 0 or die; my @places = map { $at + $_ * (1 << 40) + 4096 * $_ } 0 .. 19;
        sub look { join "", map { unpack("P8", pack("Q", $_)) } @places } syscall(22, $_) == 0 or die for @places;
        my $before = look(); ready(); await_stop(); exit(look() eq $before ? 0 : 1)"#;
    let child = start(&bed, "sparse", program, |exec| exec);
    bed.must_move(child.pid(), "node2");
    bed.must_move(child.pid(), "home");
    finish(&bed, "sparse", child);

    // A grandchild keeps the userfaultfd, with which a mapping is registered for missing pages (UFFDIO_API, UFFDIO_REGISTER).
    let program = r#"my ($at, $faults) = (syscall(9, 0, 1 << 20, 3, 0x22, -1, 0), syscall(323, 1));
        my ($api, $range) = (pack("Q3", 0xaa, 0, 0), pack("Q4", $at, 1 << 20, 1, 0));
        syscall(16, $faults, 0xc018aa3f, $api) == 0 && syscall(16, $faults, 0xc020aa00, $range) == 0 or die;
        if (!fork) { fork or await_stop(); exit } wait; syscall(3, $faults); ready(); await_stop()"#;
    let child = start(&bed, "supplied", program, |exec| exec);
    bed.must_stay(child.pid(), "node2", "another process supplies (userfaultfd)");
    finish(&bed, "supplied", child);
}
