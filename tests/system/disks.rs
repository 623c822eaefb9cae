//! A disk at home that does not answer for a while.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

use crate::bed::{self, Bed, eventually};
use crate::counter::{Counter, assert_no_gap};

/// A small file system whose writers can be made to wait.
struct Disk(TempDir);

fn run(program: &str, arguments: &[&str]) -> bool {
    Command::new(program).args(arguments).status().is_ok_and(|status| status.success())
}

impl Disk {
    /// `None` if this machine cannot have one.
    fn make() -> Option<Self> {
        let disk = Self(tempfile::tempdir().unwrap());
        std::fs::create_dir(disk.place()).unwrap();
        let image = disk.0.path().join("image").display().to_string();
        let is_made = run("truncate", &["-s", "16M", &image]) && run("mkfs.ext4", &["-q", &image]);
        (is_made && run("mount", &["-o", "loop", &image, &disk.place().display().to_string()])).then_some(disk)
    }

    fn place(&self) -> PathBuf {
        self.0.path().join("disk")
    }

    fn hang_beyond_the_lease(&self) {
        self.set_stuck(true);
        std::thread::sleep(Duration::from_secs(8));
        self.set_stuck(false);
    }

    fn set_stuck(&self, is_stuck: bool) {
        run("fsfreeze", &[if is_stuck { "-f" } else { "-u" }, &self.place().display().to_string()]);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.set_stuck(false);
        run("umount", &["-l", &self.place().display().to_string()]);
    }
}

/// Its child writes by a description that both have.
const SHARES: &str = r#"exec >"$1"
awk -v stop="$2" 'BEGIN { while ((getline line < stop) < 0) { print n++; fflush(); for (i = 0; i < 20000; i++) s += i } }' & echo $! >"$2.pid"
wait $!"#;

fn numbers(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap_or_default()
}

fn grows(file: &Path) {
    let before = numbers(file).len();
    eventually("the writer goes on", || if numbers(file).len() > before { Ok(()) } else { Err(format!("it stays at {before} bytes")) });
}

#[test]
fn lab_a_disk_that_hangs_at_home_stops_only_who_writes_there() {
    let Some(disk) = Disk::make() else { return println!("skipped: no loop device, or no mkfs.ext4") };
    let Some(bed) = Bed::boot("disk", 2, false) else { return };
    let (file, stop) = (disk.place().join("numbers"), bed.file("stop"));
    let bystander = Counter::start(&bed, "bystander");
    let mut writer = bed.start(bed.script("writer", SHARES, &[&file, &stop]));
    let child = eventually("the child has been started", || {
        let text = std::fs::read_to_string(stop.with_extension("pid")).map_err(|error| error.to_string())?;
        text.trim().parse::<i32>().map_err(|error| error.to_string())
    });
    bed.must_move(bystander.pid(), "node2");
    bed.must_move(child, "node2");
    disk.hang_beyond_the_lease();
    bystander.assert_one_at(&bed, "node2");
    grows(&file);
    std::fs::write(&stop, "").unwrap();
    assert!(bed::status(&mut writer).success());
    assert_no_gap("writer", &numbers(&file));
    bystander.finish(&bed);
    bed.assert_nothing_left();
}

/// Its output must follow what it has written to the file.
const REPORTS: &str = r#"sh -c 'echo $$ >"$0"; exec awk "$@"' "$2.pid" -v file="$1" -v stop="$2" \
    'BEGIN { while ((getline line < stop) < 0) { print n++ > file; print n; fflush(); for (i = 0; i < 20000; i++) s += i } }' | cat >/dev/null"#;

#[test]
fn lab_a_guest_with_output_outlasts_a_disk_that_hangs_beyond_the_lease() {
    let Some(disk) = Disk::make() else { return println!("skipped: no loop device, or no mkfs.ext4") };
    let Some(bed) = Bed::boot("diskoutput", 2, false) else { return };
    let (file, stop) = (disk.place().join("numbers"), bed.file("stop"));
    let mut writer = bed.start(bed.script("writer", REPORTS, &[&file, &stop]));
    grows(&file);
    bed.must_move(numbers(&stop.with_extension("pid")).trim().parse().unwrap(), "node2");
    disk.hang_beyond_the_lease();
    // The first growth may be from before.
    std::thread::sleep(Duration::from_secs(1));
    grows(&file);
    std::fs::write(&stop, "").unwrap();
    assert!(bed::status(&mut writer).success());
    assert_no_gap("writer", &numbers(&file));
    bed.assert_nothing_left();
}
