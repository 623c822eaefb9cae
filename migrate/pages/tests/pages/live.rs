//! Real programs, followed while they change their memory in every way; then every page is compared.

use std::time::Duration;

use mosix_pages::far::FarProcesses;
use mosix_pages::range::RangeSet;
use mosix_pages::track::is_supported;
use mosix_pages::vma::{Class, Vma, read_smaps};
use mosix_pages::window::Dest;
use mosix_pages::wire::codec::Codec;
use mosix_pages::{Final, Options, OutletOptions, SinkError, Source, TrackKind};

use crate::bed;
use crate::bed::{Move, Victim, assert_untouched};

fn options(kind: TrackKind) -> Option<Options> {
    if !is_supported(kind) {
        eprintln!("skipped: this kernel has no {kind}");
        return None;
    }
    Some(Options { track: Some(kind), ..Options::default() })
}

/// Follows `churn` for many rounds, stops it, compares; lets it go on, and it must still be right.
fn churn(kind: TrackKind, mib: &str, threads: &str, rounds: u32, streams: usize, outlet: &OutletOptions, refuse: u32) {
    let Some(options) = options(kind) else { return };
    let mut victim = Victim::start(&["churn", mib, threads]);
    assert_eq!(victim.line(), "ready");
    let mut source = Source::start(&[victim.pid()], options, FarProcesses::new()).unwrap();
    assert_eq!(source.kinds()[&victim.pid()], kind);
    let mut way = Move::new(streams, outlet, refuse);
    let mut first = 0;
    for round in 0..rounds {
        let figures = source.round(&mut way.out).unwrap();
        first = if round == 0 { figures.sent.raw_bytes } else { first };
        std::thread::sleep(Duration::from_millis(u64::from(round % 4) * 5));
    }
    victim.stop();
    let last = source.freeze_round(&mut way.out).unwrap();
    assert!(last.figures.sent.raw_bytes < first, "the last round sends less than the first: {} of {first}", last.figures.sent.raw_bytes);
    let again = source.after_dump(&mut way.out).unwrap();
    assert_same(victim.pid(), &last, &again);
    let (arrived, delivered) = way.arrive(source);
    let compared = delivered.compare(victim.pid(), &arrived[0]);
    assert!(compared > 16_000, "{compared} pages");
    assert_untouched(victim.pid());
    victim.go_on();
    std::thread::sleep(Duration::from_millis(50));
    let (said, good) = victim.end();
    assert!(good, "{said}");
}

/// Two lists of pages of a stopped process. They may differ only in pages that the kernel itself takes (MADV_FREE) or gives (huge pages): zeros.
fn assert_same(pid: i32, one: &Final, other: &Final) {
    let pages = |list: &Final| list.processes[0].pages.iter().map(|run| run.range).collect::<RangeSet>();
    let (one, other) = (pages(one), pages(other));
    let only = |these: &RangeSet, those: &RangeSet| these.iter().flat_map(|(range, ())| those.outside(range)).collect::<Vec<_>>();
    for range in only(&one, &other).into_iter().chain(only(&other, &one)) {
        assert!(bed::is_zero(pid, range), "{range} was found only once");
    }
}

#[test]
fn churn_by_write_protection() {
    churn(TrackKind::WriteProtect, "64", "1", 40, 1, &OutletOptions::default(), 0);
}

#[test]
fn churn_by_write_protection_with_threads_and_streams() {
    churn(TrackKind::WriteProtect, "96", "6", 25, 3, &OutletOptions::default(), 0);
}

#[test]
fn churn_with_refused_windows_and_packing() {
    churn(TrackKind::WriteProtect, "64", "3", 4, 2, &OutletOptions { codec: Some(Codec::Lz4), ..OutletOptions::default() }, 2);
    churn(TrackKind::WriteProtect, "64", "2", 3, 2, &OutletOptions { codec: Some(Codec::Zstd), ..OutletOptions::default() }, 1);
}

#[test]
fn churn_by_contents() {
    churn(TrackKind::Content, "64", "2", 10, 2, &OutletOptions::default(), 0);
}

#[test]
fn churn_by_both() {
    churn(TrackKind::Mixed, "64", "1", 25, 1, &OutletOptions::default(), 0);
    churn(TrackKind::Mixed, "256", "3", 12, 2, &OutletOptions::default(), 2);
}

#[test]
fn churn_by_soft_dirty() {
    churn(TrackKind::SoftDirty, "64", "2", 20, 1, &OutletOptions::default(), 0);
}

