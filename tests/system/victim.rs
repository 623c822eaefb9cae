//! A process that looks at its memory all the time: a wrong page is told by a file, at once.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use mosix_lab::Child;

use crate::bed::{self, Bed, eventually};
use crate::counter::STATUS;

/// Variable with the name of its files; without it the test below does nothing.
const FILE: &str = "MOSIX_TEST_VICTIM";
/// Variable with its memory in MiB.
const SIZE: &str = "MOSIX_TEST_VICTIM_MIB";
/// Words of a page.
const WORDS: usize = 512;

/// Not a test: the program. It looks at pages at random, writes some, and checks all at its end.
#[test]
fn victim_program() {
    let Some(file) = std::env::var_os(FILE).map(PathBuf::from) else { return };
    let mib: usize = std::env::var(SIZE).unwrap().parse().unwrap();
    let pages = mib * 256;
    let mut memory = vec![0_u64; pages * WORDS];
    let mut versions = vec![0_u32; pages];
    memory.chunks_exact_mut(WORDS).enumerate().for_each(|(page, words)| words.fill(content(page, 0)));
    fs::write(file.with_extension("ready"), "").unwrap();
    let stop = file.with_extension("stop");
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    for round in 1_u64.. {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let page = (random % pages as u64) as usize;
        check(&file, &memory, &versions, page);
        if round % 64 == 0 {
            versions[page] += 1;
            memory[page * WORDS..][..WORDS].fill(content(page, versions[page]));
        }
        if round % 4096 == 0 && stop.exists() {
            break;
        }
    }
    (0..pages).for_each(|page| check(&file, &memory, &versions, page));
    std::process::exit(STATUS);
}

fn content(page: usize, version: u32) -> u64 {
    ((page as u64 + 1) << 32 | u64::from(version)).wrapping_mul(0x2545_f491_4f6c_dd1d)
}

fn check(file: &Path, memory: &[u64], versions: &[u32], page: usize) {
    let words = &memory[page * WORDS..][..WORDS];
    let wanted = content(page, versions[page]);
    if let Some(wrong) = [0, 100, WORDS - 1].into_iter().find(|at| words[*at] != wanted) {
        let _ = fs::write(file.with_extension("bad"), format!("page {page}, word {wrong}: {:x} instead of {wanted:x}", words[wrong]));
        std::process::exit(1);
    }
}

/// One that runs, started on `node1`.
pub(crate) struct Victim {
    pub(crate) child: Child,
    mark: String,
    file: PathBuf,
}

impl Victim {
    /// Starts one and waits until its memory is full.
    pub(crate) fn start(bed: &Bed, mark: &str, mib: u64) -> Self {
        let file = bed.file(mark);
        let argv: Vec<OsString> =
            vec![std::env::current_exe().unwrap().into(), "--exact".into(), "victim::victim_program".into(), "--nocapture".into()];
        let child = bed.start(bed.program(mark, argv).env(FILE, &file).env(SIZE, mib.to_string()));
        let ready = file.with_extension("ready");
        eventually("the victim's memory is full", || if ready.exists() { Ok(()) } else { Err("it is not".into()) });
        Self { child, mark: mark.into(), file }
    }

    /// At home.
    pub(crate) fn pid(&self) -> i32 {
        self.child.pid()
    }

    /// No page that it has looked at was wrong.
    pub(crate) fn assert_right(&self) {
        let bad = fs::read_to_string(self.file.with_extension("bad"));
        assert!(bad.is_err(), "{}: {bad:?}", self.mark);
    }

    /// Has it check all pages, wherever it is, and end.
    pub(crate) fn finish(mut self, bed: &Bed) {
        fs::write(self.file.with_extension("stop"), "").unwrap();
        let status = bed::status(&mut self.child);
        self.assert_right();
        assert_eq!(status.code(), Some(STATUS), "{}", self.mark);
        self.assert_nowhere(bed);
    }

    fn assert_nowhere(&self, bed: &Bed) {
        eventually("no body is left", || {
            let places = bed.places(&self.mark);
            if places.is_empty() { Ok(()) } else { Err(format!("{} is on {places:?}", self.mark)) }
        });
    }
}
