//! Adds pages to complete images that were not in memory at the dump.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::path::Path;

use super::PAGE_BYTES;
use super::pagemap::{PRESENT, PageMap, Run};

/// Adds the memory `ranges` to the process `pid`, as far as its images lack them. `supply` writes the contents of a range.
///
/// # Errors
/// The images are of no use then.
pub fn add(
    dir: &Path,
    pid: i32,
    ranges: &[Range<u64>],
    mut supply: impl FnMut(Range<u64>, &mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    /// Marks the added runs until they are written.
    const ADDED: u32 = 1 << 31;
    let map_path = dir.join(format!("pagemap-{pid}.img"));
    let mut map = PageMap::read(&map_path).map_err(io::Error::other)?;
    let added: Vec<Run> = ranges.iter().map(|it| Run { start: it.start, pages: (it.end - it.start) / PAGE_BYTES, flags: ADDED }).collect();
    map.merge(&added, &[(0, u64::MAX)]).map_err(io::Error::other)?;
    let path = dir.join(format!("pages-{}.img", map.pages_id));
    let mut old = BufReader::new(File::open(&path)?);
    fs::remove_file(&path)?;
    let mut new = BufWriter::new(File::create_new(&path)?);
    for run in &mut map.runs {
        let bytes = run.pages * PAGE_BYTES;
        if run.flags == ADDED {
            run.flags = PRESENT;
            supply(run.start..run.end(), &mut new)?;
        } else if run.flags & PRESENT != 0 && io::copy(&mut (&mut old).take(bytes), &mut new)? != bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    new.flush()?;
    map.write(&map_path).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_pages_surround_the_dumped_ones_and_replace_none() {
        let (dir, page) = (tempfile::tempdir().unwrap(), |byte| [byte; PAGE_BYTES as usize]);
        let (map, pages) = (dir.path().join("pagemap-7.img"), dir.path().join("pages-1.img"));
        PageMap { pages_id: 1, runs: [0x2000, 0x9000].map(|start| Run { start, pages: 1, flags: PRESENT }).into() }.write(&map).unwrap();
        fs::write(&pages, [20, 90].map(page).concat()).unwrap();
        add(dir.path(), 7, &[0x1000..0x4000, 0xa000..0xb000], |range, to| to.write_all(&page((range.start / PAGE_BYTES) as u8))).unwrap();
        assert!(fs::read(pages).unwrap() == [1, 20, 3, 90, 10].map(page).concat());
        let runs = [1, 2, 3, 9, 10].map(|index| Run { start: index * PAGE_BYTES, pages: 1, flags: PRESENT });
        assert_eq!(PageMap::read(&map).unwrap().runs, runs);
    }
}
