//! Parsers for option values. Each accepts the usual spellings, and refuses those that would be misread.

use std::collections::BTreeSet;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use jiff::{Span, SpanRelativeTo};

pub(crate) const DAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// `1,000s` may be one second or a thousand.
pub(crate) fn refuse_grouped_digits(text: &str) -> Result<(), String> {
    let is_group = |part: &[u8]| part[1] == b',' && [0, 2, 3, 4].iter().all(|at| part[*at].is_ascii_digit());
    if text.as_bytes().windows(5).any(is_group) {
        Err("the comma is ambiguous: leave it out, or use a decimal point".to_owned())
    } else {
        Ok(())
    }
}

/// An interval in seconds, at least one.
pub(crate) fn interval_s(text: &str) -> Result<u64, String> {
    refuse_grouped_digits(text)?;
    let duration = text.parse::<Span>().ok().and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()).ok());
    let seconds = duration.and_then(|duration| u64::try_from(duration.as_secs()).ok()).filter(|seconds| *seconds > 0);
    seconds.ok_or_else(|| "give a time like `10min`, `1h 30m` or `1d`, at least a second".to_owned())
}

/// Whole minutes, as a number or with units.
pub(crate) fn minutes(text: &str) -> Result<u64, String> {
    let with_units = || interval_s(text).ok().filter(|seconds| seconds % 60 == 0).map(|seconds| seconds / 60);
    text.parse().ok().or_else(with_units).ok_or_else(|| "give whole minutes, like `15`, `15min` or `1h`".to_owned())
}

/// A size in MiB. All units are binary.
pub(crate) fn mebibytes(text: &str) -> Result<u64, String> {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let factor = match text[number.len()..].to_ascii_lowercase().as_str() {
        "" | "m" | "mb" | "mib" => Some(1),
        "g" | "gb" | "gib" => Some(1 << 10),
        "t" | "tb" | "tib" => Some(1 << 20),
        _ => None,
    };
    // `1.500G` may have a separator of thousands.
    let (whole, fraction) = number.trim_end().split_once('.').unwrap_or((number.trim_end(), ""));
    let factor = factor.filter(|factor| fraction.is_empty() || *factor > 1 && fraction.len() < 3);
    let size = factor.and_then(|factor| [whole, fraction].concat().parse::<u64>().ok()?.checked_mul(factor));
    let size = size.map(|size| size / 10_u64.pow(fraction.len() as u32));
    size.ok_or_else(|| "give a whole number of MiB, or a size like `512M` or `4G`".to_owned())
}

/// The name of a node, in any letter case.
pub(crate) fn node(text: &str) -> Result<String, String> {
    Some(text.trim().to_ascii_lowercase()).filter(|name| !name.is_empty()).ok_or_else(|| "`mosixctl status` lists the nodes".to_owned())
}

/// Checks that the processes of the program at `path` are called `name`.
fn check_program(path: &str, name: &str) -> Result<(), String> {
    if Path::new(path).is_dir() {
        return Err("this is a directory: give the path of a program".to_owned());
    }
    let is_program = std::fs::metadata(path).is_ok_and(|found| found.is_file() && found.mode() & 0o111 != 0);
    if !is_program {
        return Err(format!("there is no program at this path; for all programs of that name, use `{name}`"));
    }
    let mut head = [0; 64];
    let _ = std::fs::File::open(path).and_then(|mut file| file.read(&mut head));
    let interpreter = head.strip_prefix(b"#!").and_then(|line| line.trim_ascii_start().split(u8::is_ascii_whitespace).next());
    if interpreter.is_some_and(|interpreter| interpreter.ends_with(b"/env")) {
        return Err("this script runs under the name of its interpreter: give that name, or a PID".to_owned());
    }
    if name.parse::<i32>().is_ok() {
        return Err("the name of this program would be read as a PID: give its PID".to_owned());
    }
    Ok(())
}

/// The names for a rule. A program that is given by its path also runs under those of its links, beside it and on `PATH`. A link stands only for
/// the names through which it leads: other links to busybox, ccache or snap are other programs.
pub(crate) fn names_of(who: String) -> BTreeSet<String> {
    let Some(program) = std::fs::canonicalize(&who).ok().filter(|_| who.contains('/')) else { return [who].into() };
    let search = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&search).chain(program.parent().map(Path::to_owned));
    let entries = directories.flat_map(std::fs::read_dir).flatten().flatten().map(|entry| entry.path());
    let is_link = Path::new(&who).is_symlink();
    let links = entries.filter(|path| !is_link && path.canonicalize().is_ok_and(|target| target == program));
    let chain = std::iter::successors(Some(PathBuf::from(&who)), |path| Some(path.parent()?.join(path.read_link().ok()?)));
    links.chain(chain).filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).filter(|name| name.parse::<i32>().is_err()).collect()
}

