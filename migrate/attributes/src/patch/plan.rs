//! Gives the patch for the CPU clocks its address in a process.
//!
//! It lies in the padding behind the code of the C library or the loader if it fits there, which takes no system call of the process. Otherwise it
//! lies in the [`mapping`]. The choice depends only on the files and their addresses, so all nodes agree.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use mosix_sys::procfs::{MapEntry, text};

use super::library::{LIBC, LOADER, Library};
use super::mapping;
use crate::cpu_time::Hooks;
use crate::resource_usage;

/// The patches of one process. `None`: the instructions are not understood, or there is no room.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) clocks: Option<Hooks>,
    /// This patch has a mapping of its own.
    pub(crate) usage: Option<resource_usage::Sites>,
    /// The address at which the process must create the mapping, and the plan from then on.
    pub(crate) with_mapping: Option<(u64, Box<Plan>)>,
}

impl Plan {
    fn new((base, libc): (u64, &Library), free: &[Range<u64>], mapping: Option<u64>) -> Self {
        let slot = mapping.map(|start| start + mapping::CLOCKS.start..start + mapping::CLOCKS.end);
        let clocks = libc.clocks.as_ref().and_then(|sites| {
            let hooks = |room: &Range<u64>| Hooks::new(sites.each_ref().map(|site| site.loaded_at(base)), room);
            let largest = free.iter().filter(|room| hooks(room).is_some()).max_by_key(|room| room.end - room.start);
            hooks(largest.or(slot.as_ref())?)
        });
        Self { clocks, usage: libc.usage.as_ref().map(|sites| sites.loaded_at(base)), with_mapping: None }
    }

    /// What cannot be patched, even with the mapping.
    pub(crate) fn missing(&self) -> Option<&'static str> {
        (self.clocks.is_none() && self.with_mapping.is_none()).then_some("the CPU clocks")
    }
}

/// Libraries that have been read, by device and inode: the processes of a group mostly share them.
#[derive(Default)]
pub(crate) struct Libraries(BTreeMap<(u64, u64), Option<Arc<Library>>>);

impl Libraries {
    /// `None`: the process has exited, or has no glibc.
    pub(crate) fn plan(&mut self, pid: i32) -> Option<Plan> {
        let maps = text(pid, "maps").ok()?;
        let (libc, loader) = (self.mapped(pid, &maps, LIBC)?, self.mapped(pid, &maps, LOADER));
        let padding = |(base, library): &(u64, Arc<Library>)| base + library.padding.start..base + library.padding.end;
        let free: Vec<_> = [&libc].into_iter().chain(&loader).map(padding).collect();
        let plan = |mapping| Plan::new((libc.0, &libc.1), &free, mapping);
        let in_padding = plan(None);
        if in_padding.missing().is_none() {
            return Some(in_padding);
        }
        if let Some(address) = mapping::find(pid, &maps) {
            return Some(plan(Some(address)));
        }
        let address = mapping::free_address(&maps, libc.0, loader.as_ref().map(|(base, _)| *base));
        let with_mapping = address.map(|address| (address, Box::new(plan(Some(address)))));
        Some(Plan { with_mapping: with_mapping.filter(|(_, plan)| plan.clocks.is_some()), ..in_padding })
    }

    /// The library with this name, and the address at which it is loaded.
    fn mapped(&mut self, pid: i32, maps: &str, name: &str) -> Option<(u64, Arc<Library>)> {
        let mappings: Vec<_> = maps.lines().filter(|line| line.ends_with(name)).filter_map(MapEntry::parse).collect();
        // The loader puts the code right behind the headers. A program may also map the file as data.
        let headers = mappings.windows(2).rfind(|pair| pair[0].offset() == Some(0) && pair[1].permissions == "r-xp")?[0];
        let library =
            self.0.entry((headers.device()?, headers.inode()?)).or_insert_with(|| Library::read(&headers.link(pid)).map(Arc::new));
        Some((headers.addresses()?.start, library.clone()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_any_padding_the_patch_fits_and_the_mapping_does_not_move_it() {
        let maps = text("self", "maps").unwrap();
        let libc = Library::read(mosix_sys::procfs::maps(&maps).find(|entry| entry.name.ends_with(LIBC)).unwrap().name).unwrap();
        let sizes = || (0..4096).step_by(176);
        for (first, second) in sizes().flat_map(|first| sizes().map(move |second| (first, second))) {
            let free = [0x100_0000 - first..0x100_0000, 0x200_0000 - second..0x200_0000];
            let [without, with] =
                [None, Some(0x300_0000)].map(|mapping| Plan::new((0, &libc), &free, mapping).clocks.map(|it| it.addresses()));
            assert!(with.is_some() && (without.is_none() || without == with), "{first} {second}");
        }
    }
}
