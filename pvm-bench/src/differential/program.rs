//! Random programs. A seed always gives the same one.
//!
//! A program interleaves up to three strands, each about one [`Subject`], and some moves. File and lock operations may fail: their errors are
//! results too. Streams follow a model, so that nobody waits for data that was not sent.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::str::FromStr;

use clap::ValueEnum;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Maximum number of unread bytes in a stream. A `send` never blocks below it.
const MAX_QUEUED: usize = 12_000;
/// Lengths and offsets: small ones, and those around a page boundary.
const SIZES: [usize; 10] = [0, 1, 7, 100, 1000, 4000, 4095, 4096, 4097, 7000];
const NAMES: [&str; 8] = ["a", "a", "a", "b", "b", "c", "d/a", "d/b"];
const DIRECTORIES: [&str; 2] = ["d", "e"];
const LOCKS: [&str; 3] = ["shared", "exclusive", "unlock"];

/// What a strand of a program works on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Subject {
    /// Create, write, append, truncate, rename, link, unlink, list
    Files,
    /// The same, and device and inode numbers
    Identity,
    /// Shared mappings of a file
    Mappings,
    /// flock and fcntl on a file
    Locks,
    /// flock on a directory
    DirectoryLocks,
    /// Pipes and a socket pair
    Pipes,
    /// Named pipes
    Fifos,
    /// Unix sockets, by path and abstract
    Unix,
    /// TCP on the loopback address
    Tcp,
    /// Inherited files, whose positions the processes share
    Inherited,
}

/// One operation, or a move, of one process. As text: `2 rename a b`, `1 move node3`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// A worker from 1 to 3, or 0 for their parent, which stays at home.
    pub who: usize,
    /// A request that the `actor` workload understands, or `move NODE`.
    pub what: String,
}

impl Step {
    pub(super) fn new(who: usize, what: impl Into<String>) -> Self {
        Self { who, what: what.into() }
    }

    pub(super) fn verb(&self) -> &str {
        self.what.split(' ').next().unwrap_or_default()
    }

    /// The node, if this is a move.
    pub(super) fn destination(&self) -> Option<&str> {
        self.what.strip_prefix("move ")
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.who, self.what)
    }
}

impl FromStr for Step {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        let step = line.trim().split_once(' ').and_then(|(who, what)| Some(Self::new(who.parse().ok()?, what)));
        step.filter(|step| step.who <= 3).ok_or_else(|| format!("`{line}` is not a process from 0 to 3 and an operation"))
    }
}

/// The program of this seed. It ends with a look at all files from home.
pub(super) fn generate(seed: u64, subjects: &[Subject]) -> Vec<Step> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut draw = Draw { workers: rng.random_range(2..=3), rng, steps: Vec::new() };
    let count = draw.rng.random_range(1..=3);
    let mut chosen: Vec<Subject> = Subject::value_variants().iter().filter(|subject| subjects.contains(subject)).copied().collect();
    chosen.shuffle(&mut draw.rng);
    chosen.truncate(count);
    let mut strands: Vec<VecDeque<Step>> = chosen.into_iter().map(|subject| draw.strand(subject)).collect();
    let mut steps = Vec::new();
    while !strands.is_empty() {
        let index = draw.rng.random_range(0..strands.len());
        steps.extend(strands[index].pop_front());
        strands.retain(|strand| !strand.is_empty());
    }
    for number in 0..draw.rng.random_range(1..=3) {
        // One move is early, so that much of the program follows it.
        let at = draw.rng.random_range(0..=steps.len() / if number == 0 { 3 } else { 1 });
        let node = draw.pick(&["node2", "node2", "node3", "node3", "node1"]);
        steps.insert(at, Step::new(draw.who(), format!("move {node}")));
    }
    steps.extend((1..=draw.workers).map(|who| Step::new(who, "leave")).chain([Step::new(0, "inspect")]));
    steps
}

