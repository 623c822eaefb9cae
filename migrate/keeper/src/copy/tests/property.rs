//! Random trees with random changes on both sides, and a fault at each step. `MOSIX_COPY_SEEDS=100..200` chooses other seeds.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, lchown, symlink};

use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags, lsetxattr, mknodat, utimensat};

use super::*;
use crate::copy::Conflict;

const NAMES: [&[u8]; 8] = [b"a", b"a.b", b"b", b"-c *", b"new\nline", b"\xff\\", "é".as_bytes(), &[b'x'; 255]];
const BACKUP: &str = "deleted-by-job.tar";

fn seeds(usual: u64) -> std::ops::Range<u64> {
    let Ok(range) = std::env::var("MOSIX_COPY_SEEDS") else { return 0..usual };
    let (start, end) = range.split_once("..").unwrap();
    start.parse().unwrap()..end.parse().unwrap()
}

/// Makes random changes. Those that the kernel refuses, as in a write-protected directory, are skipped.
fn mutate(top: &Path, random: &mut ChaCha8Rng, count: usize) {
    for _ in 0..count {
        let all: Vec<_> = list(top).into_iter().collect();
        let dirs: Vec<_> = all.iter().filter(|(_, file)| file.is_dir()).collect();
        let new = top.join(&dirs.choose(random).unwrap().0).join(OsStr::from_bytes(NAMES.choose(random).unwrap()));
        let (name, file) = all.choose(random).unwrap();
        let old = top.join(name);
        let is_top = name.as_os_str().is_empty();
        let remove = || if file.is_dir() { fs::remove_dir_all(&old) } else { fs::remove_file(&old) };
        let _ = match random.random_range(0..20) {
            0..=2 => fs::create_dir(new),
            3 => symlink("../nowhere", &new).and_then(|()| touch(&new, random)),
            4 => mknodat(CWD, &new, FileType::Fifo, Mode::RWXU, 0).map_err(Into::into).and_then(|()| touch(&new, random)),
            5 | 6 => fs::hard_link(&old, new),
            7 => fs::rename(&old, new),
            8 if !is_top => remove(),
            9 if !is_top => remove().and_then(|()| if random.random() { fs::create_dir(&old) } else { write(&old, random) }),
            10 | 11 if !file.is_symlink() => {
                fs::set_permissions(&old, PermissionsExt::from_mode(*[0o555, 0o700, 0o775].choose(random).unwrap()))
            }
            12 => {
                lsetxattr(&old, *XATTRS.choose(random).unwrap(), &acl(random.random_range(1..9)), XattrFlags::empty()).map_err(Into::into)
            }
            13 => lchown(&old, None, Some(OTHER_GROUP)),
            14 => touch(&old, random),
            15..=17 if file.is_file() => write(&old, random),
            _ => File::create_new(&new).and_then(|_| write(&new, random)),
        };
    }
}

/// Often leaves a hole, and sometimes keeps both size and mtime.
fn write(path: &Path, random: &mut ChaCha8Rng) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all_at(&random.random::<[u8; 8]>(), *[0, 0, 4092, 20_000].choose(random).unwrap())?;
    touch(path, random)
}