/// Rounds and steps in turn, then the comparison. The steps are those of the program `script`.
fn scripted(kind: TrackKind, steps: &[&str]) {
    let Some(options) = options(kind) else { return };
    let mut victim = Victim::start(&["script", "64"]);
    assert_eq!(victim.line(), "ok");
    let mut source = Source::start(&[victim.pid()], options, FarProcesses::new()).unwrap();
    let mut way = Move::new(1, &OutletOptions::default(), 0);
    source.round(&mut way.out).unwrap();
    for step in steps {
        if *step == "round" {
            source.round(&mut way.out).unwrap();
        } else {
            victim.say(step);
            assert_eq!(victim.line(), "ok");
        }
    }
    victim.stop();
    source.freeze_round(&mut way.out).unwrap();
    let (arrived, delivered) = way.arrive(source);
    assert!(delivered.compare(victim.pid(), &arrived[0]) > 10_000, "{steps:?}");
}

/// CRIU makes such pages readable for a moment, while the freeze round runs.
#[test]
fn pages_that_lose_prot_read_during_the_dump_are_left_to_criu() {
    let mut victim = Victim::start(&["script", "8"]);
    assert_eq!(victim.line(), "ok");
    let mut source =
        Source::start(&[victim.pid()], Options { track: Some(TrackKind::Content), ..Options::default() }, FarProcesses::new()).unwrap();
    let mut way = Move::new(1, &OutletOptions::default(), 0);
    let listed = |list: Final| list.processes[0].pages.iter().map(|run| run.range).collect::<RangeSet>();
    let before = listed(source.freeze_round(&mut way.out).unwrap());
    victim.say("close 90 200");
    assert_eq!(victim.line(), "ok");
    victim.stop();
    let after = listed(source.after_dump(&mut way.out).unwrap());
    let vmas = read_smaps(victim.pid()).unwrap();
    let closed = vmas.iter().find(|vma| !vma.read && vma.range.pages() == 200).unwrap().range;
    assert_eq!((before.outside(closed).count(), after.inside(closed).count()), (0, 0));
}

/// What was difficult.
const SCRIPTS: [&[&str]; 9] = [
    // Whole page tables are freed.
    &["drop 4096 8192"],
    &["drop 4096 8192", "fill 6000 1"],
    // Pages of zeros take the place of others.
    &["drop 90 30", "read 90 30"],
    &["drop 4096 8192", "read 4096 8192", "fill 6000 1"],
    // Their place in the copy changes.
    &["lock 1000 3000", "fill 1500 10", "unlock 1000 3000"],
    &["lock 1000 3000", "fill 1500 10", "unlock 1000 1500", "fill 2400 300"],
    // They cannot be read for a while.
    &["fill 100 50", "close 90 200", "open 0 0"],
    &["close 90 200"],
    &["close 90 200", "open 0 0", "fill 100 50", "drop 120 10"],
];

/// Each of them, with rounds in between and without.
fn scripts(kind: TrackKind) {
    for steps in SCRIPTS {
        let with_rounds: Vec<&str> = steps.iter().flat_map(|step| [*step, "round"]).collect();
        scripted(kind, steps);
        scripted(kind, &with_rounds);
        scripted(kind, with_rounds.get(..with_rounds.len() - 1).unwrap());
    }
}

#[test]
fn scripts_by_write_protection() {
    scripts(TrackKind::WriteProtect);
}

#[test]
fn scripts_by_soft_dirty() {
    scripts(TrackKind::SoftDirty);
}

#[test]
fn scripts_by_contents() {
    scripts(TrackKind::Content);
}

#[test]
fn scripts_by_both() {
    scripts(TrackKind::Mixed);
}

/// Whether any mapping is registered with a userfaultfd.
fn is_registered(pid: i32) -> bool {
    let smaps = std::fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
    smaps.lines().filter(|line| line.starts_with("VmFlags")).any(|line| line.split(' ').any(|flag| flag == "uw"))
}

#[test]
fn a_small_process_never_sees_a_userfaultfd() {
    let Some(options) = options(TrackKind::Mixed) else { return };
    for (mib, registered) in [("24", false), ("64", true)] {
        let mut victim = Victim::start(&["script", mib]);
        assert_eq!(victim.line(), "ok");
        let mut source = Source::start(&[victim.pid()], options.clone(), FarProcesses::new()).unwrap();
        let mut way = Move::new(1, &OutletOptions::default(), 0);
        for _ in 0..3 {
            source.round(&mut way.out).unwrap();
        }
        assert_eq!(is_registered(victim.pid()), registered, "{mib} MiB");
        drop(source);
        assert_untouched(victim.pid());
    }
}

