//! The log filter. Users name a program, whose code is spread over several crates.

use crate::Config;

/// Names of crates that a configuration of an earlier release may use, and today's.
const RENAMED: [(&str, &str); 7] = [
    ("mosix_deputy", "mosix_stub"),
    ("mosix_host", "mosix_holder"),
    ("mosix_link", "mosix_protocol"),
    ("mosix_node", "mosix_runtime"),
    ("mosix_shim::host", "mosix_shim::holder"),
    ("mosix_shim::node", "mosix_shim::runtime"),
    ("mosixd::host", "mosixd::holder"),
];

impl Config {
    /// The `log` filter for the program whose main crate is `program` and whose `parts` are the crates `mosix_PART`. Directives for `mosixd` apply to
    /// every program; `PROGRAM::PART` selects one of the crates.
    #[must_use]
    pub fn log_filter(&self, program: &str, parts: &[&str]) -> String {
        expand(&self.log, program, parts)
    }
}

fn expand(filter: &str, program: &str, parts: &[&str]) -> String {
    let filter = RENAMED.iter().fold(filter.to_owned(), |filter, (released, now)| filter.replace(released, now));
    let directives = filter.split(',').map(str::trim).flat_map(|directive| {
        let Some(rest) = directive.strip_prefix("mosixd").or_else(|| directive.strip_prefix(program)) else {
            return vec![directive.to_owned()];
        };
        let of_parts = parts.iter().filter_map(|part| {
            let rest = rest.strip_prefix("::").map_or(Some(rest), |path| path.strip_prefix(part))?;
            Some(format!("mosix_{part}{rest}"))
        });
        of_parts.chain([format!("{program}{rest}")]).collect()
    });
    directives.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directive_for_the_program_covers_its_crates() {
        let of_shim = |filter| expand(filter, "mosix_shim", &["home", "holder"]);
        assert_eq!(of_shim("info, mosixd=debug"), "info,mosix_home=debug,mosix_holder=debug,mosix_shim=debug");
        assert_eq!(of_shim("mosix_shim::home::deputy=trace"), "mosix_home::deputy=trace,mosix_shim::home::deputy=trace");
        assert_eq!(of_shim("mosix_host=debug"), "mosix_holder=debug");
        assert_eq!(of_shim("warn,mosix_criu=debug"), "warn,mosix_criu=debug");
    }
}
