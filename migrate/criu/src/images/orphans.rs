//! The signal that a process has asked for when its parent ends (`PR_SET_PDEATHSIG`).
//!
//! A process whose parent is init never gets it. But its copy has another parent at first, by which it was restored, and that one ends: the copy would be killed by its own move.

use std::path::Path;

use super::cores::Cores;
use super::{ImageError, Records};

/// The root of the images in the folder `dir` has init as its parent: its threads do not ask for the signal any more.
///
/// # Errors
/// An image cannot be read or written.
pub fn outlive_parent(dir: &Path) -> Result<(), ImageError> {
    let threads = Records::tree(dir)?.into_iter().next().map(|root| root.threads).unwrap_or_default();
    let mut cores = Cores::read(dir)?;
    let of_root = cores.edit().filter(|(thread, _)| threads.contains(&thread.cast_unsigned()));
    of_root.filter_map(|(_, core)| core.thread_core.as_mut()?.pdeath_sig.as_mut()).for_each(|signal| *signal = 0);
    cores.save()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::cores;
    use crate::images::file::{self, Kind};
    use crate::images::messages::{Core, Pstree, ThreadCore};

    #[test]
    fn only_threads_of_the_root_outlive_their_parent() {
        let dir = tempfile::tempdir().unwrap();
        let tree = [vec![7, 8], vec![9]].map(|threads| Pstree { pid: threads[0], threads, ..Pstree::default() });
        file::write(&dir.path().join("pstree.img"), Kind::Pstree, &tree).unwrap();
        for thread in 7..10 {
            let thread_core = Some(ThreadCore { pdeath_sig: Some(9), ..ThreadCore::default() });
            cores::write(dir.path(), thread, Core { thread_core, ..Core::default() });
        }
        outlive_parent(dir.path()).unwrap();
        let signal = |thread| cores::of_thread(dir.path(), thread).unwrap().thread_core.unwrap().pdeath_sig;
        assert_eq!([7, 8, 9].map(signal), [Some(0), Some(0), Some(9)]);
    }
}