fn touch(path: &Path, random: &mut ChaCha8Rng) -> io::Result<()> {
    let time = Timespec { tv_sec: random.random_range(1000..1003), tv_nsec: 7 };
    Ok(utimensat(CWD, path, &Timestamps { last_access: time, last_modification: time }, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// An original and a job's copy of it, both changed. The same seed gives the same trees.
struct World {
    local: PathBuf,
    base: Snapshot,
    job: Snapshot,
    bundle: Bundle,
    rule: Rule<'static>,
}

impl World {
    fn new(top: &Path, seed: u64) -> Self {
        let random = &mut ChaCha8Rng::seed_from_u64(seed);
        let [mut local, copy] = ["local", "copy"].map(|name| top.join(name));
        fs::create_dir(&local).unwrap();
        mutate(&local, random, 20);
        let base = snapshot(&local);
        let history = take(&local, &copy);
        assert_same(&snapshot(&copy), &base, &format!("the copy of seed {seed}"));
        mutate(&copy, random, 10);
        let local_changes = *[0, 2, 5].choose(random).unwrap();
        mutate(&local, random, local_changes);
        if random.random_ratio(1, 6) {
            local = top.join("empty");
            fs::create_dir(&local).unwrap();
        }
        let rule = *[MERGE, MERGE, MERGE, MERGE, Rule::KeepAll, Rule::KeepNewer].choose(random).unwrap();
        Self { local, base, job: snapshot(&copy), bundle: bundle_of(&copy, history), rule }
    }

    fn unpack(&self) -> anyhow::Result<()> {
        unpack(&self.bundle, &Tree::directory(&self.local), self.rule).map(drop)
    }

    fn files(&self) -> Snapshot {
        snapshot(&self.local).into_iter().filter(|(name, _)| name != Path::new(BACKUP)).collect()
    }

    fn assert_backed_up(&self, old: &Snapshot, case: &str) {
        let now = self.files();
        for (name, seen) in old.iter().filter(|(name, seen)| seen.contents.0 == libc::S_IFREG && !now.contains_key(*name)) {
            let backup = Bundle::open(&File::open(self.local.join(BACKUP)).expect(case)).unwrap().unwrap();
            let restored = self.local.with_file_name("restored");
            backup.extract(name.as_os_str(), &File::create(&restored).unwrap()).expect(case);
            assert_eq!(xxhash_rust::xxh3::xxh3_64(&fs::read(restored).unwrap()), seen.contents.1, "{case}: {name:?}");
        }
    }
}

fn contents(tree: &Snapshot, name: &Path) -> Option<(u32, u64)> {
    tree.get(name).map(|seen| seen.contents)
}

#[test]
fn a_merge_has_the_changes_of_both_sides_and_writes_nothing_else() {
    for seed in seeds(300) {
        as_user(|top| check_merge(&World { rule: MERGE, ..World::new(top, seed) }, &format!("seed {seed}")));
    }
}

fn check_merge(world: &World, case: &str) {
    let old = world.files();
    let old_inodes = list(&world.local);
    let result = world.unpack();
    let new = world.files();
    let new_inodes = list(&world.local);
    if old == world.base || old.len() == 1 {
        assert_same(&new, &world.job, &format!("{case}, {result:?}"));
    }
    if let Err(error) = result {
        assert!(error.is::<Conflict>(), "{case}: {error:#}");
        return assert_same(&new, &old, case);
    }
    world.assert_backed_up(&old, case);
    for name in old.keys().chain(world.job.keys()).chain(new.keys()).filter(|_| old.len() > 1) {
        let [base, job, local, merged] = [&world.base, &world.job, &old, &new].map(|tree| contents(tree, name));
        let has_entries = new.keys().any(|other| other.parent() == Some(name.as_path()));
        let changes: Vec<_> = [job, local].into_iter().filter(|side| *side != base && side.is_some()).collect();
        assert!(changes.iter().all(|change| *change == merged), "{case}: a change to {name:?} is lost");
        if changes.is_empty() && !has_entries {
            assert_eq!(merged, job.and(local), "{case}: {name:?}");
        }
        if world.base.get(name) == world.job.get(name) && local.is_some() {
            assert_eq!(old_inodes[name].ino(), new_inodes[name].ino(), "{case}: {name:?} was written");
        }
    }
}

#[test]
fn after_a_fault_at_any_step_each_file_is_old_or_new_and_a_repeat_completes_the_copy() {
    let mut faults = 0;
    for seed in seeds(20) {
        let Ok(new) = as_user(|top| {
            let world = World::new(top, seed);
            world.unpack().map(|()| world.files())
        }) else {
            continue;
        };
        for is_kill in [false, true] {
            faults += (0..).take_while(|step| as_user(|top| check_fault(&World::new(top, seed), &new, seed, *step, is_kill))).count();
        }
    }
    println!("{faults} faults");
    assert!(faults > 0);
}

/// ENOSPC fails one step. A kill also suppresses all later ones, including the cleanup. Returns false if the copy has no such step.
fn check_fault(world: &World, new: &Snapshot, seed: u64, step: usize, is_kill: bool) -> bool {
    let case = format!("seed {seed}, {} at step {step}", if is_kill { "kill" } else { "ENOSPC" });
    let old = world.files();
    let fault = move |now| if now == step || is_kill && now > step { Err(io::Error::from_raw_os_error(libc::ENOSPC)) } else { Ok(()) };
    let has_failed = with_fault(fault, || world.unpack()).is_err();
    if has_failed {
        let now = world.files();
        for name in old.keys().chain(new.keys()) {
            assert!([contents(&old, name), contents(new, name)].contains(&contents(&now, name)), "{case}: {name:?}");
        }
        world.assert_backed_up(&old, &case);
        world.unpack().expect(&case);
    }
    assert_same(&world.files(), new, &case);
    has_failed
}

#[test]
fn tar_reads_a_bundle() {
    for seed in seeds(20) {
        let top = tempfile::tempdir_in("/dev/shm").unwrap();
        let [original, copy, archive] = ["original", "copy", "archive"].map(|name| top.path().join(name));
        fs::create_dir(&original).and_then(|()| fs::create_dir(&copy)).unwrap();
        mutate(&original, &mut ChaCha8Rng::seed_from_u64(seed), 40);
        // tar lets files inherit a default ACL.
        list(&original).keys().for_each(|name| _ = rustix::fs::lremovexattr(original.join(name), XATTRS[2]));
        pack(&Tree::directory(&original), History::default(), File::create(&archive).unwrap(), u64::MAX).unwrap();
        let mut tar = std::process::Command::new("tar");
        let output = tar.args(["-xpf-", "--xattrs", "--acls"]).stdin(File::open(archive).unwrap()).current_dir(&copy).output().unwrap();
        assert!(output.status.success(), "seed {seed}: {output:?}");
        assert_same(&snapshot(&copy), &snapshot(&original), &format!("seed {seed}"));
        unprotect(top.path());
    }
}
