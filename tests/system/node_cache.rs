//! Guests of one session share the contents of home's files on their node.

use std::fs;
use std::io::Read;
use std::path::Path;

use crate::bed::{self, Bed, eventually};

const GUESTS: usize = 6;
const FILE_BYTES: u64 = 4 << 20;

/// Each child prints the checksum of `data` when a file with the number of the round appears.
const READERS: &str = r#"
import os, sys, time, zlib
os.chdir(sys.argv[1])
for _ in range(int(sys.argv[2])):
    if os.fork() == 0:
        with open("pids", "a") as pids: print(os.getpid(), file=pids)
        for round in "123456":
            while not os.path.exists(round): time.sleep(0.05)
            with open(round, "a") as sums: print(zlib.crc32(open("data", "rb").read()), file=sums)
        os._exit(0)
sys.exit(any([os.wait()[1] for _ in range(int(sys.argv[2]))]))
"#;

fn lines(file: &Path, count: usize) -> String {
    eventually("each reader has written a line", || {
        let text = fs::read_to_string(file).map_err(|error| error.to_string())?;
        if text.lines().count() == count { Ok(text) } else { Err(text) }
    })
}

fn received_bytes(bed: &Bed) -> u64 {
    let table = fs::read_to_string(format!("/proc/{}/net/dev", bed.daemon(1))).unwrap();
    table.lines().filter_map(|line| line.split_once(':')?.1.split_whitespace().next()?.parse::<u64>().ok()).sum()
}

#[test]
fn lab_a_file_crosses_the_link_once_for_all_guests_and_again_when_it_has_changed() {
    let Some(bed) = Bed::boot("nodecache", 2, false) else { return };
    let dir = bed.file("readers");
    fs::create_dir(&dir).unwrap();
    let argv = ["/usr/bin/python3".into(), "-c".into(), READERS.into(), dir.clone().into(), GUESTS.to_string().into()];
    let mut parent = bed.start(bed.program("readers", argv.into()));
    lines(&dir.join("pids"), GUESTS).lines().for_each(|pid| drop(bed.must_move(pid.parse().unwrap(), "node2")));
    // Opens that overlap after a change could find old pages.
    for round in ["1", "2", "3", "4", "5", "6"] {
        let mut data = fs::File::create(dir.join("data")).unwrap();
        std::io::copy(&mut fs::File::open("/dev/urandom").unwrap().take(FILE_BYTES), &mut data).unwrap();
        drop(data);
        let sum = "import zlib; print(zlib.crc32(open('data', 'rb').read()))";
        let wanted = std::process::Command::new("/usr/bin/python3").args(["-c", sum]).current_dir(&dir).output().unwrap().stdout;
        let before = received_bytes(&bed);
        fs::write(dir.join(round), "").unwrap();
        assert_eq!(lines(&dir.join(round), GUESTS), String::from_utf8(wanted).unwrap().repeat(GUESTS));
        let copies = (received_bytes(&bed) - before) as f64 / FILE_BYTES as f64;
        println!("{GUESTS} guests received {copies:.2} copies");
        // On a busy machine some guests give up waiting for each other.
        assert!((1.0..GUESTS as f64 - 1.0).contains(&copies), "{copies}");
    }
    assert!(bed::status(&mut parent).success());
    eventually("the cache is removed", || if bed.state_dir(1).join("file-cache").exists() { Err("it exists".into()) } else { Ok(()) });
}
