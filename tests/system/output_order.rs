//! Output that a guest prints under a lock precedes that of the lock's next owner.

use crate::bed::{Bed, PATIENCE};
use crate::scenario::Scenario;

const SCRIPT: &str = r#"
two() { [ "$(compgen -G "*.$1" | wc -l)" = 2 ]; }
pipe() { "${user[@]}" sh -c "$1" </dev/null | cat; }
terminal() { "${user[@]}" script -qec "$1" /dev/null < <(await test -e end) | tr -d '\r'; }

turns() {
    cp "$1" order.py
    for way in flock lockf flock-close lockf-close served shell downgrade; do
        install -d -o 4242 $way
        cd $way
        "${user[@]}" sh -c 'echo 0 >counter; touch lock'
        $2 "python3 ../order.py $way 40 & python3 ../order.py $way 40; wait" >out &
        await two ready
        ready=(*.ready)
        move "${ready[0]%.*}" node2
        touch go
        await two done
        runs_on "${ready[0]%.*}" node2
        touch end
        wait $!
        diff out <(seq 80)
        cd ..
    done
}
"#;

fn turns(output: &str) {
    let Some(bed) = Bed::borrow(&format!("order-{output}")) else { return };
    Scenario::start(&bed, "turns", SCRIPT, &["turns", concat!(env!("CARGO_MANIFEST_DIR"), "/system/output_order.py"), output])
        .finish_within(PATIENCE * 6);
    bed.assert_nothing_left();
}

#[test]
fn lab_output_to_a_pipe_precedes_an_unlock() {
    turns("pipe");
}

#[test]
fn lab_output_to_a_terminal_precedes_an_unlock() {
    turns("terminal");
}
