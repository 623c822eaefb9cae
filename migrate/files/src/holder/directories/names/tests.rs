use super::*;
use crate::trees::protocol::Change;
use crate::trees::protocol::News;

const HOME: u64 = 10;

/// By an answer that nothing of the guest's own has overtaken.
fn as_of(as_of: u64) -> Moment {
    Moment { as_of, asked: u64::MAX }
}

fn attributes(number: u64, mode: u32, watch: u32) -> Attributes {
    Attributes { inode: Inode { device: 1, number, born_ns: 5 }, mode, links: 1, watch, ..Attributes::default() }
}

fn file(number: u64) -> Attributes {
    attributes(number, libc::S_IFREG, 0)
}

fn named(name: &str, attributes: Attributes) -> Named {
    Named { name: name.into(), next: 0, attributes }
}

fn change(number: u64, watch: u32, name: &str, is_renamed: bool) -> News {
    let change = Change { number, watch, name: name.into(), is_renamed, is_written: !is_renamed };
    News { newest: number, changes: Some(vec![change]) }
}

/// A tree with the files `a` (20) and `b` (21), as the kernel knows it.
fn names() -> Names {
    let mut names = Names::default();
    names.learn(ROOT, b"/home", as_of(0), attributes(HOME, libc::S_IFDIR, 1));
    assert_eq!(names.find(HOME, b"a"), Known::AskName);
    names.learn(HOME, b"a", as_of(0), file(20));
    assert_eq!(names.find(HOME, b"b"), Known::AskFolder);
    let all = Arc::new(vec![named("a", file(20)), named("b", file(21))]);
    names.list(HOME, as_of(0), attributes(HOME, libc::S_IFDIR, 1), &all);
    names.complete(HOME, as_of(0), &all);
    [HOME, 20, 21].into_iter().for_each(|node| names.hold(node));
    names
}

fn node(known: &Known) -> Option<(u64, bool)> {
    match known {
        Known::Node(shown) => Some((shown.node, shown.keeps_name && shown.keeps_attributes)),
        _ => None,
    }
}

#[test]
fn one_listing_answers_for_all_names() {
    let names = names();
    assert_eq!(node(&names.find(HOME, b"a")), Some((20, true)));
    assert_eq!(names.find(HOME, b"c"), Known::Absent);
    assert_eq!(names.place(21).unwrap().path, b"/home/b");
}

#[test]
fn reported_changes_are_forgotten_here_and_in_the_kernel() {
    let mut names = names();
    assert_eq!(names.apply(change(1, 1, "a", false)), [Task::Attributes(20)].into());
    assert_eq!((names.find(HOME, b"a"), node(&names.find(HOME, b"b"))), (Known::AskName, Some((21, true))));
    assert_eq!(names.apply(change(1, 1, "a", false)), [].into(), "only once");
    assert_eq!(names.apply(change(2, 1, "c", true)), [Task::Name(HOME, b"c".into()), Task::Attributes(HOME)].into());
    assert_eq!(names.find(HOME, b"c"), Known::AskName);
    let all = names.apply(News { newest: 9, changes: None });
    assert!(all.contains(&Task::Name(HOME, b"b".into())) && all.contains(&Task::Attributes(21)));
    assert_eq!(names.find(HOME, b"b"), Known::AskFolder, "a listing renews the watch");
}

#[test]
fn an_outcome_that_is_older_than_a_reported_change_is_used_once() {
    let mut names = names();
    names.apply(change(5, 1, "a", true));
    let shown = names.learn(HOME, b"a", as_of(4), file(20));
    assert!(!shown.keeps_name && !shown.keeps_attributes);
    assert_eq!(names.find(HOME, b"a"), Known::AskName);
    assert!(!names.miss(HOME, b"c", as_of(4)) && names.miss(HOME, b"c", as_of(5)));
    assert!(names.learn(HOME, b"a", as_of(5), file(20)).keeps_attributes);
    // Of something that was not known yet.
    names.apply(change(6, 77, "x", true));
    let folder = names.learn(HOME, b"new", as_of(5), attributes(30, libc::S_IFDIR, 77));
    assert!(!folder.keeps_attributes);
}

