//! The calls and arguments that may run away from home give home's results there, and all others bring the process home.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use mosix_eligibility::calls::arguments::{LISTS, List};
use mosix_eligibility::calls::{self, Class, TABLE};

use crate::bed::{Bed, PATIENCE};
use crate::scenario::Scenario;

const PROGRAM: &str = include_str!("listed.c");
const SCRIPT: &str = include_str!("listed.sh");

#[test]
fn the_program_uses_each_entry_and_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    [("listed.c", PROGRAM), ("go-0", ""), ("go-1", "")].iter().for_each(|(name, text)| fs::write(dir.path().join(name), text).unwrap());
    let run = Command::new("sh").args(["-c", "cc -o listed listed.c && ./listed 2 log >out"]).current_dir(dir.path()).output().unwrap();
    let log = String::from_utf8(run.stderr).unwrap();
    assert!(run.status.success(), "{log}");

    let allowed = TABLE.iter().filter(|call| !matches!(call.class, Class::Recall | Class::RecallForGood));
    let entries = LISTS.iter().flat_map(|list| list.calls.iter().flat_map(|(call, _)| list.entries.iter().map(|(name, _)| (*call, *name))));
    let mut unused: BTreeSet<(i64, &str)> = allowed.map(|call| (call.number.into(), "")).chain(entries).collect();
    // A guest has only rings that libuv has made, and `io_uring::` runs those.
    unused.remove(&(libc::SYS_io_uring_enter, ""));
    for line in log.lines() {
        let words: Vec<i64> = line.split(' ').map(|word| word.parse().expect(line)).collect();
        let (number, arguments) = (words[0], std::array::from_fn(|index| words[index + 1].cast_unsigned()));
        assert_ne!(calls::decide(number as u32, &arguments, true), calls::Decision::Recall, "{line}");
        let names = List::of(number, &arguments).and_then(|(list, value)| list.names(value)).into_iter().flatten();
        names.chain([""]).for_each(|name| _ = unused.remove(&(number, name)));
    }
    let unused: Vec<_> = unused.into_iter().map(|(number, name)| format!("{} {name}", calls::name(number as u32))).collect();
    assert!(unused.is_empty(), "listed.c does not use {unused:#?}");
}

#[test]
fn lab_each_listed_call_gives_the_same_results_at_home_away_and_after_the_return() {
    let Some(bed) = Bed::boot("listed", 3, false) else { return };
    let program = bed.compile("listed", PROGRAM, &[]);
    Scenario::start(&bed, "same", SCRIPT, &["same", program.to_str().unwrap()]).finish_within(PATIENCE * 6);
}

#[test]
fn lab_an_unlisted_argument_is_a_recall_and_its_state_keeps_a_process_at_home() {
    let Some(bed) = Bed::boot("unlisted", 2, false) else { return };
    for name in ["questions", "states"] {
        Scenario::start(&bed, name, SCRIPT, &[name]).finish_within(PATIENCE * 6);
    }
}

#[test]
fn lab_state_that_changes_in_a_tight_loop_survives_constant_moves() {
    let Some(bed) = Bed::boot("changing", 3, false) else { return };
    let program = bed.compile("changing", include_str!("changing.c"), &[]);
    let seed = std::env::var("MOSIX_SEED").unwrap_or("1".into());
    Scenario::start(&bed, "changes", SCRIPT, &["changes", program.to_str().unwrap(), &seed]).finish_within(PATIENCE * 6);
}
