//! `tty-info.img`: the terminals that the processes had open.

use std::path::Path;

use super::file::Kind;
use super::messages::{TtyInfo, TtyType};
use super::{ImageError, Records};

/// Makes the session of `leader` that of a shell job, which is restored into the caller's session.
///
/// # Errors
/// `pstree.img` cannot be read or written.
pub fn dissolve_session(images_dir: &Path, leader: i32) -> Result<(), ImageError> {
    /// CRIU replaces it.
    const OUTSIDE: u32 = 1;
    let mut tree = Records::tree(images_dir)?;
    tree.edit().iter_mut().filter(|item| item.sid == leader.cast_unsigned()).for_each(|item| item.sid = OUTSIDE);
    tree.save()
}

/// Makes the image ready for a restore, and returns the numbers of the pseudo-terminals in it.
///
/// CRIU looks for the session leader to give it an external terminal. With `led_from_outside` there is none in the images: the processes come into a
/// session that has the terminal already, so the image must not name one.
///
/// # Errors
/// The image cannot be read or written.
pub fn prepare(images_dir: &Path, led_from_outside: bool) -> Result<Vec<u32>, ImageError> {
    let mut terminals = Records::<TtyInfo>::read_optional(images_dir.join("tty-info.img"), Kind::TtyInfo)?;
    for info in terminals.edit().iter_mut().filter(|info| led_from_outside && info.r#type() == TtyType::ExtTty && info.sid != 0) {
        (info.sid, info.pgrp) = (0, 0);
    }
    let mut numbers: Vec<u32> = terminals.iter().filter_map(|info| Some(info.pty?.index)).collect();
    terminals.save()?;
    numbers.sort_unstable();
    numbers.dedup();
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::file::{self, Image};
    use crate::images::messages::{Termios, TtyPty};

    #[test]
    fn only_external_ones_lose_their_session() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(prepare(dir.path(), true).unwrap(), []);
        let info = |kind: TtyType, index| TtyInfo {
            id: 3,
            r#type: kind.into(),
            sid: 9,
            pgrp: 11,
            termios: Some(Termios { c_cc: vec![3, 28], ..Termios::default() }),
            pty: Some(TtyPty { index }).filter(|_| kind == TtyType::Pty),
            slave_uid: Some(1000),
            ..TtyInfo::default()
        };
        let path = dir.path().join("tty-info.img");
        let all = [info(TtyType::Pty, 7), info(TtyType::ExtTty, 0), info(TtyType::Pty, 7), info(TtyType::Pty, 2)];
        file::write(&path, Kind::TtyInfo, &all).unwrap();
        let before = std::fs::read(&path).unwrap();
        assert_eq!(prepare(dir.path(), false).unwrap(), [2, 7]);
        assert_eq!(std::fs::read(&path).unwrap(), before);
        assert_eq!(prepare(dir.path(), true).unwrap(), [2, 7]);
        let mut image = Image::open(&path, Kind::TtyInfo).unwrap();
        assert_eq!(image.record::<TtyInfo>().unwrap(), Some(info(TtyType::Pty, 7)));
        assert_eq!(image.record::<TtyInfo>().unwrap(), Some(TtyInfo { sid: 0, pgrp: 0, ..info(TtyType::ExtTty, 0) }));
    }
}