#[test]
fn contents_are_kept_until_somebody_else_writes() {
    let mut names = names();
    assert!(!names.open(20, 1, true), "the kernel has nothing yet");
    names.refresh(20, as_of(0), attributes(20, libc::S_IFREG, 8));
    assert_eq!(names.apply(change(1, 1, "a", false)), [Task::Contents(20)].into());
    // By another name: the open file is watched itself.
    assert_eq!(names.apply(change(2, 8, "", false)), [Task::Contents(20)].into());
    names.learn(HOME, b"a", as_of(2), file(20));
    names.close(20, 1, true);
    assert!(names.open(20, 2, true));
    names.close(20, 2, true);
    names.apply(change(3, 1, "a", false));
    assert!(!names.open(20, 3, true));
    assert_eq!([names.before_reading(20), names.before_reading(20)], [[Task::Size(20)].into(), [].into()]);
    assert_eq!(names.place(20).unwrap().handle, Some(3));
}

#[test]
fn each_open_drops_old_contents_until_one_is_known_to_have_done_so() {
    let mut names = names();
    assert_eq!([1, 2].map(|handle| names.open(20, handle, true)), [false; 2]);
    names.used(20, 2);
    assert!(names.open(20, 3, true));
}

#[test]
fn among_other_readers_a_file_is_kept_from_its_second_open() {
    let mut names = names();
    for round in 1..=4 {
        names.count_open(20);
        names.open(20, round, true);
        names.learn(HOME, b"a", as_of(round - 1), file(20));
        names.close(20, round, true);
        assert!(!names.drop_if_contended(20));
        names.apply(change(round, 1, "a", false));
    }
    names.learn(HOME, b"header", as_of(4), file(77));
    names.hold(77);
    let rounds = [5, 6, 7].map(|handle| {
        names.count_open(77);
        let was_kept = names.open(77, handle, true);
        names.close(77, handle, true);
        (was_kept, names.drop_if_contended(77))
    });
    assert_eq!(rounds, [(false, true), (false, false), (true, false)]);
}

#[test]
fn own_changes_need_no_questions() {
    let mut names = names();
    names.rename((HOME, b"a"), (HOME, b"b"), as_of(0), false);
    assert_eq!((names.find(HOME, b"a"), names.place(20).unwrap().path), (Known::Absent, b"/home/b".to_vec()));
    names.refresh(20, as_of(0), file(20));
    assert_eq!(node(&names.find(HOME, b"b")), Some((20, true)));
    names.remove(HOME, b"b", as_of(0));
    assert_eq!(names.find(HOME, b"b"), Known::Absent);
    // Its number may be used again while the old one is known.
    let other = Attributes { inode: Inode { born_ns: 6, ..file(20).inode }, ..file(20) };
    assert!(names.learn(HOME, b"b", as_of(0), other).node >= FIRST_SPARE);
    names.release(20, 1);
    assert!(names.place(20).is_none());
}

#[test]
fn an_answer_from_before_an_own_change_counts_for_nothing() {
    let mut names = names();
    let now = |names: &Names| Moment { as_of: 0, asked: names.now() };
    let before = now(&names);
    names.touch(&[HOME, 20]);
    let during = now(&names);
    names.touch(&[HOME, 20]);
    let own = Attributes { size: 7, ..file(20) };
    assert!(names.refresh(20, now(&names), own).unwrap().keeps_attributes);
    for old in [before, during] {
        let shown = names.refresh(20, old, file(20)).unwrap();
        assert_eq!((shown.attributes.size, shown.keeps_attributes), (7, true));
        assert_eq!(node(&names.find(HOME, b"a")), Some((20, true)));
        assert!(!names.miss(HOME, b"b", old));
    }
    assert_eq!(names.find(HOME, b"b"), Known::AskName, "one of the two is wrong");
}