#[test]
fn what_is_mapped_beside_protected_memory_merges_with_it_between_rounds() {
    let Some(options) = options(TrackKind::Mixed) else { return };
    let mut victim = Victim::start(&["script", "64"]);
    assert_eq!(victim.line(), "ok");
    let mut source = Source::start(&[victim.pid()], options, FarProcesses::new()).unwrap();
    let mut way = Move::new(1, &OutletOptions::default(), 0);
    source.round(&mut way.out).unwrap();
    let big = |pid| read_smaps(pid).unwrap().into_iter().map(|vma| vma.range).max_by_key(|range| range.bytes()).unwrap();
    let before = big(victim.pid());
    victim.say("grow 0 16");
    assert_eq!(victim.line(), "ok");
    let until = std::time::Instant::now() + bed::PATIENCE;
    while big(victim.pid()).start > before.start - 16 * 4096 {
        assert!(std::time::Instant::now() < until, "the new pages do not merge with the old ones");
        std::thread::sleep(Duration::from_millis(1));
    }
    for step in ["fill 0 40", "shift 0 0", "fill 10 40"] {
        victim.say(step);
        assert_eq!(victim.line(), "ok", "{step}");
    }
    victim.stop();
    source.freeze_round(&mut way.out).unwrap();
    let (arrived, delivered) = way.arrive(source);
    assert!(delivered.compare(victim.pid(), &arrived[0]) > 16_000);
}

#[test]
fn a_process_of_another_user() {
    let mut victim = match Victim::start_as(Some(65534), &["churn", "64", "2"]) {
        Ok(victim) => victim,
        Err(error) => return eprintln!("skipped: cannot start a program as another user: {error}"),
    };
    assert_eq!(victim.line(), "ready");
    let mut source = Source::start(&[victim.pid()], Options::default(), FarProcesses::new()).unwrap();
    let mut way = Move::new(1, &OutletOptions::default(), 0);
    for _ in 0..3 {
        source.round(&mut way.out).unwrap();
    }
    victim.stop();
    source.freeze_round(&mut way.out).unwrap();
    let (arrived, delivered) = way.arrive(source);
    assert!(delivered.compare(victim.pid(), &arrived[0]) > 16_000);
    assert_untouched(victim.pid());
}

#[test]
fn a_program_that_becomes_another_is_followed_anew() {
    let mut victim = Victim::start(&["become", "64"]);
    assert_eq!(victim.line(), "old");
    let mut source = Source::start(&[victim.pid()], Options::default(), FarProcesses::new()).unwrap();
    let mut way = Move::new(1, &OutletOptions::default(), 0);
    source.round(&mut way.out).unwrap();
    source.round(&mut way.out).unwrap();
    victim.say("now");
    assert_eq!(victim.line(), "ready");
    for _ in 0..4 {
        source.round(&mut way.out).unwrap();
    }
    victim.stop();
    let last = source.freeze_round(&mut way.out).unwrap();
    assert!(last.figures.changed_bytes < 32 << 20, "it is tracked again: {}", last.figures.changed_bytes);
    let (arrived, delivered) = way.arrive(source);
    assert!(delivered.compare(victim.pid(), &arrived[0]) > 16_000);
}

#[test]
fn without_any_round_before() {
    let mut victim = Victim::start(&["churn", "64", "2"]);
    assert_eq!(victim.line(), "ready");
    let mut source = Source::start(&[victim.pid()], Options::default(), FarProcesses::new()).unwrap();
    let mut way = Move::new(1, &OutletOptions::default(), 0);
    victim.stop();
    source.freeze_round(&mut way.out).unwrap();
    let (arrived, delivered) = way.arrive(source);
    assert!(delivered.compare(victim.pid(), &arrived[0]) > 16_000);
}

#[test]
fn a_tree_with_shared_memory() {
    let mut victim = Victim::start(&["tree", "3"]);
    let children: Vec<i32> = victim.line().split(' ').map(|pid| pid.parse().unwrap()).collect();
    let all: Vec<i32> = std::iter::once(victim.pid()).chain(children.iter().copied()).collect();
    let mut source = Source::start(&all[..2], Options::default(), FarProcesses::new()).unwrap();
    let mut way = Move::new(2, &OutletOptions::default(), 0);
    for round in 0..12 {
        if round == 3 {
            source.follow(&all).unwrap(); // two join later
        }
        if round == 6 {
            source.follow(&all[..3]).unwrap(); // one leaves
        }
        source.round(&mut way.out).unwrap();
        std::thread::sleep(Duration::from_millis(10));
    }
    all.iter().for_each(|pid| bed::stop(*pid));
    let last = source.freeze_round(&mut way.out).unwrap();
    assert_eq!(last.processes.iter().map(|process| process.pid).collect::<Vec<_>>(), all[..3]);
    let (arrived, delivered) = way.arrive(source);
    for (process, arrived) in last.processes.iter().zip(&arrived) {
        assert_eq!(process.process, arrived.process);
        assert!(delivered.compare(process.pid, arrived) > 2000);
        assert_untouched(process.pid);
    }
    assert_eq!(delivered.compare_segments(victim.pid(), &last), 2);
    all.iter().for_each(|pid| bed::signal(*pid, "CONT"));
    assert!(victim.end().1);
}

