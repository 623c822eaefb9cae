//! Writes manual pages and shell completions, made from the definitions behind `--help`, to a folder.
//!
//! An example, because only who builds a package needs its crates: `cargo xtask dist` runs it.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_complete::env::{Bash, EnvCompleter, Fish, Zsh};
use clap_mangen::Man;

// Only a few lines of the daemon are needed, which use nothing else of it.
#[allow(dead_code)]
#[path = "../../daemon/src/arguments.rs"]
mod daemon;
#[allow(dead_code)]
#[path = "../../../migrate/shim/src/arguments.rs"]
mod shim;

/// It has no command line.
const AGENT: &str = "Holds a process of another node.

mosix-shim starts one for each guest, and speaks with it through standard input. There is nothing to do by hand. If mosix-agent ends, its guest ends, too.";

fn main() -> Result<()> {
    let out = std::env::args_os().nth(1).map(PathBuf::from).context("usage: manual FOLDER")?;
    fs::create_dir_all(&out).with_context(|| format!("cannot make {}", out.display()))?;
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        clap_complete::generate_to(shell, &mut daemon::Arguments::command(), "mosixd", &out)?;
    }
    // These ask the program itself, which knows nodes and pids.
    let shells: [(&str, &dyn EnvCompleter); 3] = [("mosixctl.bash", &Bash), ("mosixctl.fish", &Fish), ("_mosixctl", &Zsh)];
    for (file, shell) in shells {
        let mut script = Vec::new();
        shell.write_registration(mosixctl::COMPLETION_VARIABLE, "mosixctl", "mosixctl", "mosixctl", &mut script)?;
        if shell.is("zsh") {
            // The first completion loads this file as a function, which is to complete, too.
            script.extend(b"[[ $funcstack[1] != _mosixctl ]] || _clap_dynamic_completer_mosixctl\n");
        }
        fs::write(out.join(file), script)?;
    }
    // Each command has a page of its own.
    let with_exit_codes = |command: Command| match command.get_after_help() {
        None => command.after_help("Exit codes: 0 done, 1 refused or failed (standard error says why), 2 wrong usage."),
        Some(_) => command,
    };
    clap_mangen::generate_to(mosixctl::command().mut_subcommands(with_exit_codes), &out)?;
    let agent = Command::new("mosix-agent").version(mosix_api::release!()).about("Holds a process of another node").long_about(AGENT);
    for program in [daemon::Arguments::command(), shim::Arguments::command(), agent.disable_help_flag(true).disable_version_flag(true)] {
        Man::new(program).section("8").generate_to(&out)?;
    }
    Ok(())
}