#[test]
fn a_folder_in_which_the_guest_works_is_found_without_home() {
    let mut names = names();
    names.learn(HOME, b"new", as_of(0), attributes(30, libc::S_IFDIR, 7));
    names.touch_names(&[HOME, 30]);
    assert_eq!((node(&names.find(HOME, b"new")), names.shown(30)), (Some((30, false)), None), "its times have changed");
    names.touch(&[30]);
    assert_eq!(names.find(HOME, b"new"), Known::AskName, "anybody may use it now, or nobody");
    names.learn(HOME, b"new", as_of(0), attributes(30, libc::S_IFDIR, 7));
    names.touch_names(&[30]);
    names.apply(change(1, 1, "new", false));
    assert_eq!(names.find(HOME, b"new"), Known::AskName);
}

#[test]
fn nothing_is_known_of_a_folder_that_home_has_left() {
    let mut names = names();
    assert!(names.find(HOME, b"later") == Known::Absent && names.keep_absent(HOME, b"later"));
    let end = Change { number: 7, watch: 1, name: Vec::new(), is_renamed: true, is_written: false };
    let tasks = names.apply(News { newest: 7, changes: Some(vec![end]) });
    assert!(
        [&b"a"[..], b"later"].iter().all(|name| tasks.contains(&Task::Name(HOME, name.to_vec()))) && tasks.contains(&Task::Attributes(21))
    );
    assert_eq!((names.find(HOME, b"a"), names.find(HOME, b"c")), (Known::AskFolder, Known::AskFolder));
    // An answer from before.
    let all = Arc::new(vec![named("a", file(20))]);
    let list = |names: &mut Names, as_of_change, watch| {
        names.list(HOME, as_of(as_of_change), attributes(HOME, libc::S_IFDIR, watch), &all);
        names.complete(HOME, as_of(as_of_change), &all);
    };
    list(&mut names, 6, 1);
    assert_eq!(names.find(HOME, b"a"), Known::AskName, "a wasted listing is followed by a lookup for each of its names");
    assert!(!names.miss(HOME, b"c", as_of(7)));
    assert_eq!(names.find(HOME, b"a"), Known::AskFolder);
    list(&mut names, 7, 2);
    assert_eq!((node(&names.find(HOME, b"a")), names.find(HOME, b"b")), (Some((20, true)), Known::Absent));
}

#[test]
fn who_looks_into_one_folder_after_the_other_has_more_asked_for_ahead() {
    let mut names = Names::default();
    names.learn(ROOT, b"/home", as_of(0), attributes(HOME, libc::S_IFDIR, 1));
    let folders = Arc::new((20..60).map(|number| named(&number.to_string(), attributes(number, libc::S_IFDIR, 0))).collect::<Vec<_>>());
    names.list(HOME, as_of(0), attributes(HOME, libc::S_IFDIR, 1), &folders);
    names.complete(HOME, as_of(0), &folders);
    assert!(names.ahead(20).is_empty());
    assert_eq!(names.ahead(21), [20, 22]);
    assert_eq!(names.ahead(23), [24, 25, 26, 27]);
    let more: usize = (28..33).map(|folder| names.ahead(folder).len()).sum();
    assert_eq!((more, names.ahead(40)), (31, vec![]), "each once");
}

#[test]
fn a_file_with_two_names_is_always_asked_for() {
    let mut names = names();
    let shown = names.learn(HOME, b"c", as_of(0), Attributes { links: 2, ..file(21) });
    assert!(shown.keeps_name && !shown.keeps_attributes);
    assert_eq!(names.find(HOME, b"b"), Known::AskName);
}

