//! `mosixctl --help`, with the commands grouped by task. clap has headings only for options.

use clap::Command;

const GROUPS: [(&str, &[&str]); 7] = [
    ("Watch the cluster", &["status", "top", "ps", "explain", "events", "usage", "stats"]),
    ("Start and move processes", &["run", "migrate", "bring", "borrow", "nproc", "env"]),
    ("Steer balancing", &["stay", "prefer", "avoid", "together", "rules", "balance"]),
    ("Let jobs outlive a shutdown", &["handover", "park", "resume", "jobs", "logs", "attach", "wait", "kill", "fetch"]),
    ("Let processes outlive a crash", &["checkpoint", "inspect", "restore"]),
    ("Manage this node", &["node", "guests", "doctor", "renew", "build-criu"]),
    ("Manage the cluster", &["cluster", "join", "leave"]),
];

/// Replaces the list of commands in the help of `program`.
pub(crate) fn grouped(program: Command) -> Command {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title}:{header:#}\n");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            template += &format!("  {literal}{:<12}{literal:#}{}\n", command.get_name(), command.get_about().unwrap_or_default());
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    program.help_template(template)
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_command_is_listed_once() {
        let help = crate::command().render_help().to_string();
        for command in crate::command().get_subcommands() {
            assert_eq!(help.matches(&format!("\n  {} ", command.get_name())).count(), 1, "{}", command.get_name());
        }
    }
}
