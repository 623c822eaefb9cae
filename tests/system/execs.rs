//! A process that becomes another program all the time, also while it moves.

use std::fs;

use crate::bed::{self, Bed, eventually};
use crate::counter::assert_no_gap;

/// Appends its number and begins anew with the next one.
const NEXT: &str = r#"[ -e "$1.stop" ] && exit 7
echo "$2" >>"$1"
exec sh "$0" "$1" $(($2 + 1))
"#;

#[test]
fn lab_who_becomes_another_program_while_moving_is_neither_lost_nor_doubled() {
    let Some(bed) = Bed::borrow("execs") else { return };
    bed.throttle();
    let (script, numbers) = (bed.file("next"), bed.file("numbers"));
    fs::write(&script, NEXT).unwrap();
    let mut child = bed.start(bed.program("execs", ["sh".into(), script.into(), numbers.clone().into(), "0".into()].into()));
    let read = || fs::read_to_string(&numbers).unwrap_or_default();
    let (mut moves, mut stays) = (0, 0);
    for target in ["node2", "node3", "home"].iter().cycle().take(60) {
        match bed.migrate(child.pid(), target) {
            Ok(_) => moves += 1,
            // It has stayed twice since it was rebuilt there.
            Err(why) if *target == "home" && why.ends_with("is at home") => assert_eq!(bed.place_of(child.pid()), "node1"),
            Err(why) => {
                println!("{why}");
                assert!(why.contains("runs on"), "{why}; its status: {:?}", child.wait_for(Some(bed::PATIENCE)));
                stays += 1;
            }
        }
        let before = read().len();
        eventually("it goes on", || if read().len() > before { Ok(()) } else { Err(format!("it stays at {before} bytes")) });
        assert_no_gap("execs", &read());
        // What it left at home stands still, and becomes a stub a moment after the move has been reported. Of one that is just becoming another program the
        // kernel shows no environment.
        eventually("there is one", || match bed.bodies("execs").as_slice() {
            [] | [_] => Ok(()),
            bodies => Err(format!("there are {bodies:?}")),
        });
    }
    println!("{moves} moves, {stays} times it stayed");
    assert!(moves > 0);
    fs::write(numbers.with_extension("stop"), "").unwrap();
    assert_eq!(bed::status(&mut child).code(), Some(7));
    assert_no_gap("execs", &read());
    bed.assert_nothing_left();
}
