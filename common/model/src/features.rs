//! What a CPU can do, and what a process may therefore use.
//!
//! A program looks at the CPU when it starts, and libraries then choose their fastest code for it: a process may use
//! all that the node had on which it was started, and on a node that lacks some of it is killed (SIGILL), seconds or days later.
//! So nodes tell their [`Features`], processes need those of the node where their program was started, and go only where these are [covered](Features::covers).
//! By itself CRIU compares none of this.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Flags of `/proc/cpuinfo` that stand for instructions of ordinary programs, in the order of their bits. All nodes must agree. Bit 62 is [`ADAPTS`].
const INSTRUCTIONS: [&str; 62] = [
    "pni",
    "ssse3",
    "sse4_1",
    "sse4_2",
    "popcnt",
    "cx16",
    "lahf_lm",
    "movbe",
    "aes",
    "pclmulqdq",
    "rdrand",
    "rdseed",
    "xsave",
    "xsaveopt",
    "xsavec",
    "xgetbv1",
    "avx",
    "avx2",
    "f16c",
    "fma",
    "fma4",
    "xop",
    "tbm",
    "sse4a",
    "abm",
    "bmi1",
    "bmi2",
    "adx",
    "sha_ni",
    "gfni",
    "vaes",
    "vpclmulqdq",
    "rdtscp",
    "rdpid",
    "fsgsbase",
    "clflushopt",
    "clwb",
    "clzero",
    "rtm",
    "ospke",
    "waitpkg",
    "movdiri",
    "movdir64b",
    "serialize",
    "user_shstk",
    "avx_vnni",
    "avx512f",
    "avx512cd",
    "avx512bw",
    "avx512dq",
    "avx512vl",
    "avx512ifma",
    "avx512vbmi",
    "avx512_vbmi2",
    "avx512_vnni",
    "avx512_bitalg",
    "avx512_vpopcntdq",
    "avx512_bf16",
    "avx512_fp16",
    "amx_tile",
    "amx_int8",
    "amx_bf16",
];

/// In the features of a node: it adapts arriving processes to the size of its XSAVE area.
const ADAPTS: u64 = 1 << 62;

/// Features of a CPU; of a process those that it needs. The default needs nothing, and has nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Features {
    /// A bit for each kind of instructions.
    pub instructions: u64,
    /// Size of the area in which XSAVE stores the registers; 0 without XSAVE. The C library asks for it once and reserves so much on the
    /// stack whenever it binds a function, so that it must not change unless the node is [`Self::adapting`].
    pub state_bytes: u16,
}

impl Features {
    /// Those with these bits, whatever XSAVE stores.
    pub const fn of_bits(instructions: u64) -> Self {
        Self { instructions, state_bytes: 0 }
    }

    /// Those that have these names in `/proc/cpuinfo`; other names do not matter to ordinary programs.
    pub fn of_flags<'a>(flags: impl IntoIterator<Item = &'a str>) -> Self {
        let bit = |flag| INSTRUCTIONS.iter().position(|name| *name == flag);
        Self::of_bits(flags.into_iter().filter_map(bit).fold(0, |bits, bit| bits | 1 << bit))
    }

    /// The same of a node that adapts processes to its XSAVE area.
    #[must_use]
    pub const fn adapting(self) -> Self {
        Self { instructions: self.instructions | ADAPTS, ..self }
    }

    /// Whether a node that has these can run a process that needs those.
    pub fn covers(self, needed: Self) -> bool {
        self.lacks(needed) == Self::default()
    }

    /// What of `needed` these lack. Another size of XSAVE's area counts as lacking, unless they are [`Self::adapting`].
    #[must_use]
    pub fn lacks(self, needed: Self) -> Self {
        let state_bytes = if needed.state_bytes == self.state_bytes || self.instructions & ADAPTS != 0 { 0 } else { needed.state_bytes };
        Self { instructions: needed.instructions & !self.instructions & !ADAPTS, state_bytes }
    }

    /// These without the instructions that `other` lacks.
    #[must_use]
    pub const fn within(self, other: Self) -> Self {
        Self { instructions: self.instructions & other.instructions, ..self }
    }

    /// Whether a flag of `/proc/cpuinfo` is among them.
    pub fn has(self, flag: &str) -> bool {
        self.within(Self::of_flags([flag])).instructions != 0
    }

    /// The flags of `/proc/cpuinfo`.
    pub fn flags(self) -> impl Iterator<Item = &'static str> {
        INSTRUCTIONS.into_iter().enumerate().filter(move |(bit, _)| self.instructions >> bit & 1 == 1).map(|(_, name)| name)
    }

    /// Both together: what may be used by processes of which some were started here, some there.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self { instructions: self.instructions | other.instructions, state_bytes: self.state_bytes.max(other.state_bytes) }
    }
}

/// The names, e.g. `avx2, bmi2`.
impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let known = self.flags().map(str::to_owned);
        let unknown = (self.instructions & !ADAPTS) >> INSTRUCTIONS.len() != 0;
        let state = (self.state_bytes != 0).then(|| format!("an XSAVE area of {} bytes", self.state_bytes));
        let all: Vec<String> = known.chain(unknown.then(|| "others".to_owned())).chain(state).collect();
        f.write_str(&all.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(flags: &str, state_bytes: u16) -> Features {
        Features { state_bytes, ..Features::of_flags(flags.split(' ')) }
    }

    #[test]
    fn a_process_goes_only_where_nothing_is_missing() {
        let old = cpu("fpu pni avx", 832);
        let new = cpu("fpu pni avx avx2 bmi2 nonsense", 832);
        let newest = cpu("fpu pni avx avx2 bmi2 avx512f", 2696);
        assert!(new.covers(old) && !old.covers(new) && new.covers(new));
        assert_eq!(old.lacks(new).to_string(), "avx2, bmi2");
        // More registers: what the C library reserves for them would overflow.
        assert!(!newest.covers(new));
        assert!(newest.adapting().covers(new) && !new.adapting().covers(newest) && new.covers(new.adapting()));
        assert_eq!(newest.lacks(new).to_string(), "an XSAVE area of 832 bytes");
        assert!(newest.covers(cpu("pni", 0)) && old.covers(Features::default()) && !Features::default().covers(old));
        assert_eq!(old.and(new), new);
        assert_eq!(Features::of_bits(1 << 63).to_string(), "others");
    }
}
