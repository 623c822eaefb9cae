//! Settings that are valid, but probably do not do what was meant.

use std::path::Path;

use mosix_config::Config;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

/// Each warning begins with its key.
pub(crate) fn of(config: &Config) -> Vec<String> {
    let signature = mosix_wire::cluster::signature_warning(&config.cluster_dir).map(|warning| format!("cluster_dir: {warning}"));
    [paths(config), numbers(config), exclusions(config), Vec::from_iter(signature)].concat()
}

fn paths(config: &Config) -> Vec<String> {
    let single = [
        ("cluster_dir", Some(&config.cluster_dir)),
        ("state_dir", Some(&config.state_dir)),
        ("control_socket", Some(&config.control_socket)),
        ("jobs.dir", config.jobs.dir.as_ref()),
        ("memory.dir", config.memory.dir.as_ref()),
    ];
    let single = single.into_iter().filter_map(|(key, path)| Some((key, path?)));
    let sockets = config.moving.sockets.iter().map(|path| ("moving.sockets", path));
    let shared = config.files.shared.iter().map(|path| ("files.shared", path));
    let trees = config.files.home_trees.iter().filter(|path| *path != Path::new("/*")).map(|path| ("files.home_trees", path));
    let all = single.chain(sockets).chain(shared).chain(trees);
    let mut warnings: Vec<String> = all.filter_map(|(key, path)| Some(format!("{key}: {path:?} {}", path_fault(path)?))).collect();
    if let Some(dir) = config.jobs.dir.as_ref().filter(|dir| is_temporary(dir)) {
        warnings.push(format!("jobs.dir: {dir:?} may be emptied by a boot or a cleanup, with all parked jobs; use /var/lib/mosix/jobs"));
    }
    if let Some(dir) = config.jobs.dir.as_ref().filter(|dir| dir.ancestors().any(Path::is_file)) {
        warnings.push(format!("jobs.dir: {dir:?} is not a directory, so no job can be saved"));
    }
    if let Some(dir) = config.memory.dir.as_ref().filter(|dir| is_in_memory(dir)) {
        warnings.push(format!("memory.dir: {dir:?} is in memory; use a directory on a disk"));
    }
    warnings
}

fn path_fault(path: &Path) -> Option<&'static str> {
    let text = path.to_string_lossy();
    if text.starts_with('~') || text.contains(['$', '*']) {
        Some("is taken literally, without expanding `~`, `$` or `*`; write the full path")
    } else {
        path.is_relative().then_some("depends on the working directory of mosixd; write the full path")
    }
}

fn is_temporary(dir: &Path) -> bool {
    let real = dir.ancestors().find_map(|above| above.canonicalize().ok()).unwrap_or_default();
    ["/tmp", "/var/tmp", "/run", "/dev/shm"].iter().any(|top| real.starts_with(top)) || is_in_memory(dir)
}

/// The directory need not exist yet.
fn is_in_memory(dir: &Path) -> bool {
    dir.ancestors().find_map(|above| statfs(above).ok()).is_some_and(|found| found.filesystem_type() == TMPFS_MAGIC)
}

fn numbers(config: &Config) -> Vec<String> {
    let all = [
        (config.jobs.keep_days == 0, "jobs.keep_days: 0 counts as 1 day; to keep ended jobs, set a high number"),
        (config.jobs.output_mib == 0, "jobs.output_mib: 0 counts as 1 MiB; to allow more output, set a high number"),
        (config.guests.max == Some(0), "guests.max: 0 admits no guest; for no limit, remove the key"),
        (config.guests.memory_mib == Some(0), "guests.memory_mib: 0 admits no guest; for no limit, remove the key"),
        (config.timing.connect_ms == 0, "timing.connect_ms: 0 expires at once; for a long wait, set a high number"),
        (config.timing.move_ms == 0, "timing.move_ms: 0 expires at once; for a long wait, set a high number"),
        (config.timing.copy_ms == 0, "timing.copy_ms: 0 expires at once; for a long wait, set a high number"),
        (config.automatic.min_nice > 19, "automatic.min_nice: nice values end at 19, so balancing moves nothing"),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
}

fn exclusions(config: &Config) -> Vec<String> {
    let lists = [("automatic.exclude", &config.automatic.exclude), ("automatic.exclude_more", &config.automatic.exclude_more)];
    let patterns = lists.into_iter().flat_map(|(key, list)| list.iter().map(move |pattern| (key, pattern)));
    patterns
        .filter_map(|(key, pattern)| Some(format!("{key}: {pattern:?} probably matches no program: {}", pattern_fault(pattern)?)))
        .collect()
}

fn pattern_fault(pattern: &str) -> Option<&'static str> {
    let name = pattern.strip_suffix('*').unwrap_or(pattern);
    if name.contains(['*', '?', '[', '{', '^', '$', '|', '\\']) || name.ends_with('.') {
        Some("the only wildcard is `*` at the end")
    } else if name.contains('/') {
        Some("give its name without the directory")
    } else if pattern.is_empty() || name.contains([',', ';', ' ']) {
        Some("give each name as a string of its own, without arguments")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(line: &str) -> Vec<String> {
        of(&Config::parse(&format!("name = 'a'\ncluster_dir = '/etc/mosix'\n{line}"), Path::new("mosixd.toml")).unwrap())
    }

    #[test]
    fn sound_settings_get_no_warning() {
        for line in ["", "jobs.keep_days = 1", "automatic.exclude_more = ['g++', 'python3*', 'train.py']"] {
            assert_eq!(warnings(line), [""; 0], "{line}");
        }
    }

    #[test]
    fn a_misleading_setting_is_accepted_with_a_warning_about_its_key() {
        for (key, values) in [
            ("jobs.dir", &["'~/saved'", "'/home/$USER'", "'saved'", "'/tmp/a/b'", "'/var/run/saved'", "'/etc/passwd/saved'"][..]),
            ("jobs.keep_days", &["0"]),
            ("jobs.output_mib", &["0"]),
            ("files.shared", &["['/net/*']"]),
            ("automatic.exclude", &["['*.R']", "['sim.*']", "['/usr/bin/R']"]),
            ("automatic.exclude_more", &["['R,julia']", "['python3 train.py']", "['']"]),
        ] {
            for value in values {
                let found = warnings(&format!("{key} = {value}"));
                assert!(found.first().is_some_and(|warning| warning.starts_with(key)), "{key} = {value}: {found:?}");
            }
        }
    }
}
