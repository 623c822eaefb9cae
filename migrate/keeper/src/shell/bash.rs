//! Finds out what a bash is executing, from the variables that it exports for loadable builtins. The result is `None` for a shell that lacks them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;

use mosix_sys::{procfs, sys};
use object::{Object, ObjectKind, ObjectSymbol};

/// Nesting depths of lists, loops, functions, `source` and `eval`.
const DEPTHS: [&str; 5] = ["executing_list", "loop_level", "variable_context", "sourcelevel", "parse_and_execute_level"];
const MAX_PROGRAM_BYTES: u64 = 16 << 20;
const MAX_LINE_BYTES: usize = 4096;

/// Whether the shell is inside a list, loop, function or sourced file.
pub(super) fn is_in_compound(pid: i32) -> Option<bool> {
    Variables::of(pid)?.is_in_compound()
}

/// Whether the last typed command is a single pipeline.
pub(super) fn runs_only_pipeline(pid: i32) -> Option<bool> {
    let variables = Variables::of(pid)?;
    let is_one_line = variables.integer("current_command_line_count")? <= 1;
    Some(is_one_line && !variables.is_in_compound()? && is_pipeline(&variables.string("rl_line_buffer")?))
}

/// Ignores quotes, so it may take a pipeline for more. A history expansion may be anything.
fn is_pipeline(line: &str) -> bool {
    let line = [">&", "<&", "&>", "|&"].iter().fold(line.trim().to_owned(), |line, redirection| line.replace(redirection, ">"));
    !line.contains([';', '&', '\n', '!']) && !line.contains("||")
}

struct Variables {
    pid: i32,
    addresses: BTreeMap<String, u64>,
}

impl Variables {
    fn of(pid: i32) -> Option<Self> {
        let mut bytes = Vec::new();
        File::open(format!("/proc/{pid}/exe")).ok()?.take(MAX_PROGRAM_BYTES).read_to_end(&mut bytes).ok()?;
        let program = object::File::parse(&*bytes).ok()?;
        let path = std::fs::read_link(format!("/proc/{pid}/exe")).ok()?;
        let maps = procfs::text(pid, "maps").ok()?;
        let start = procfs::maps(&maps).find(|map| path.as_os_str() == map.name)?.addresses()?.start;
        let base = if program.kind() == ObjectKind::Executable { 0 } else { start };
        let defined = program.dynamic_symbols().filter(ObjectSymbol::is_definition);
        let addresses = defined.filter_map(|symbol| Some((symbol.name().ok()?.to_owned(), base.checked_add(symbol.address())?))).collect();
        Some(Self { pid, addresses })
    }

    fn is_in_compound(&self) -> Option<bool> {
        DEPTHS.iter().try_fold(false, |is_nested, name| Some(is_nested || self.integer(name)? != 0))
    }

    fn bytes<const N: usize>(&self, name: &str) -> Option<[u8; N]> {
        let mut bytes = [0; N];
        (sys::read_memory(self.pid, *self.addresses.get(name)?, &mut bytes).ok()? == N).then_some(bytes)
    }

    fn integer(&self, name: &str) -> Option<i32> {
        self.bytes(name).map(i32::from_ne_bytes)
    }

    fn string(&self, name: &str) -> Option<String> {
        let mut bytes = [0; MAX_LINE_BYTES];
        let length = sys::read_memory(self.pid, u64::from_ne_bytes(self.bytes(name)?), &mut bytes).ok()?;
        Some(std::ffi::CStr::from_bytes_until_nul(&bytes[..length]).ok()?.to_string_lossy().into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::is_pipeline;

    #[test]
    fn only_a_line_without_further_commands_is_a_pipeline() {
        assert!(["make -j4", "a 2>&1 | tee log\n", "a &>log", "a |& b"].into_iter().all(is_pipeline));
        assert!(!["a; b", "a && b", "a || b", "a & b", "a\nb", "if a; then b; fi", "!!"].into_iter().any(is_pipeline));
    }
}