/// A PID, or the name or path of a program, in a rule.
pub(crate) fn pid_or_program(text: &str) -> Result<String, String> {
    if text.trim_end_matches('*').contains('*') || text.contains('/') && text.ends_with('*') {
        return Err("`*` works only at the end of a program's name, as in `sim*`; let the shell expand a path".to_owned());
    }
    if let Some((_, name)) = text.rsplit_once('/') {
        check_program(text, name)?;
    }
    if text.contains(',') && text.chars().all(|c| c.is_ascii_digit() || c == ',' || c == ' ') {
        return Err("give each PID as a separate argument, without commas".to_owned());
    }
    Ok(text.to_owned())
}

/// Times of the week, in the spelling that every release of the daemon reads. The daemon checks the rest.
pub(crate) fn week_times(text: &str) -> Result<String, String> {
    if text.trim().eq_ignore_ascii_case("always") {
        return Ok("always".to_owned());
    }
    let entries: Vec<&str> = text.split(',').collect();
    for pair in entries.windows(2) {
        let (before, next) = (pair[0].trim(), pair[1].trim());
        let has_days = |entry: &str| entry.starts_with(char::is_alphabetic);
        if has_days(before) && next.starts_with(|first: char| first.is_ascii_digit()) {
            return Err(format!("`{next}` has no days and would mean every day: name its days before it, without a comma"));
        }
        // `Sat, Sun 17:00-17:30` looks like a list of days with one time, but means all of Saturday.
        let continues_list = !pair[1].starts_with(' ') || next.split(' ').next().is_some_and(|days| !days.contains('-'));
        if !before.contains(':') && next.contains(':') && continues_list {
            return Err(format!("`{before}` has no time and would mean the whole day: give it one, or put whole days last"));
        }
    }
    let shorten = |word: &str| {
        let name = word.trim_end_matches([' ', ',', '-']);
        if DAYS.contains(&name.to_ascii_lowercase().as_str()) { [&name[..3], &word[name.len()..]].concat() } else { word.to_owned() }
    };
    Ok(text.split_inclusive([' ', ',', '-']).map(shorten).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_have_units_up_to_weeks() {
        assert_eq!(["10min", "1h 30m", "90s", "1d", "1w"].map(|text| interval_s(text).unwrap()), [600, 5400, 90, 86_400, 604_800]);
        assert_eq!(["0", "15", "1h", "90s"].map(|text| minutes(text).ok()), [Some(0), Some(15), Some(60), None]);
        assert!(["", "10", "0s", "-5s", "soon", "1 month"].iter().all(|text| interval_s(text).is_err()));
    }

    #[test]
    fn sizes_have_binary_units() {
        assert_eq!(["0", "150", "512M", "4G", "4 GiB", "1t"].map(|text| mebibytes(text).unwrap()), [0, 150, 512, 4096, 4096, 1 << 20]);
        assert_eq!(mebibytes("1.5G"), Ok(1536));
        assert!(["", "G", "4K", "1.500G", "0.5", "-1", "99999999999999999T"].iter().all(|text| mebibytes(text).is_err()));
    }

    #[test]
    fn rules_that_could_match_nothing_are_refused() {
        let shell = std::fs::canonicalize("/bin/sh").unwrap().display().to_string();
        assert!(names_of(pid_or_program(&shell).unwrap()).contains("sh"));
        assert!(interval_s("1,000s").unwrap_err().contains("ambiguous"));
        assert!(pid_or_program("/nowhere/ffmpeg").unwrap_err().ends_with("use `ffmpeg`"));
        assert!(["*sim", "/opt/sim/*"].iter().all(|text| pid_or_program(text).unwrap_err().contains("only at the end")));
        assert!(pid_or_program("60,61").unwrap_err().contains("without commas"));
        assert!(["60", "ffmpeg*", "a,b"].iter().all(|text| pid_or_program(text).as_deref() == Ok(*text)));
    }

    #[test]
    fn a_link_does_not_stand_for_other_links_to_its_program() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("box"), "").unwrap();
        ["one", "other"].iter().for_each(|name| std::os::unix::fs::symlink("box", dir.path().join(name)).unwrap());
        let names = |name| Vec::from_iter(names_of(dir.path().join(name).display().to_string()));
        assert_eq!(names("one"), ["box", "one"]);
        assert_eq!(names("box"), ["box", "one", "other"]);
    }

    #[test]
    fn week_times_are_normalised_or_refused() {
        assert_eq!(week_times("Always").unwrap(), "always");
        assert_eq!(week_times("Monday-friday 19:00-07:00,Saturday, Sun").unwrap(), "Mon-fri 19:00-07:00,Sat, Sun");
        assert_eq!(week_times("Sat, Sun, Mon-Fri 19:00-07:00").unwrap(), "Sat, Sun, Mon-Fri 19:00-07:00");
        assert!(week_times("Sat,Sun 17:00-17:30").unwrap_err().starts_with("`Sat` has no time"));
        assert!(week_times("Thu, Fri 19:00-20:00").unwrap_err().starts_with("`Thu` has no time"));
        assert!(
            ["Mon-Fri, 19:00-07:00", "Mon 8:00-12:00, 14:00-18:00"].iter().all(|text| week_times(text).unwrap_err().contains("every day"))
        );
        assert!(week_times("8:00-12:00, 14:00-18:00, Sun").is_ok());
    }
}