/// One direction of a stream.
struct Flow {
    writer: (usize, &'static str),
    reader: (usize, &'static str),
    /// The writer's operation that ends it, if it may end.
    end: Option<&'static str>,
}

struct Draw {
    rng: ChaCha8Rng,
    workers: usize,
    steps: Vec<Step>,
}

impl Draw {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }

    fn who(&mut self) -> usize {
        self.rng.random_range(1..=self.workers)
    }

    /// Two different workers.
    fn pair(&mut self) -> (usize, usize) {
        let one = self.who();
        (one, (one - 1 + self.rng.random_range(1..self.workers)) % self.workers + 1)
    }

    /// Length and salt of data to write.
    fn data(&mut self) -> String {
        format!("{} {}", self.pick(&SIZES[1..]), self.rng.random::<u8>())
    }

    fn push(&mut self, who: usize, what: impl Into<String>) {
        self.steps.push(Step::new(who, what));
    }

    fn strand(&mut self, subject: Subject) -> VecDeque<Step> {
        match subject {
            Subject::Files => self.files(["f0", "f1"], false),
            Subject::Identity => self.files(["i0", "i1"], true),
            Subject::Inherited => self.inherited(),
            Subject::Mappings => self.mappings(),
            Subject::Locks => self.locks(),
            Subject::DirectoryLocks => self.directory_locks(),
            Subject::Pipes => self.pipes(),
            Subject::Fifos => self.fifo(),
            Subject::Unix => {
                let name = self.pick(&["socket", "@socket"]);
                self.sockets(["ul", "uc", "ua"], [format!("listen ul {name}"), format!("connect uc {name}"), "accept ua ul".into()]);
            }
            Subject::Tcp => self.sockets(["tl", "tc", "ta"], ["tcp-listen tl", "tcp-connect tc", "tcp-accept ta tl"].map(String::from)),
        }
        std::mem::take(&mut self.steps).into()
    }

    fn files(&mut self, slots: [&str; 2], with_identity: bool) {
        let mut open = BTreeSet::new();
        for _ in 0..self.rng.random_range(15..50) {
            let (who, slot, name) = (self.who(), self.pick(&slots), self.pick(&NAMES));
            let what = match self.rng.random_range(0..if with_identity { 13 } else { 10 }) {
                0..4 => self.by_name(name),
                10 | 11 => format!("identity {name}"),
                _ if open.insert((who, slot)) => {
                    format!("open {slot} {name} {}", self.pick(&["r", "rw", "rwc", "rwc", "rwc", "wca", "rwca", "rwct", "wcx"]))
                }
                4 if self.rng.random() => {
                    open.remove(&(who, slot));
                    format!("close {slot}")
                }
                12 => format!("fidentity {slot}"),
                _ => self.by_descriptor(slot),
            };
            self.push(who, what);
        }
    }

    fn by_name(&mut self, name: &str) -> String {
        let (other, dir) = (self.pick(&NAMES), self.pick(&DIRECTORIES));
        match self.rng.random_range(0..26) {
            0..4 => format!("put {name} {} {}", self.pick(&["wct", "wca"]), self.data()),
            4..8 => format!("cat {name}"),
            8..11 => format!("stat {name}"),
            11..13 => format!("list {}", self.pick(&[".", ".", dir])),
            13..16 => format!("rename {name} {other}"),
            16..18 => format!("link {name} {other}"),
            18..20 => format!("unlink {name}"),
            20 => format!("truncate {name} {}", self.pick(&SIZES)),
            21 => format!("symlink {other} {name}"),
            22 => format!("readlink {name}"),
            23 => format!("{} {dir}", self.pick(&["mkdir", "rmdir", "stat"])),
            24 => format!("rename {dir} {}", self.pick(&DIRECTORIES)),
            _ => format!("chmod {name} {}", self.pick(&["600", "644", "755", "444"])),
        }
    }

    fn by_descriptor(&mut self, slot: &str) -> String {
        let (offset, length) = (self.pick(&SIZES), self.pick(&SIZES[1..]));
        match self.rng.random_range(0..16) {
            0..4 => format!("write {slot} {}", self.data()),
            4..6 => format!("pwrite {slot} {offset} {}", self.data()),
            6..8 => format!("read {slot} {length}"),
            8..11 => format!("pread {slot} {offset} {length}"),
            11 => format!("seek {slot} {offset}"),
            12 => format!("ftruncate {slot} {offset}"),
            _ => format!("{} {slot}", self.pick(&["fstat", "fstat", "fstat", "tell", "tell", "seek-end", "seek-end", "fsync"])),
        }
    }

    fn inherited(&mut self) {
        let slot = self.pick(&["shared", "shared", "output", "log", "journal"]);
        for _ in 0..self.rng.random_range(10..40) {
            let (who, offset) = (self.who(), self.pick(&SIZES));
            let what = match self.rng.random_range(0..8) {
                0 => format!("seek {slot} {offset}"),
                1 => format!("skip {slot} {}{offset}", self.pick(&["", "-"])),
                _ => self.by_descriptor(slot),
            };
            self.push(who, what);
        }
    }

    /// The mapped file never shrinks, so no access raises SIGBUS.
    fn mappings(&mut self) {
        let mut mapped = BTreeSet::new();
        for _ in 0..self.rng.random_range(10..30) {
            let (who, offset) = (self.who(), self.pick(&SIZES));
            let what = match self.rng.random_range(0..12) {
                0 => "cat mapped".into(),
                1 => format!("put mapped w {}", self.data()),
                _ if mapped.insert(who) => format!("map m mapped {}", self.pick(&["rw", "rw", "r"])),
                2 => {
                    mapped.remove(&who);
                    "unmap m".into()
                }
                3 => "msync m".into(),
                4..8 => format!("store m {offset} {}", self.data()),
                _ => format!("load m {offset} {}", self.pick(&SIZES[1..])),
            };
            self.push(who, what);
        }
    }

    fn locks(&mut self) {
        let mut open = BTreeSet::new();
        for _ in 0..self.rng.random_range(10..40) {
            let (who, kind) = (self.who(), self.pick(&LOCKS));
            let range = format!("{} {}", self.pick(&[0, 0, 5, 10]), self.pick(&[0, 5, 10]));
            let what = match self.rng.random_range(0..14) {
                // Closing any descriptor of the file releases the process's record locks.
                0 => "cat locked".into(),
                _ if open.insert(who) => "open l locked rw".into(),
                1 => {
                    open.remove(&who);
                    "close l".into()
                }
                2..5 => format!("flock l {kind}"),
                5..9 => format!("setlk l {kind} {range}"),
                9 => format!("ofd-setlk l {kind} {range}"),
                10 | 11 => format!("getlk l {} {range}", self.pick(&LOCKS[..2])),
                12 => format!("pwrite l 0 {}", self.data()),
                _ => "pread l 0 7000".into(),
            };
            self.push(who, what);
        }
    }

    fn directory_locks(&mut self) {
        let mut open = BTreeSet::new();
        for _ in 0..self.rng.random_range(6..16) {
            let who = self.who();
            let what = if open.insert(who) {
                "open k . r".into()
            } else if self.rng.random_ratio(1, 6) {
                open.remove(&who);
                "close k".into()
            } else {
                format!("flock k {}", self.pick(&LOCKS))
            };
            self.push(who, what);
        }
    }

    fn pipes(&mut self) {
        let own = self.who();
        self.push(own, "pipe pr pw");
        let mut flows = vec![Flow { writer: (own, "pw"), reader: (own, "pr"), end: Some("close") }];
        let ring = (1..=3).map(|who| Flow { writer: (who, "out"), reader: (who % 3 + 1, "in"), end: None });
        flows.extend(ring.filter(|flow| flow.writer.0.max(flow.reader.0) <= self.workers));
        flows.extend([(1, 2), (2, 1)].map(|(from, to)| Flow { writer: (from, "pair"), reader: (to, "pair"), end: None }));
        self.transfer(&flows);
    }

    fn fifo(&mut self) {
        let (creator, (reader, writer)) = (self.who(), self.pair());
        self.push(creator, "mkfifo fifo");
        self.push(reader, "open nr fifo rn");
        self.push(writer, "open nw fifo wn");
        self.transfer(&[Flow { writer: (writer, "nw"), reader: (reader, "nr"), end: Some("close") }]);
    }

    fn sockets(&mut self, [listener, client, accepted]: [&'static str; 3], [listen, connect, accept]: [String; 3]) {
        let (server, caller) = self.pair();
        self.push(server, listen);
        for _ in 0..self.rng.random_range(1..=2) {
            self.push(caller, &connect);
            self.push(server, &accept);
            let ends = [(caller, client), (server, accepted)];
            self.transfer(&[0, 1].map(|from| Flow { writer: ends[from], reader: ends[1 - from], end: Some("shutdown") }));
        }
        self.push(server, format!("close {listener}"));
    }

    /// Sends and receives at random, and leaves every flow empty.
    fn transfer(&mut self, flows: &[Flow]) {
        let mut queued = vec![0; flows.len()];
        for _ in 0..self.rng.random_range(3..16) {
            let index = self.rng.random_range(0..flows.len());
            let (Flow { writer, reader, .. }, length) = (&flows[index], self.pick(&SIZES[1..]));
            if queued[index] == 0 || queued[index] + length <= MAX_QUEUED && self.rng.random() {
                let salt = self.rng.random::<u8>();
                self.push(writer.0, format!("send {} {length} {salt}", writer.1));
                queued[index] += length;
            } else {
                let length = length.min(queued[index]);
                self.push(reader.0, format!("receive {} {length}", reader.1));
                queued[index] -= length;
            }
        }
        for (Flow { writer, reader, end }, queued) in flows.iter().zip(queued) {
            if let Some(end) = end {
                self.push(writer.0, format!("{end} {}", writer.1));
            }
            // One byte more than there is, to see the end.
            let length = queued + usize::from(end.is_some());
            if length > 0 {
                self.push(reader.0, format!("receive {} {length}", reader.1));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_one_program_with_a_move_that_can_be_read_back() {
        let all = Subject::value_variants();
        for seed in 0..200 {
            let steps = generate(seed, all);
            assert_eq!(steps, generate(seed, all));
            assert_ne!(steps, generate(seed + 1, all));
            assert!(steps.iter().any(|step| step.destination().is_some()));
            assert!(steps.iter().all(|step| step.to_string().parse().as_ref() == Ok(step)));
        }
        assert!("4 cat a".parse::<Step>().is_err() && "cat".parse::<Step>().is_err());
    }

    #[test]
    fn inherited_streams_are_empty_for_the_next_program() {
        for seed in 0..200 {
            let steps = generate(seed, &[Subject::Pipes]);
            let bytes = |starts: [&str; 2]| -> usize {
                let lengths = steps.iter().filter_map(|step| starts.iter().find_map(|start| step.what.strip_prefix(start)));
                lengths.map(|rest| rest.split(' ').next().unwrap().parse::<usize>().unwrap()).sum()
            };
            assert_eq!(bytes(["send out ", "send pair "]), bytes(["receive in ", "receive pair "]), "seed {seed}");
        }
    }
}
