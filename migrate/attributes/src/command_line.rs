//! Commands whose result describes the machine, by a query that no filter can tell from a harmless one. Only their arguments give them away.

/// The arguments of a process, each followed by a null byte.
#[derive(Debug)]
pub struct CommandLine(Vec<u8>);

impl CommandLine {
    /// Empty if the process has exited.
    #[must_use]
    pub fn of(pid: i32) -> Self {
        Self(std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default())
    }

    /// Whether it compiles for the CPU on which it runs: GCC, Clang, rustc, and the compilers of Intel and NVIDIA.
    #[must_use]
    pub fn compiles_for_own_cpu(&self) -> bool {
        const OPTIONS: [&[u8]; 6] = [b"-march=native", b"-mtune=native", b"cpu=native", b"-tp=native", b"-xHost", b"-xhost"];
        self.words().any(|word| OPTIONS.iter().any(|option| word.ends_with(option)))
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
}
