//! What CPUID returns at home.

use std::arch::x86_64::{__cpuid, __cpuid_count, CpuidResult};
use std::sync::LazyLock;

use mosix_model::Features;
use mosix_model::baseline::OF_GLIBC;
use serde::{Deserialize, Serialize};

use super::loader::LEAVES as LEAVES_OF_GLIBC;

const EXTENDED: u32 = 1 << 31;
/// The leaves that describe the caches, one in each subleaf.
const CACHES: [u32; 2] = [4, EXTENDED + 0x1d];
const FEATURES: u32 = 7;
const XSAVE: u32 = 0xd;
/// The number of subleaves that are recorded for caches and features.
const SUBLEAVES: u32 = 8;

/// `eax`, `ebx`, `ecx` and `edx`.
type Values = [u32; 4];

/// The CPU of a guest's home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeCpu {
    features: Features,
    /// The leaves with its name, caches and features, each with its subleaf. Empty ones are left out.
    leaves: Vec<((u32, u32), Values)>,
}

impl HomeCpu {
    /// This CPU, for a node that is taken to have these `features`.
    #[must_use]
    pub fn new(features: Features) -> Self {
        // A virtual machine traps CPUID.
        static LEAVES: LazyLock<Vec<((u32, u32), Values)>> = LazyLock::new(|| {
            let has_values = |(_, values): &(_, Values)| *values != [0; 4];
            let subleaves = |leaf| (0..SUBLEAVES).map(move |subleaf| ((leaf, subleaf), execute(leaf, subleaf))).take_while(has_values);
            let single = (0..=2).chain(EXTENDED..=EXTENDED + 8).map(|leaf| (leaf, 0)).chain([(XSAVE, 1)]);
            single.map(|key| (key, execute(key.0, key.1))).chain(CACHES.into_iter().chain([FEATURES]).flat_map(subleaves)).collect()
        });
        let mut leaves = LEAVES.clone();
        for (_, leaf, register, bit) in OF_GLIBC.into_iter().filter(|(flag, ..)| !features.has(flag)) {
            leaves.iter_mut().filter(|(key, _)| *key == LEAVES_OF_GLIBC[leaf]).for_each(|(_, values)| values[register] &= !(1 << bit));
        }
        Self { features: Features::of_bits(features.instructions), leaves }
    }

    /// Its instructions.
    #[must_use]
    pub fn features(&self) -> Features {
        self.features
    }

    /// The instructions of a `holder` that a guest must not find there.
    #[must_use]
    pub fn hidden_on(&self, holder: Features) -> Features {
        self.features.lacks(Features::of_bits(holder.instructions))
    }

    /// What a guest on this machine gets from CPUID.
    #[must_use]
    pub fn answer(&self, leaf: u32, subleaf: u32) -> Values {
        self.combine(leaf, subleaf, execute(leaf, subleaf))
    }

    /// Home's values, without the features that the holder lacks. The topology, the clock and the layout of XSAVE's area are the holder's.
    fn combine(&self, leaf: u32, subleaf: u32, holders: Values) -> Values {
        let has_subleaves = CACHES.contains(&leaf) || [FEATURES, XSAVE].contains(&leaf);
        let key = (leaf, if has_subleaves { subleaf } else { 0 });
        let find = |key| self.leaves.iter().find(|(known, _)| *known == key).map(|(_, values)| *values);
        let ([eax, ebx, ecx, edx], [a, b, c, d]) = (find(key).unwrap_or_default(), holders);
        match key {
            (1, _) => [eax, b, ecx & c, edx & d],
            (FEATURES, 0) => [eax, ebx & b, ecx & c, edx & d],
            (FEATURES, _) => [eax & a, ebx & b, ecx & c, edx & d],
            (XSAVE, 1) => [eax & a, b, c, d],
            (0x8000_0001, _) => [eax, ebx, ecx & c, edx & d],
            (0x8000_0008, _) => [eax, ebx & b, c, edx],
            _ if CACHES.contains(&leaf) || find(key).is_some() => [eax, ebx, ecx, edx],
            _ if is_beyond(leaf, |first| find((first, 0)).unwrap_or_default()[0]) => [0; 4],
            _ => holders,
        }
    }
}

/// `last` returns the last leaf of the range that begins with its argument. A hypervisor's leaves are in neither range.
fn is_beyond(leaf: u32, last: impl FnOnce(u32) -> u32) -> bool {
    leaf & !EXTENDED < 1 << 16 && leaf > last(leaf & EXTENDED)
}

/// Intel's CPUs answer an unknown leaf like their last one.
fn execute(leaf: u32, subleaf: u32) -> Values {
    static LAST: LazyLock<[u32; 2]> = LazyLock::new(|| [0, EXTENDED].map(|first| __cpuid(first).eax));
    if is_beyond(leaf, |first| LAST[usize::from(first != 0)]) {
        return [0; 4];
    }
    let CpuidResult { eax, ebx, ecx, edx } = __cpuid_count(leaf, subleaf);
    [eax, ebx, ecx, edx]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_finds_the_model_of_home_and_the_features_of_both() {
        let leaves = vec![((0, 0), [XSAVE, 1, 2, 3]), ((1, 0), [0x306c3, 0, 0b0110, 0]), ((FEATURES, 0), [0, 0b11, 0, 0])];
        let (home, all) = (HomeCpu { features: Features::default(), leaves }, [u32::MAX; 4]);
        assert_eq!(home.combine(0, 99, all), [XSAVE, 1, 2, 3]);
        assert_eq!(home.combine(1, 99, [9, 8, 0b0011, 1]), [0x306c3, 8, 0b0010, 0]);
        assert_eq!([0, 1].map(|subleaf| home.combine(FEATURES, subleaf, all)), [[0, 0b11, 0, 0], [0; 4]]);
        assert_eq!([XSAVE, XSAVE + 1, 4, 0x4000_0000].map(|leaf| home.combine(leaf, 0, all)), [all, [0; 4], [0; 4], all]);
    }

    #[test]
    fn on_its_own_cpu_only_what_the_node_lacks_is_missing() {
        let all = Features::of_bits(u64::MAX);
        for (leaf, subleaf) in [(0, 0), (FEATURES, 0), (FEATURES, 1), (XSAVE, 0), (XSAVE, 1), (EXTENDED + 2, 0)] {
            assert_eq!(HomeCpu::new(all).answer(leaf, subleaf), execute(leaf, subleaf));
        }
        let older = HomeCpu::new(Features::of_flags(["sse4_2"]).lacks(all));
        assert_eq!(older.answer(1, 0)[2], execute(1, 0)[2] & !(1 << 20));
        assert_eq!(older.hidden_on(all).to_string(), "sse4_2");
    }
}
