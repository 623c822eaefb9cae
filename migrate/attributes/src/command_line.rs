//! Commands whose result describes the machine, by a query that no filter can tell from a harmless one. Only their arguments give them away.

use mosix_sys::programs::NATIVE_OPTIONS;

/// The arguments of a process, each followed by a null byte.
#[derive(Debug)]
pub struct CommandLine(Vec<u8>);

impl CommandLine {
    /// Empty if the process has exited.
    #[must_use]
    pub fn of(pid: i32) -> Self {
        Self(std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default())
    }

    /// Whether it compiles for the CPU on which it runs.
    #[must_use]
    pub fn compiles_for_own_cpu(&self) -> bool {
        self.words().any(|word| NATIVE_OPTIONS.iter().any(|option| word.ends_with(option.as_bytes())))
    }

    /// For time(1): whether its options ask for page faults, context switches or block I/O.
    #[must_use]
    pub fn asks_for_event_counts(&self) -> bool {
        let has_count = |format: &[u8]| format.windows(2).any(|pair| pair[0] == b'%' && b"FRcwIO".contains(&pair[1]));
        let mut words = self.words().skip(1);
        while let Some(option) = words.next().filter(|word| word.starts_with(b"-") && *word != b"--") {
            let flags = option[1..].iter().take_while(|letter| b"apqv".contains(letter)).count();
            let (flags, rest) = option[1..].split_at(flags);
            let value = if matches!(rest, b"f" | b"o" | b"-format" | b"-output") { words.next().unwrap_or_default() } else { rest };
            if flags.contains(&b'v') || rest.starts_with(b"-verb") || has_count(value) {
                return true;
            }
        }
        false
    }

    fn words(&self) -> impl Iterator<Item = &[u8]> {
        self.0.split(|byte| *byte == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(text: &str) -> CommandLine {
        CommandLine(text.replace(' ', "\0").into())
    }

    #[test]
    fn native_builds_are_recognized() {
        let all =
            ["cc -march=native a.c", "rustc -C target-cpu=native", "rustc -Ctarget-cpu=native", "cc -march=znver2", "rustc -L native=a"];
        assert_eq!(all.map(|text| command(text).compiles_for_own_cpu()), [true, true, true, false, false]);
    }

    #[test]
    fn only_the_options_of_time_ask_for_event_counts() {
        for options in ["-v", "-o log --verbose", "-avo log", "-f %e,%F", "--format=%w"] {
            assert!(command(&format!("time {options} job")).asks_for_event_counts(), "{options}");
        }
        for arguments in ["grep -v x", "-f %e,%M date +%F", "-ovalues job", "-o -v job"] {
            assert!(!command(&format!("time {arguments}")).asks_for_event_counts(), "{arguments}");
        }
    }
}
