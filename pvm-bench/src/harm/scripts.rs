//! Everyday jobs: real programs with three or more busy processes, each a script in `jobs/`.
//!
//! A script runs in an empty directory, and its last line of output is a checksum of its results. With the argument `prepare` it only creates
//! its inputs. `$N` is its size in percent, `$DATA` a directory on the data disk, `$OPT` one in `/opt`. Its header has these lines:
//!
//! * `# Job: TEXT`: its description in the manual.
//! * `# Needs: PROGRAM ...`: the job is skipped without one of them.
//! * `# Workers: COUNT`, if it has other than three busy processes at a time.
//! * `# Changed on node2: LIBRARY HOW`, optionally: see [`Change`].

/// One everyday job.
#[derive(Debug, Clone, Copy)]
pub(super) struct Script<'a> {
    pub(super) name: &'a str,
    pub(super) text: &'a str,
}

macro_rules! scripts {
    ($($name:literal),* $(,)?) => {
        &[$(Script { name: $name, text: include_str!(concat!("jobs/", $name, ".sh")) }),*]
    };
}

pub(super) const SCRIPTS: &[Script<'static>] = scripts![
    "apptainer",
    "blast",
    "bwa",
    "bwrap",
    "cargo",
    "cmake-ninja",
    "conda-script",
    "dask",
    "data-folder",
    "ffmpeg",
    "gnu-parallel",
    "gromacs",
    "h5py",
    "java",
    "joblib-memmap",
    "julia-pmap",
    "lammps-mpirun",
    "lammps-serial",
    "library-other-size",
    "library-same-size",
    "library-update",
    "local-server",
    "make",
    "matplotlib",
    "mpich",
    "musl-tool",
    "networkx",
    "node",
    "node24",
    "nohup-timeout",
    "numpy-threads",
    "octave",
    "opt-software",
    "py-3-pools-fork",
    "py-futures",
    "py-import-requests",
    "py-manager",
    "py-pool-fork",
    "py-pool-spawn",
    "py-spawn-imports",
    "py314-3-pools",
    "pytest-xdist",
    "r-mclapply",
    "scikit-image",
    "scipy",
    "seqkit",
    "shell-loops",
    "sklearn-joblib",
    "sympy",
    "tmux",
    "torch-loaders",
    "torch-loaders-fork",
    "torch-seeds",
    "xargs",
    "xargs-short",
    "xgboost",
];

/// How a node's copy of a library differs from home's. Each has another build ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// `rebuilt`: in nothing else.
    Rebuilt,
    /// `longer`: it has another size.
    Longer,
    /// `updated`: it has the same size, but a process that continues in its code crashes.
    Updated,
}

impl<'a> Script<'a> {
    fn header(&self, key: &str) -> Option<&'a str> {
        self.text.lines().find_map(|line| line.strip_prefix("# ")?.strip_prefix(key)?.strip_prefix(": "))
    }

    pub(super) fn description(&self) -> Option<&'a str> {
        self.header("Job")
    }

    pub(super) fn needs(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.header("Needs").unwrap_or_default().split_whitespace()
    }

    pub(super) fn workers(&self) -> u32 {
        self.header("Workers").and_then(|count| count.parse().ok()).unwrap_or(3)
    }

    /// The library that differs on the second node.
    pub(super) fn changed_library(&self) -> Option<(&'a str, Change)> {
        let (path, how) = self.header("Changed on node2")?.split_once(' ')?;
        let changes = [("rebuilt", Change::Rebuilt), ("longer", Change::Longer), ("updated", Change::Updated)];
        Some((path, changes.into_iter().find(|(word, _)| *word == how)?.1))
    }
}

impl Change {
    /// The changed library; `None` if it has no build ID.
    pub(super) fn apply(self, mut library: Vec<u8>) -> Option<Vec<u8>> {
        /// Type and name of the ELF note `NT_GNU_BUILD_ID`; the ID follows.
        const NOTE: &[u8] = b"\x03\0\0\0GNU\0";
        /// The instruction `int3`.
        const TRAP: u8 = 0xcc;
        let (id, length) = (library.windows(NOTE.len()).position(|bytes| bytes == NOTE)? + NOTE.len(), library.len());
        *library.get_mut(id)? ^= 1;
        match self {
            Self::Rebuilt => {}
            Self::Longer => library.resize(length + 4096, 0),
            Self::Updated => library[length / 4..length * 3 / 4].fill(TRAP),
        }
        Some(library)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_script_is_listed_and_has_a_valid_header_and_syntax() {
        let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/harm/jobs")).unwrap();
        assert_eq!(files.count(), SCRIPTS.len());
        for script in SCRIPTS {
            assert!(script.needs().count() > 0, "{}", script.name);
            assert_eq!(script.changed_library().is_some(), script.text.contains("# Changed"), "{}", script.name);
            assert!(std::process::Command::new("bash").args(["-nc", script.text]).status().unwrap().success(), "{}", script.name);
            assert!(super::super::KINDS.iter().all(|kind| kind.name != script.name), "{}", script.name);
        }
    }

    #[test]
    fn a_changed_library_has_another_build_id() {
        let library = [b"\x03\0\0\0GNU\0".as_slice(), &[6; 92]].concat();
        let [rebuilt, longer, updated] = [Change::Rebuilt, Change::Longer, Change::Updated].map(|how| how.apply(library.clone()).unwrap());
        assert_eq!([rebuilt[8], longer[8], updated[8]], [7; 3]);
        assert!(rebuilt[9..] == library[9..] && longer.len() > library.len() && updated.len() == library.len() && updated != rebuilt);
        assert_eq!(Change::Rebuilt.apply(vec![0; 100]), None);
    }
}
