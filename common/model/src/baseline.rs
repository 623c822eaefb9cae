//! A baseline is a set of CPU features to which glibc is limited when a program starts, so that the program can move to older CPUs.

use crate::Features;

/// The environment variable with the baseline of a program, in a form that [`parse`] accepts.
pub const VARIABLE: &str = "MOSIX_BASELINE";

/// The levels of the x86-64 psABI, each with what it adds.
const LEVELS: [(&str, &str); 4] = [
    ("x86-64", ""),
    ("x86-64-v2", "cx16,lahf_lm,pni,popcnt,sse4_1,sse4_2,ssse3"),
    ("x86-64-v3", "abm,avx,avx2,bmi1,bmi2,f16c,fma,movbe,xsave"),
    ("x86-64-v4", "avx512bw,avx512cd,avx512dq,avx512f,avx512vl"),
];

/// The features by which glibc chooses its code: the flag, the index of its CPUID leaf in `<sys/platform/x86.h>`, the register, and the bit.
pub const OF_GLIBC: [(&str, usize, usize, u32); 20] = [
    ("ssse3", 0, 2, 9),
    ("fma", 0, 2, 12),
    ("sse4_1", 0, 2, 19),
    ("sse4_2", 0, 2, 20),
    ("movbe", 0, 2, 22),
    ("popcnt", 0, 2, 23),
    ("xsave", 0, 2, 26),
    ("avx", 0, 2, 28),
    ("bmi1", 1, 1, 3),
    ("avx2", 1, 1, 5),
    ("bmi2", 1, 1, 8),
    ("rtm", 1, 1, 11),
    ("avx512f", 1, 1, 16),
    ("avx512dq", 1, 1, 17),
    ("avx512cd", 1, 1, 28),
    ("avx512bw", 1, 1, 30),
    ("avx512vl", 1, 1, 31),
    ("abm", 2, 2, 5),
    ("fma4", 2, 2, 16),
    ("xsavec", 3, 0, 1),
];

/// Reads levels such as `x86-64-v3` and flags of `/proc/cpuinfo`, separated by commas.
///
/// # Errors
/// The first word that is neither.
pub fn parse(text: &str) -> Result<Features, &str> {
    text.split(',').map(str::trim).try_fold(Features::default(), |all, word| {
        let name = word.to_lowercase();
        let more = match LEVELS.iter().position(|(level, _)| *level == name.replace('_', "-").trim_end_matches("-v1")) {
            Some(last) => Features::of_flags(LEVELS[..=last].iter().flat_map(|(_, flags)| flags.split(','))),
            None => Some(Features::of_flags([name.as_str()])).filter(|known| known.instructions != 0).ok_or(word)?,
        };
        Ok(all.and(more))
    })
}

/// The inverse of [`parse`]: the highest level that fits, and the further flags.
pub fn name(features: Features) -> String {
    let mut levels = LEVELS.iter().filter_map(|(name, _)| Some((*name, parse(name).ok()?)));
    let (name, level) = levels.rfind(|(_, level)| features.covers(*level)).unwrap_or_default();
    std::iter::once(name).chain(level.lacks(features).flags()).collect::<Vec<_>>().join(",")
}

/// The value of `GLIBC_TUNABLES` for a baseline. It keeps the settings of the `present` value.
pub fn tunables(baseline: Features, present: &str) -> String {
    const KEY: &str = "glibc.cpu.hwcaps=";
    let (masks, others): (Vec<&str>, Vec<&str>) = present.split(':').filter(|it| !it.is_empty()).partition(|it| it.starts_with(KEY));
    let mut hidden: Vec<String> = masks.last().into_iter().flat_map(|mask| mask[KEY.len()..].split(',')).map(str::to_owned).collect();
    let names = OF_GLIBC.iter().filter(|(flag, ..)| !baseline.has(flag)).map(|(flag, ..)| flag.replace("abm", "lzcnt").to_uppercase());
    // With this preference memmove(3) uses AVX, whether that is hidden or not.
    for name in names.chain((!baseline.has("avx")).then(|| "AVX_Fast_Unaligned_Load".to_owned())).map(|name| format!("-{name}")) {
        if !hidden.contains(&name) {
            hidden.push(name);
        }
    }
    [&others[..], &[&format!("{KEY}{}", hidden.join(","))]].concat().join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_flags_are_read_as_people_write_them() {
        assert_eq!(name(parse("X86_64_v3, AES").unwrap()), "x86-64-v3,aes");
        assert_eq!((parse("x86-64-v1"), parse("avx,v9"), parse("")), (Ok(Features::default()), Err("v9"), Err("")));
    }

    /// The figures are from libcpuid's dumps of desktop CPUs, which lack the flags of CPUID's subleaves.
    #[test]
    fn a_baseline_opens_all_directions_between_ten_generations() {
        let cpus = [
            (0x0000_0005_070f_17ff, 832),  // Haswell
            (0x0000_000d_0f0f_1fff, 1088), // Coffee Lake
            (0x0000_008d_0f0f_1fff, 2696), // Comet Lake
            (0x0047_c09d_0f0f_1fff, 2696), // Cascade Lake
            (0x01ff_c08f_ff0f_1fff, 2696), // Rocket Lake
            (0x0000_0f9f_ff0f_1fff, 2696), // Alder Lake
            (0x0000_003f_1f8f_1fff, 896),  // Zen 2
            (0x0000_00bf_df8f_1fff, 2440), // Zen 3
            (0x01ff_c0bf_ff8f_1fff, 2440), // Zen 4
            (0x01ff_c6bf_ff8f_1fff, 2440), // Zen 5
        ];
        let cpus = cpus.map(|(instructions, state_bytes)| Features { instructions, state_bytes });
        let directions = |baseline| {
            cpus.iter().map(|from| cpus.iter().filter(|to| to.adapting().covers(from.within(baseline))).count() - 1).sum::<usize>()
        };
        assert_eq!([Features::of_bits(u64::MAX), parse("x86-64-v3").unwrap()].map(directions), [33, 90]);
    }

    #[test]
    fn the_tunables_of_the_user_stay() {
        let baseline = parse("x86-64-v4").unwrap();
        let once = tunables(baseline, "glibc.cpu.hwcaps=-ERMS:glibc.malloc.check=1");
        assert_eq!(once, "glibc.malloc.check=1:glibc.cpu.hwcaps=-ERMS,-RTM,-FMA4,-XSAVEC");
        assert_eq!(tunables(baseline, &once), once);
    }
}
