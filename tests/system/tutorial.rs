//! Runs the commands of `docs/guides/tutorial.md`, and looks for the output that the page shows.

use std::fs;
use std::path::Path;
use std::process::Command;

/// Printed before each command.
const SEPARATOR: &str = "next command";

/// `cargo xtask` would first build the release programs. This starts the same programs of the tests' build.
const PRELUDE: &str = r#"
set -eE
exec 2>&1
cargo() {
    case $2 in
    up) "$PROGRAMS/pvm-bench" "${@:2}" ;;
    demo) "$PROGRAMS/pvm-bench" table1 --id tutorial "${@:3}" ;;
    lab) "$PROGRAMS/mosix-lab" "${@:3}" ;;
    *) false ;;
    esac
}
trap 'cargo xtask lab --id tutorial down' EXIT
"#;

/// Each command of the `console` blocks, with the lines of its output.
fn steps(page: &str) -> Vec<(&str, Vec<&str>)> {
    let blocks = page.split("```console").skip(1).filter_map(|rest| rest.split("```").next());
    let commands = blocks.flat_map(|block| block.split("\n$ ").skip(1)).map(str::lines);
    commands.filter_map(|mut lines| Some((lines.next()?, lines.collect()))).collect()
}

/// Whether `line` has the words of `shown` in their order. Words with digits vary, and `...` stands for omitted ones.
fn matches(shown: &str, line: &str) -> bool {
    let mut words = line.split_whitespace();
    let is_fixed = |word: &&str| *word != "..." && (word.starts_with("node") || !word.contains(|letter: char| letter.is_ascii_digit()));
    shown.split_whitespace().filter(is_fixed).all(|wanted| words.any(|word| word == wanted))
}

#[test]
fn lab_the_tutorial_works_as_written() {
    let no_pvm = || pvm_bench::pvm::installed().err().map(|error| error.to_string());
    if let Some(why) = pvm_bench::cluster::obstacle(&["pvm-bench", "mosixctl", "pvm-master", "pvm-worker"]).or_else(no_pvm) {
        return println!("skipped: {why}");
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let page = fs::read_to_string(root.join("docs/guides/tutorial.md")).unwrap();
    let steps = steps(&page);
    let commands: String = steps.iter().map(|(command, _)| format!("echo {SEPARATOR}\n{command}\n")).collect();
    let script = [PRELUDE, &commands].concat().replace("target/release", r#""$PROGRAMS""#);
    let script = script.replace("--id tutorial", &format!("--id tutorial-{}", std::process::id()));
    let programs = mosix_lab::find_beside("mosixctl").unwrap().with_file_name("");
    let output = Command::new("bash").args(["-c", &script]).env("PROGRAMS", programs).current_dir(root).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}");
    assert!(output.status.success() && !steps.is_empty(), "the last command above failed");
    for ((command, shown), printed) in steps.iter().zip(text.split(SEPARATOR).skip(1)) {
        for shown in shown {
            assert!(printed.lines().any(|line| matches(shown, line)), "`{command}` did not print `{shown}`");
        }
    }
}
