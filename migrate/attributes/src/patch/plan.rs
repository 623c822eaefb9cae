//! Gives each patch its address in a process.
//!
//! A patch lies in the padding behind the code of the C library or the loader if it fits there: that takes no system call of the process, and older
//! nodes look for it there. Otherwise it lies in the [`mapping`]. The choice depends only on the files and their addresses, so all nodes agree.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use mosix_sys::procfs::{MapEntry, text};

use super::library::{LIBC, LOADER, Library};
use super::mapping;
use crate::cpu_time::Hooks;
use crate::file_identity::{Places, Sites};
use crate::file_system_status::Corrections;
use crate::kernel_paths::Checks;
use crate::resource_usage;
use crate::signal_return::Hook;

/// The patches of one process. `None`: the instructions are not understood, or there is no room.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) clocks: Option<Hooks>,
    pub(crate) stat: Option<Places>,
    /// The call in syscall(3), even if `stat` has no room for it.
    pub(crate) generic_call: Option<u64>,
    pub(crate) signals: Option<Hook>,
    pub(crate) paths: Option<Checks>,
    pub(crate) statfs: Option<Corrections>,
    /// This patch has a mapping of its own.
    pub(crate) usage: Option<resource_usage::Sites>,
    /// The address at which the process must create the mapping, and the plan from then on.
    pub(crate) with_mapping: Option<(u64, Box<Plan>)>,
}

impl Plan {
    fn new((base, libc): (u64, &Library), mut free: Vec<Range<u64>>, mapping: Option<u64>) -> Self {
        let slot = |slot: Range<u64>| mapping.map(|start| start + slot.start..start + slot.end);
        let clocks = libc.clocks.as_ref().and_then(|sites| {
            let hooks = |room: &Range<u64>| Hooks::new(sites.each_ref().map(|site| site.loaded_at(base)), room);
            let largest = free.iter().filter(|room| hooks(room).is_some()).max_by_key(|room| room.end - room.start);
            hooks(largest.or(slot(mapping::CLOCKS).as_ref())?)
        });
        take(&mut free, clocks.as_ref().map(Hooks::addresses));

        let generic_call = libc.generic_call.map(|offset| base + offset);
        let sites = Sites { calls: libc.stat_calls.iter().map(|call| call.loaded_at(base)).collect(), generic: generic_call };
        let stat = free.iter().cloned().chain(slot(mapping::STAT)).find_map(|room| Places::new(&sites, room));
        take(&mut free, stat.as_ref().map(Places::addresses));

        let signals = free.iter().cloned().chain(slot(mapping::SIGNALS)).find_map(|room| Hook::new(base + libc.trampoline?, room));
        take(&mut free, signals.as_ref().map(Hook::addresses));

        let checks = |room| Checks::new(libc.paths.as_ref()?.iter().map(|site| site.loaded_at(base)).collect(), room);
        let paths = free.iter().cloned().chain(slot(mapping::PATHS)).find_map(checks);
        take(&mut free, paths.as_ref().map(Checks::addresses));

        let corrections = |room| Corrections::new(libc.statfs.as_ref()?.each_ref().map(|site| site.loaded_at(base)), room);
        let statfs = free.into_iter().chain(slot(mapping::STATFS)).find_map(corrections);
        Self {
            clocks,
            stat,
            generic_call,
            signals,
            paths,
            statfs,
            usage: libc.usage.as_ref().map(|sites| sites.loaded_at(base)),
            with_mapping: None,
        }
    }

    fn lacks(&self) -> impl Iterator<Item = &'static str> {
        let all = [
            (self.clocks.is_none(), "the CPU clocks"),
            (self.stat.is_none(), "stat(2)"),
            (self.signals.is_none(), "the return from signal handlers"),
            (self.paths.is_none(), "the calls with paths"),
            (self.statfs.is_none(), "statfs(2)"),
        ];
        all.into_iter().filter_map(|(is_missing, name)| is_missing.then_some(name))
    }

    /// What cannot be patched, even with the mapping.
    pub(crate) fn missing(&self) -> Option<&'static str> {
        self.with_mapping.as_ref().map_or(self, |(_, plan)| plan).lacks().next()
    }
}

/// Removes `used`, which begins or ends one of the `free` ranges.
fn take(free: &mut [Range<u64>], used: Option<Range<u64>>) {
    let Some(used) = used else { return };
    for room in free.iter_mut().filter(|room| room.contains(&used.start)) {
        *room = if used.end == room.end { room.start..used.start } else { used.end..room.end };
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
        let plan = |mapping| Plan::new((libc.0, &libc.1), [&libc].into_iter().chain(&loader).map(padding).collect(), mapping);
        let in_padding = plan(None);
        if in_padding.missing().is_none() {
            return Some(in_padding);
        }
        if let Some(address) = mapping::find(pid, &maps) {
            return Some(plan(Some(address)));
        }
        let address = mapping::free_address(&maps, libc.0, loader.as_ref().map(|(base, _)| *base));
        let with_mapping = address.map(|address| (address, Box::new(plan(Some(address)))));
        Some(Plan { with_mapping: with_mapping.filter(|(_, plan)| plan.lacks().count() < in_padding.lacks().count()), ..in_padding })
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
    fn with_any_padding_all_patches_fit_and_the_mapping_moves_none() {
        let maps = text("self", "maps").unwrap();
        let libc = Library::read(mosix_sys::procfs::maps(&maps).find(|entry| entry.name.ends_with(LIBC)).unwrap().name).unwrap();
        let areas = |Plan { clocks, stat, signals, paths, statfs, .. }: Plan| {
            [
                clocks.map(|it| it.addresses()),
                stat.map(|it| it.addresses()),
                signals.map(|it| it.addresses()),
                paths.map(|it| it.addresses()),
                statfs.map(|it| it.addresses()),
            ]
        };
        let sizes = || (0..4096).step_by(176);
        for (first, second) in sizes().flat_map(|first| sizes().map(move |second| (first, second))) {
            let plan = |mapping| Plan::new((0, &libc), vec![0x100_0000 - first..0x100_0000, 0x200_0000 - second..0x200_0000], mapping);
            let mut all = areas(plan(Some(0x300_0000))).map(Option::unwrap);
            assert!(areas(plan(None)).iter().flatten().all(|area| all.contains(area)), "{first} {second}");
            all.sort_by_key(|area| area.start);
            assert!(all.windows(2).all(|pair| pair[0].end <= pair[1].start), "{all:x?}");
        }
    }
}
