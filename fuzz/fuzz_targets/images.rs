//! CRIU's images, as a destination reads and adapts them. Functions that open the paths in an image are left out.
//!
//! The input is a series of records, each behind the index of its file and its length. An index above 127 omits the length from the file.

#![no_main]

use std::path::Path;

use libfuzzer_sys::fuzz_target;
use mosix_criu::images::file::Kind;
use mosix_criu::images::pagemap::{PRESENT, PageMap, Place, Run};
use mosix_criu::images::*;

const COMMON_MAGIC: u32 = 0x5456_4319;
const FILES: [(&str, Kind); 11] = [
    ("pstree.img", Kind::Pstree),
    ("core-1.img", Kind::Core),
    ("mm-1.img", Kind::Mm),
    ("pagemap-1.img", Kind::Pagemap),
    ("files.img", Kind::Files),
    ("ids-1.img", Kind::Ids),
    ("fdinfo-1.img", Kind::Fdinfo),
    ("seccomp.img", Kind::Seccomp),
    ("tty-info.img", Kind::TtyInfo),
    ("remap-fpath.img", Kind::RemapPath),
    ("ghost-file-1.img", Kind::GhostFile),
];

fn write(dir: &Path, mut input: &[u8]) {
    let mut files = FILES.map(|(_, kind)| [COMMON_MAGIC, kind as u32].map(u32::to_le_bytes).concat());
    while let [index, length, rest @ ..] = input {
        let record;
        (record, input) = rest.split_at(rest.len().min(usize::from(*length)));
        let file = &mut files[usize::from(*index) % FILES.len()];
        if *index <= 127 {
            file.extend((record.len() as u32).to_le_bytes());
        }
        file.extend(record);
    }
    for ((name, _), bytes) in FILES.iter().zip(files) {
        std::fs::write(dir.join(name), bytes).unwrap();
    }
}

fuzz_target!(|bytes: &[u8]| {
    let temporary = tempfile::tempdir_in("/dev/shm").unwrap();
    let dir = temporary.path();
    write(dir, bytes);
    let _ = (numbers_in(dir), descriptors_of(dir, 1), signals::signals(dir), positions::read(dir), groups::of_process(dir, 1));
    let _ = (unnamed::ids(dir), mapped::programs(dir), written::written(dir), seccomp::asks_others(dir), thread_words::of_process(dir, 1));
    if let Ok(mut cores) = cores::Cores::read(dir) {
        calls::repeat_waits(&mut cores);
        let _ = (fpu::check_signal_stacks(&cores, 2696), fpu::fit(&mut cores, fpu::Cpu::own()), cores.save());
    }
    let _ = (stubs::prepare(dir, &[1]), external::prepare(dir, &[]), sockets::replace(dir, &[(1, 1)]), terminals::prepare(dir, true));
    if let Ok(mut map) = PageMap::read(&dir.join("pagemap-1.img")) {
        let _ = (map.merge(&[Run::placed(1 << 16, 4, Place::Store)], &[(1 << 16, 1 << 20)]), map.count(PRESENT));
    }
});
