//! A name or a descriptor comes to lead to another file during a move.

use std::fs;

use crate::bed::Bed;
use crate::home_trees::separate;
use crate::steps::{self, FailPoint, Route};
use crate::way_home::Program;

const USER: &str = r#"
import ctypes
os.mkdir("work")
for name in "input", "table", "work/file":
    with open(name, "w") as file: file.write("old")
data, table, libc = os.open("input", os.O_RDONLY), os.open("table", os.O_RDONLY), ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
mapped = libc.mmap(None, 3, mmap.PROT_READ, mmap.MAP_PRIVATE, table, ctypes.c_long(0))
os.close(table)
os.chdir("work")
step("/srv/job/moved")
found = os.read(data, 3), ctypes.string_at(mapped, 3), open("file", "rb").read()
assert found == (b"old",) * 3, found
"#;

#[test]
fn lab_a_process_keeps_files_that_are_replaced_during_its_move() {
    let Some(bed) = steps::are_enabled().then(|| Bed::boot("replaced", 3, false)).flatten() else { return };
    let job = separate(&bed);
    let user = Program::start(&bed, "user", USER);
    user.reaches("/srv/job/moved");
    fs::create_dir(job.join("work.new")).unwrap();
    ["input.new", "table.new", "work.new/file"].into_iter().for_each(|name| fs::write(job.join(name), "new").unwrap());
    for route in [Route::AWAY, Route::HOP, Route { source: 2, target: 0 }] {
        for name in ["input", "table", "work"] {
            let rename = |(from, to)| fs::rename(job.join(name).with_extension(from), job.join(name).with_extension(to)).unwrap();
            let swap = || [("", "old"), ("new", ""), ("old", "new")].into_iter().for_each(rename);
            let (result, ()) = route.move_with(&bed, user.child.pid(), FailPoint::Dumped, swap);
            swap();
            match result {
                Err(why) => assert!(why.contains(&format!("/srv/job/{name} was replaced during the move")), "{why}"),
                // After the refused rebuild, a second dump has found the file by its new name.
                Ok(()) if route.target == 0 => drop(bed.must_move(user.child.pid(), "node3")),
                Ok(()) => panic!("{route:?} has ignored the new {name}"),
            }
        }
        bed.must_move(user.child.pid(), &bed.node(route.target).name);
    }
    fs::write(job.join("moved"), "").unwrap();
    user.succeeds();
    bed.assert_nothing_left();
}

const READER: &str = r#"
with open("first", "w") as file: file.write("old")
data = os.open("first", os.O_RDONLY)
step("moved")
assert os.read(data, 3) == b"old"
"#;

#[test]
fn lab_a_guest_keeps_a_renamed_file_that_is_replaced_during_its_move() {
    let Some(bed) = steps::are_enabled().then(|| Bed::boot("renamed", 3, false)).flatten() else { return };
    let job = separate(&bed);
    for target in [2, 0] {
        let reader = Program::start(&bed, &format!("reader{target}"), READER);
        reader.reaches("moved");
        bed.must_move(reader.child.pid(), "node2");
        fs::rename(job.join("first"), job.join("second")).unwrap();
        fs::write(job.join("other"), "new").unwrap();
        // The holder has found the new name by now.
        let replace = || fs::rename(job.join("other"), job.join("second")).unwrap();
        if let (Err(why), ()) = (Route { source: 1, target }).move_with(&bed, reader.child.pid(), FailPoint::Copied, replace) {
            assert!(why.contains("/srv/job/second was replaced during the move"), "{why}");
            bed.must_move(reader.child.pid(), &bed.node(target).name);
        }
        fs::write(job.join("moved"), "").unwrap();
        reader.succeeds();
        fs::remove_file(job.join("moved")).unwrap();
    }
}

/// Its descriptors alternate between a deleted file and a named one, as in a shell's redirections.
const REDIRECTOR: &str = r#"
pairs = [(opened(f"named{number}"), os.dup(2), opened(f"deleted{number}")) for number in range(20)]
for number in range(20): os.unlink(f"deleted{number}")
print("ready", flush=True)
while not os.path.exists("moved"):
    for turn in 0, 2:
        for pair in pairs: os.dup2(pair[turn], pair[1])
for named, _, deleted in pairs: assert os.write(deleted, b"x") and os.fstat(named).st_size == 0
"#;

#[test]
fn lab_a_redirection_during_a_hop_confuses_no_files() {
    let Some(bed) = Bed::borrow("redirected") else { return };
    let job = separate(&bed);
    let user = Program::start(&bed, "user", REDIRECTOR);
    user.reaches("ready");
    for node in ["node2", "node3"].repeat(4) {
        // A move may be refused if a descriptor changes while it is examined.
        bed.must_move_between(user.child.pid(), node, "Stale file handle");
    }
    fs::write(job.join("moved"), "").unwrap();
    user.succeeds();
}