#[test]
fn names_are_asked_for_again_when_others_may_look_for_them() {
    let all = || {
        let names = ["a", "b"].map(|name| Task::Name(HOME, name.into()));
        names.into_iter().chain([Task::Attributes(20), Task::Attributes(21)]).collect::<BTreeSet<_>>()
    };
    // By the guest itself, and by others.
    let mut own = names();
    assert_eq!(own.reopen_folder(HOME), all());
    assert_eq!(own.find(HOME, b"a"), Known::AskName);
    assert_eq!(own.reopen_folder(HOME), [].into(), "only once");
    let mut others = names();
    let mut expected = all();
    expected.insert(Task::Attributes(HOME));
    assert_eq!(others.apply(change(1, 1, "", false)), expected);
    assert_eq!(others.find(HOME, b"c"), Known::AskName);
}

#[test]
fn a_new_watch_does_not_hide_the_end_of_the_former_one() {
    let mut names = names();
    assert!(names.miss(HOME, b"done", as_of(0)));
    names.refresh(HOME, as_of(1), attributes(HOME, libc::S_IFDIR, 2));
    assert!(names.apply(change(1, 1, "", true)).contains(&Task::Name(HOME, b"done".into())));
    assert_ne!(names.find(HOME, b"done"), Known::Absent);
}

#[test]
fn after_lost_changes_a_folder_is_cached_only_when_home_has_confirmed_its_watch() {
    let mut names = names();
    names.apply(News { newest: 1, changes: None });
    assert!(!names.miss(HOME, b"done", as_of(1)));
    names.refresh(HOME, as_of(1), attributes(HOME, libc::S_IFDIR, 1));
    assert!(names.miss(HOME, b"done", as_of(1)));
}

#[test]
fn an_own_rename_of_a_replaced_name_is_looked_up() {
    let mut names = names();
    names.apply(change(1, 1, "a", true));
    names.rename((HOME, b"a"), (HOME, b"c"), as_of(1), false);
    names.refresh(20, as_of(1), file(20));
    assert_eq!(names.find(HOME, b"c"), Known::AskName);
}

#[test]
fn a_late_answer_does_not_bring_back_old_attributes() {
    let mut names = names();
    names.apply(change(1, 1, "c", true));
    names.apply(change(2, 1, "c", false));
    let [first, second] = [1, 2].map(|as_of| Moment { as_of, asked: names.now() });
    assert!(names.learn(HOME, b"c", second, Attributes { size: 7, ..file(22) }).keeps_attributes);
    assert!(!names.learn(HOME, b"c", first, file(22)).keeps_attributes);
}

#[test]
fn an_answer_from_before_the_watch_is_used_once() {
    let mut names = names();
    names.apply(change(1, 1, "", true));
    let before = Moment { as_of: 1, asked: names.now() };
    names.refresh(HOME, before, attributes(HOME, libc::S_IFDIR, 2));
    assert!(!names.miss(HOME, b"done", before));
    let renamed = names.end_change(&[HOME], true, before);
    assert!(!names.miss(HOME, b"done", renamed));
}

#[test]
fn no_change_is_acknowledged_while_home_must_still_find_the_old_file() {
    let mut names = names();
    names.open(20, 1, true);
    names.read_by(20, 1000, as_of(0));
    assert!(names.grant_open(20, 1000, 2));
    names.apply(change(1, 1, "a", true));
    assert!(!names.grant_open(20, 1000, 3));
    assert_eq!((names.acknowledged(), names.overtaken_open()), (0, Some(2)));
    names.confirm_open(2);
    assert_eq!(names.acknowledged(), 1);
}

#[test]
fn a_wasted_listing_is_repeated_after_as_many_lookups() {
    let mut names = Names::default();
    names.learn(ROOT, b"/home", as_of(0), attributes(HOME, libc::S_IFDIR, 1));
    names.apply(change(1, 1, "a", true));
    names.list(HOME, as_of(0), attributes(HOME, libc::S_IFDIR, 1), &[named("a", file(20)), named("b", file(21))]);
    for name in [b"c", b"d"] {
        assert_eq!(names.find(HOME, name), Known::AskName);
        names.miss(HOME, name, as_of(1));
    }
    assert_eq!(names.find(HOME, b"e"), Known::AskFolder);
}