/// Rounds and steps of the program `memfd` in turn; returns what its memory holds, and what has arrived of it.
fn memory_after(steps: &[&str]) -> [Vec<u8>; 2] {
    let mut victim = Victim::start(&["memfd", "1"]);
    let path = format!("/proc/{}/fd/{}", victim.pid(), victim.line());
    let mut source = Source::start(&[victim.pid()], Options::default(), FarProcesses::new()).unwrap();
    let mut way = Move::new(1, &OutletOptions::default(), 0);
    for step in steps {
        if *step == "round" {
            source.round(&mut way.out).unwrap();
        } else {
            victim.say(step);
            assert_eq!(victim.line(), "ok");
        }
    }
    victim.stop();
    let last = source.freeze_round(&mut way.out).unwrap();
    let (_, delivered) = way.arrive(source);
    assert_eq!(last.segments.len(), 1, "{steps:?}");
    [std::fs::read(path).unwrap(), delivered.segment(last.segments[0].id)]
}

#[test]
fn memory_files_are_followed_while_nobody_has_them_mapped() {
    let [here, there] = memory_after(&["fill 1", "map 0", "round", "fill 2", "unmap 0", "round", "fill 3"]);
    assert!(here == there && here.iter().all(|byte| *byte == 3), "{:?}", there.first());
}

#[test]
fn what_was_cut_off_a_memory_file_does_not_come_back() {
    for steps in [&["cut 0", "round", "cut 1"][..], &["cut 0", "round", "cut 1", "round"]] {
        let [here, there] = memory_after(&[&["fill 1", "map 0", "round"], steps].concat());
        assert!(here == there && here.len() == 1 << 20 && here.iter().all(|byte| *byte == 0), "{steps:?}: {:?}", there.first());
    }
}

#[test]
fn members_that_end_fail_no_round() {
    let mut parent = std::process::Command::new("sh").args(["-c", "while :; do /bin/true; done"]).spawn().unwrap();
    let root = parent.id() as i32;
    let mut source = Source::start(&[root], Options::default(), FarProcesses::new()).unwrap();
    let mut way = Move::new(1, &OutletOptions::default(), 0);
    let mut joined = 0;
    while joined < 100 {
        let children = std::fs::read_to_string(format!("/proc/{root}/task/{root}/children")).unwrap();
        let pids: Vec<i32> = std::iter::once(root).chain(children.split_whitespace().map(|pid| pid.parse().unwrap())).collect();
        source.follow(&pids).unwrap();
        joined += source.members().count() - 1;
        source.round(&mut way.out).unwrap();
    }
    drop(source);
    way.give_up();
    parent.kill().unwrap();
    parent.wait().unwrap();
}

/// Pages of a process that are said to be its parent's.
fn inherited(last: &Final, process: usize) -> RangeSet {
    last.processes[process].pages.iter().filter(|run| run.dest == Dest::Parent).map(|run| run.range).collect()
}

