//! The shared memory that can stay at home while a process on another node uses it (`mosix-shm`).

use std::ops::Range;

/// In a guest's mount namespace: the directory of the files that it maps in place of home's. Each is named `NUMBER-NAME`.
pub const STAND_INS: &str = "/proc/1/task/home-memory";
/// Maximum number of such objects of one group.
pub const MAX_OBJECTS: usize = 256;
/// Maximum size of a heap of [`Kind::Values`], to which each access takes a round trip.
pub const MAX_OBJECT_BYTES: u64 = 64 << 10;
/// Maximum size of a [`Kind::Array`]. Offsets in it have 32 bits.
pub const MAX_ARRAY_BYTES: u64 = 4 << 30;
/// Precedes the name of an array in that of its stand-in.
const ARRAY_PREFIX: &str = "array.";
/// Size of a page.
pub const PAGE_BYTES: u64 = 4096;

/// What an object contains. Other shared memory may hold robust or priority-inheritance mutexes, which only one kernel can manage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// One `sem_t` of sem_open(3).
    Semaphore,
    /// Plain data: the heap of Python's `multiprocessing.Value` and `Array`.
    Values,
    /// Plain data that a guest reads from a copy: Python's `SharedMemory`, and a larger heap.
    Array,
}

impl Kind {
    /// The kind of the file of home that `/proc` calls `path`, and of which `bytes` are mapped shared and writable.
    #[must_use]
    pub fn of(path: &str, bytes: u64) -> Option<Self> {
        match Self::by_name(path.strip_prefix("/dev/shm/")?)? {
            Self::Semaphore => (bytes <= PAGE_BYTES).then_some(Self::Semaphore),
            Self::Values if bytes <= MAX_OBJECT_BYTES => Some(Self::Values),
            Self::Values | Self::Array => (bytes <= MAX_ARRAY_BYTES).then_some(Self::Array),
        }
    }

    /// The same for a mapping of these addresses.
    #[must_use]
    pub fn of_mapping(path: &str, addresses: Option<Range<u64>>) -> Option<Self> {
        Self::of(path, addresses.map(|range| range.end.saturating_sub(range.start))?)
    }

    fn by_name(name: &str) -> Option<Self> {
        let [values, array] = mosix_sys::programs::PYTHON_MEMORY;
        let kinds = [("sem.", Self::Semaphore), (values, Self::Values), (array, Self::Array)];
        kinds.into_iter().find(|(start, _)| name.starts_with(start)).map(|(_, kind)| kind)
    }
}

/// A file in [`STAND_INS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StandIn<'a> {
    /// Number of the object on the guest's connection to home.
    pub number: u16,
    /// Name of the object in home's `/dev/shm`.
    pub name: &'a str,
    /// What the object contains.
    pub kind: Kind,
}

impl<'a> StandIn<'a> {
    /// The stand-in that has this path.
    #[must_use]
    pub fn at(path: &'a str) -> Option<Self> {
        let (number, name) = path.strip_prefix(STAND_INS)?.strip_prefix('/')?.split_once('-')?;
        let (name, kind) =
            name.strip_prefix(ARRAY_PREFIX).map(|name| (name, Kind::Array)).or_else(|| Some((name, Kind::by_name(name)?)))?;
        Some(Self { number: number.parse().ok()?, name, kind })
    }

    /// The reverse of [`Self::at`].
    #[must_use]
    pub fn path(&self) -> String {
        format!("{STAND_INS}/{}-{}{}", self.number, if self.kind == Kind::Array { ARRAY_PREFIX } else { "" }, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_semaphores_and_the_shared_memory_of_python_stay_at_home() {
        assert_eq!(Kind::of("/dev/shm/sem.mp-a (deleted)", 4096), Some(Kind::Semaphore));
        assert_eq!(Kind::of("/dev/shm/pym-7-a (deleted)", MAX_OBJECT_BYTES), Some(Kind::Values));
        assert_eq!([Kind::of("/dev/shm/pym-7-a", 1 << 20), Kind::of("/dev/shm/psm_a", 4096)], [Some(Kind::Array); 2]);
        let others = [("/dev/shm/pym-7-a", 5 << 30), ("/dev/shm/sem.a", 8192), ("/dev/shm/vader", 4096), ("/tmp/sem.a", 4096)];
        assert_eq!(others.map(|(path, bytes)| Kind::of(path, bytes)), [None; 4]);
    }

    #[test]
    fn a_stand_in_is_known_by_its_path() {
        let path = format!("{STAND_INS}/12-sem.mp-a");
        assert_eq!(StandIn::at(&path), Some(StandIn { number: 12, name: "sem.mp-a", kind: Kind::Semaphore }));
        assert_eq!(StandIn::at("/dev/shm/12-sem.mp-a"), None);
        let array = StandIn { number: 3, name: "pym-7-a", kind: Kind::Array };
        assert_eq!(StandIn::at(&array.path()), Some(array));
    }
}
