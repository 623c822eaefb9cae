//! Reading and writing CRIU's image files.
//!
//! An image is one or two magic numbers and then records, each a 32-bit length and a protobuf message (`images/*.proto` of CRIU 4.2.1). [`mod@file`]
//! is that frame, [`messages`] the messages, which `cargo xtask criu-types` generates, and [`Records`] and [`cores::Cores`] hold images while
//! they are changed. On top of it: [`pagemap`] reads and writes page maps and merges our own list of pages into CRIU's,
//! [`parent`] writes the parent folder of a skeleton, [`external`] prepares files that others provide, [`unnamed`] those that may still get a name, [`sockets`] puts new Unix sockets in the place of old
//! ones, [`tcp`] sets the clocks of connections, [`verify`] tells the destination what came of its regions, [`terminals`] which terminals there are,
//! [`seccomp`] what filters do, [`signals`] what was sent and not taken. [`calls`] has waits begin again. [`restarts`] tells which they were, and [`resumed`] lets a signal end them. [`open_files`] gives limits back that a dump had raised. [`orphans`] has a copy outlive
//! the process that restored it, and [`cpu_time`] its limit on CPU time go on. [`reserve`] keeps it from
//! claiming memory that it never uses. [`written`] lets it find files larger than they were. [`fpu`] fits its registers to the CPU, and `partial` completes
//! calls that were partly done. [`oom`] gives it its own `oom_score_adj`, [`mapped`] other paths for its libraries, and [`shared`] for its semaphores. [`far`] adds pages that a pager had.

pub mod calls;
pub mod cores;
pub mod cpu_time;
pub mod credentials;
pub mod donor;
pub mod external;
pub mod far;
pub mod file;
pub mod fpu;
pub mod groups;
pub mod mapped;
pub mod messages;
pub mod oom;
pub mod open_files;
pub mod orphans;
pub mod pagemap;
pub mod parent;
pub(crate) mod partial;
pub mod positions;
pub mod queues;
mod records;
pub mod renamed;
pub mod reserve;
mod restarts;
pub mod resumed;
pub mod seccomp;
pub mod shared;
pub mod signals;
pub mod sockets;
pub mod stubs;
pub mod supervised;
pub mod tcp;
pub mod terminals;
pub mod thread_words;
pub mod unnamed;
pub mod verify;
pub mod written;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use file::{Image, Kind};
use messages::{Fdinfo, Pstree, TaskKobjIds};
pub use records::Records;

/// Why an image could not be read or written.
// `r#source` keeps a cause that the message contains out of the error chain.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// From the file system.
    #[error("{path}: {source}")]
    Io {
        /// File.
        path: PathBuf,
        /// From the system.
        r#source: std::io::Error,
    },
    /// The content is not what it should be.
    #[error("{path}: {what}")]
    Malformed {
        /// File.
        path: PathBuf,
        /// What is wrong.
        what: String,
    },
}

/// Page size of all machines that CRIU's x86-64 images come from.
pub const PAGE_BYTES: u64 = 4096;

/// All numbers that the processes in the images of a folder get: their own, and those of their threads, groups and sessions.
///
/// # Errors
/// The list of processes cannot be read.
pub fn numbers_in(images_dir: &Path) -> Result<BTreeSet<i32>, ImageError> {
    let numbers = |Pstree { pid, pgid, sid, threads, .. }| threads.into_iter().chain([pid, pgid, sid]);
    Ok(Records::tree(images_dir)?.into_iter().flat_map(numbers).map(u32::cast_signed).collect())
}

/// Numbers of the descriptors that a process of the images in a folder has.
///
/// # Errors
/// They cannot be read.
pub fn descriptors_of(images_dir: &Path, pid: i32) -> Result<Vec<u32>, ImageError> {
    let TaskKobjIds { files_id, .. } = Image::open(&images_dir.join(format!("ids-{pid}.img")), Kind::Ids)?.only()?;
    let descriptors: Vec<Fdinfo> = Image::open(&images_dir.join(format!("fdinfo-{files_id}.img")), Kind::Fdinfo)?.all()?;
    Ok(descriptors.iter().map(|descriptor| descriptor.fd).collect())
}

/// The processes of the images in a folder that had not ended.
///
/// # Errors
/// The folder cannot be listed.
pub fn processes_in(images_dir: &Path) -> io::Result<Vec<i32>> {
    let mut pids = Vec::new();
    for entry in std::fs::read_dir(images_dir)? {
        let name = entry?.file_name();
        let pid = name.to_str().and_then(|name| name.strip_prefix("mm-")?.strip_suffix(".img")?.parse::<i32>().ok());
        pids.extend(pid);
    }
    pids.sort_unstable();
    Ok(pids)
}

/// The images in `dir` whose names are `prefix` and a decimal number, each with that number.
fn numbered(dir: &Path, prefix: &str) -> Result<Vec<(u32, PathBuf)>, ImageError> {
    let failed = |source| ImageError::Io { path: dir.to_owned(), source };
    let mut all = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let number = entry.file_name().to_str().and_then(|name| name.strip_prefix(prefix)?.strip_suffix(".img")?.parse().ok());
        all.extend(number.map(|number| (number, entry.path())));
    }
    Ok(all)
}