#[test]
fn what_a_child_shares_with_its_parent_is_not_sent() {
    const MIB: u64 = 64;
    let mut victim = Victim::start(&["heirs", &MIB.to_string()]);
    let mut pids = vec![victim.pid(), victim.line().parse().unwrap()];
    let mut source = Source::start(&pids, Options { inherit: true, ..Options::default() }, FarProcesses::new()).unwrap();
    let mut way = Move::new(1, &OutletOptions::default(), 0);
    let first = source.round(&mut way.out).unwrap();
    assert!(first.sent.raw_bytes < (MIB << 20) * 5 / 4, "{first:?}");
    for round in 0..8 {
        if round == 4 {
            victim.say("another");
            pids.push(victim.line().parse().unwrap());
            source.follow(&pids).unwrap();
        }
        source.round(&mut way.out).unwrap();
        std::thread::sleep(Duration::from_millis(5));
    }
    // The last one is forked after the last round.
    victim.say("another");
    pids.push(victim.line().parse().unwrap());
    pids.iter().for_each(|pid| bed::stop(*pid));
    source.follow_still(&pids).unwrap();
    let last = source.freeze_round(&mut way.out).unwrap();
    assert!(last.figures.sent.raw_bytes < (MIB << 20) / 2, "{:?}", last.figures);
    source.after_dump(&mut way.out).unwrap();
    let (arrived, delivered) = way.arrive(source);
    for (index, (process, arrived)) in last.processes.iter().zip(&arrived).enumerate() {
        assert!(delivered.compare(process.pid, arrived) > MIB * 200);
        let shared = inherited(&last, index);
        assert_eq!(shared.bytes() > (MIB << 20) / 2, index > 0, "process {index} has {} bytes of its parent's", shared.bytes());
        let listed: RangeSet = last.processes[0].pages.iter().map(|run| run.range).collect();
        assert!(shared.iter().all(|(range, ())| listed.outside(range).next().is_none()), "its parent has them");
    }
    pids.iter().for_each(|pid| bed::signal(*pid, "CONT"));
    assert!(victim.end().1);
}

#[test]
fn cancelled_at_any_point() {
    for step in 0..4 {
        let mut victim = Victim::start(&["churn", "32", "2"]);
        assert_eq!(victim.line(), "ready");
        let mut source = Source::start(&[victim.pid()], Options::default(), FarProcesses::new()).unwrap();
        let mut way = Move::new(2, &OutletOptions::default(), 0);
        for _ in 0..step {
            source.round(&mut way.out).unwrap();
        }
        if step == 3 {
            victim.stop();
            source.freeze_round(&mut way.out).unwrap();
        }
        if step != 2 {
            source.cancel(&mut way.out).unwrap(); // else the streams just break
        }
        let ends = way.give_up();
        assert!(ends.iter().all(|end| matches!(end, Err(SinkError::Cancelled | SinkError::Wire(_) | SinkError::OtherStream))), "{ends:?}");
        drop(source);
        victim.stop();
        assert_untouched(victim.pid());
        victim.go_on();
        let (said, good) = victim.end();
        assert!(good, "{said}");
    }
}

#[test]
fn calls_that_wait_go_on_after_a_visit() {
    let mut victim = Victim::start(&["sleep"]);
    assert_eq!(victim.line(), "ready");
    for _ in 0..20 {
        drop(
            Source::start(&[victim.pid()], Options { track: Some(TrackKind::WriteProtect), ..Options::default() }, FarProcesses::new())
                .unwrap(),
        );
        std::thread::sleep(Duration::from_millis(20));
    }
    victim.say("hello");
    assert_eq!(victim.line(), "read true \"hello\" slept 0 true");
}

#[test]
fn a_stopped_process_can_be_followed_and_stays_stopped() {
    let mut victim = Victim::start(&["write", "16", "1000"]);
    assert_eq!(victim.line(), "ready");
    victim.stop();
    let mut source = Source::start(&[victim.pid()], Options::default(), FarProcesses::new()).unwrap();
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", victim.pid())).unwrap();
    assert!(stat.contains(") T "), "{stat}");
    let mut way = Move::new(1, &OutletOptions::default(), 0);
    source.round(&mut way.out).unwrap();
    source.freeze_round(&mut way.out).unwrap();
    let (arrived, delivered) = way.arrive(source);
    delivered.compare(victim.pid(), &arrived[0]);
    victim.go_on();
    assert!(victim.end().1);
}

#[test]
fn pages_of_an_earlier_visit_are_not_trusted() {
    let mut victim = Victim::start(&["write", "16", "1"]);
    assert_eq!(victim.line(), "ready");
    victim.stop();
    // the destination claims to have a page, but has not
    let is_big = |vma: &Vma| vma.class() == Class::Anonymous && vma.range.bytes() >= 16 << 20;
    let place = read_smaps(victim.pid()).unwrap().into_iter().find(is_big).unwrap().range.start + (8 << 20);
    let mut page = vec![0; 4096];
    let memory = std::fs::File::open(format!("/proc/{}/mem", victim.pid())).unwrap();
    std::os::unix::fs::FileExt::read_exact_at(&memory, &mut page, place).unwrap();
    let known = [((0, place), mosix_pages::wire::page_hash(&page))].into();
    let mut source = Source::start(&[victim.pid()], Options { known, ..Options::default() }, FarProcesses::new()).unwrap();
    let mut way = Move::new(1, &OutletOptions::default(), 0);
    let _ = source.round(&mut way.out); // the sink may already have hung up
    assert!(matches!(way.give_up()[0], Err(SinkError::Earlier)));
}
