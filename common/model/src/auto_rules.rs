//! What is left alone although it could move.
//!
//! An older system of this family moved everything, and its users fought with migrated shells. So by default only processes
//! of ordinary users move by themselves, and nothing interactive. Any of them can still be moved by hand.

use std::path::Path;

use serde::{Deserialize, Serialize};

/// Rules for automatic moves, part of the configuration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AutoRules {
    /// Real uids below this one stay: they are system services.
    pub min_uid: u32,
    /// Short names that stay, as do scripts that such a program reads; a `*` at the end stands for anything. Replaces the default list.
    pub exclude: Vec<String>,
    /// Further names that stay, besides `exclude`.
    pub exclude_more: Vec<String>,
    /// Younger processes stay: most end before a move would pay. In ms.
    pub min_age_ms: u64,
    /// Processes with a lower nice value stay: somebody wants them served here and now.
    pub min_nice: i32,
    /// Leaders of a session with a terminal stay.
    pub keep_session_leaders: bool,
    /// Processes that hold the foreground of a terminal and read from it stay.
    pub keep_foreground: bool,
}

/// Programs that stay where they are, unless the configuration has a list of its own.
const EXCLUDE: &[&str] = &[
    // Shells and what keeps them.
    "bash",
    "sh",
    "dash",
    "zsh",
    "fish",
    "ksh*",
    "tcsh",
    "csh",
    "login",
    "su",
    "sudo",
    "ssh",
    "sshd*",
    "screen",
    "tmux*",
    // Editors and other programs one sits before.
    "vi",
    "vim*",
    "nvim",
    "nano",
    "emacs*",
    "less",
    "more",
    "man",
    "top",
    "htop",
    "mc",
    "gdb",
    "strace",
    // What starts many others, which spread from here.
    "make",
    "gmake",
    "ninja",
    "samu",
    "cargo",
    "xargs",
    "parallel",
    // The system.
    "init",
    "systemd*",
    "(sd-pam)",
    "dbus*",
    "cron",
    "rsyslogd",
    "agetty",
    "Xorg",
    "Xwayland",
    "gnome-*",
    "pipewire*",
    "criu",
    // Ourselves and the run-time systems that place processes themselves. Their daemons serve one node, by files that only that node has.
    "mosix*",
    "mosrun",
    "mosps",
    "migrate",
    "pvm",
    "pvmd*",
    "pvmgs",
    "pvm-bench",
    "mpirun*",
    "mpiexec*",
    "orted",
    "orterun",
    "prte*",
    "hydra_*",
    "slurm*",
    "condor_*",
    "distccd",
    "iceccd",
    "raylet",
];

impl Default for AutoRules {
    fn default() -> Self {
        Self {
            min_uid: 1000,
            exclude: EXCLUDE.iter().map(|name| (*name).to_owned()).collect(),
            exclude_more: Vec::new(),
            min_age_ms: 1000,
            min_nice: 0,
            keep_session_leaders: true,
            keep_foreground: false,
        }
    }
}

impl AutoRules {
    /// The entry of the lists by which a program of that name, or a script that this program reads, is left alone.
    #[must_use]
    pub fn left_alone(&self, comm: &str, exe: &Path) -> Option<&str> {
        let program = exe.file_name().unwrap_or_default().to_string_lossy();
        let mut all = self.exclude.iter().chain(&self.exclude_more);
        all.find(|pattern| is_named(pattern, comm) || is_named(pattern, &program)).map(String::as_str)
    }
}

/// A name against a pattern with an optional `*` at the end. The kernel cuts names at 15 bytes; so is the pattern.
#[must_use]
pub fn is_named(pattern: &str, comm: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => comm.starts_with(prefix),
        None => pattern == comm || (comm.len() == 15 && pattern.starts_with(comm)),
    }
}
