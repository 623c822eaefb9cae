//! Nodes with different software.

use mosix_lab::Exec;

use crate::bed::Bed;
use crate::scenario::Scenario;

/// Gives a node its own `/usr` and `/etc`.
const OVERLAYS: &str = r#"
mkdir /run/own && cd /run/own
for tree in usr etc; do
    mkdir $tree $tree.work
    mount -t overlay overlay -o lowerdir=/$tree,upperdir=$tree,workdir=$tree.work /$tree
done
"#;

/// Another build of a library, another program, and another name for the user.
const DIVERGE: &str = r#"
hostname >>"$(ldd /usr/bin/perl | awk '/libm.so/ { print $3 }')"
cp /usr/bin/id /usr/bin/only-$(hostname)
echo "user-of-$(hostname):x:4242:4242::/:/bin/sh" >>/etc/passwd
"#;

const SCRIPT: &str = r#"
visit() {
    { mosixctl doctor node2 || true; } | grep 'use the /usr of their home'
    piped job perl -e '$| = 1; $SIG{USR1} = sub { require POSIX; print `echo /usr/bin/only-* \$(only-node1 -un)` }; print "\n"; sleep 1 while 1'
    await test -s job.out
    for node in node2 node3 node1 node2; do
        lines=$(wc -l <job.out)
        mosixctl migrate $! $node
        kill -USR1 $!
        await longer job.out $lines
        [ "$(tail -n 1 job.out)" = "/usr/bin/only-node1 user-of-node1" ]
        [ $node = node1 ] || mosixctl ps | grep -E "^ *$! .* $node "
    done
    kill $!
}

sessions() {
    sent() { awk '/eth0:/ { print $10 }' /proc/net/dev; }
    for name in first second; do
        piped $name setsid perl -e '$| = 1; $SIG{USR1} = sub { print `cksum /usr/bin/python3` }; print "\n"; sleep 1 while 1'
        await test -s $name.out
        mosixctl migrate $! node2
        before=$(sent)
        kill -USR1 $!
        await longer $name.out 1
        grep -x "$(cksum /usr/bin/python3)" $name.out
        bytes+=($(($(sent) - before)))
    done
    ((${bytes[1]} < ${bytes[0]} * 3 / 4))
    pkill -u 4242 perl
}

unpackaged() {
    echo 'print "found\n"' >/usr/share/perl5/OnlyHome.pm
    piped job perl -e '$| = 1; $SIG{USR1} = sub { require OnlyHome; exit 7 }; print "\n"; sleep 1 while 1'
    await test -s job.out
    mosixctl migrate $! node2
    kill -USR1 $!
    exits 7 wait $!
    await grep found job.out
}
"#;

#[test]
fn lab_a_guest_has_the_programs_libraries_and_users_of_its_home() {
    run("visit", 0..2, DIVERGE);
}

#[test]
fn lab_a_guest_finds_a_module_that_belongs_to_no_package() {
    run("unpackaged", 0..2, "mkdir -p /usr/share/perl5");
}

/// The holder has overlays on home's own directories, and must not take them for shared ones.
#[test]
fn lab_a_file_of_usr_crosses_the_link_once_for_all_sessions() {
    if !mosix_files::is_local(std::fs::File::open("/usr").unwrap()) {
        return println!("skipped: the file system of /usr reports no changes, so it is not cached");
    }
    run("sessions", 1..2, DIVERGE);
}

/// `changes` are made in the own `/usr` and `/etc` of these `nodes`.
fn run(scenario: &str, nodes: std::ops::Range<usize>, changes: &str) {
    let diverge = |lab: &mosix_lab::Lab| {
        for node in &lab.nodes()[nodes] {
            let (status, said) = node.output(Exec::new(["sh", "-ec", &[OVERLAYS, changes].concat()]).throttled(false)).unwrap();
            assert!(status.success(), "{said}");
        }
        Vec::new()
    };
    if !std::fs::read_to_string("/proc/filesystems").unwrap().contains("overlay") {
        return println!("skipped: no overlay file system");
    }
    let Some(bed) = Bed::boot_prepared(scenario, 3, false, diverge) else { return };
    Scenario::start(&bed, scenario, SCRIPT, &[scenario]).finish();
    bed.assert_nothing_left();
}
