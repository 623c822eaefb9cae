//! `tty-info.img`: the terminals that the processes had open.

use std::path::Path;

use super::ImageError;
use super::file::{Builder, Image, Kind};
use super::messages::PstreeItem;

/// `type` of a terminal that the caller of CRIU provides.
const EXTERNAL: i32 = 5;

/// One side of a terminal. Complete: what is read is written back without loss.
#[derive(Clone, PartialEq, prost::Message)]
struct TtyInfo {
    #[prost(uint32, required, tag = "1")]
    id: u32,
    #[prost(int32, required, tag = "2")]
    kind: i32,
    #[prost(bool, required, tag = "3")]
    locked: bool,
    #[prost(bool, required, tag = "4")]
    exclusive: bool,
    #[prost(bool, required, tag = "5")]
    packet_mode: bool,
    #[prost(uint32, required, tag = "6")]
    sid: u32,
    #[prost(uint32, required, tag = "7")]
    pgrp: u32,
    #[prost(uint32, required, tag = "8")]
    rdev: u32,
    #[prost(message, optional, tag = "9")]
    termios: Option<Termios>,
    #[prost(message, optional, tag = "10")]
    termios_locked: Option<Termios>,
    #[prost(message, optional, tag = "11")]
    winsize: Option<Winsize>,
    #[prost(message, optional, tag = "12")]
    pty: Option<Pty>,
    #[prost(uint32, optional, tag = "13")]
    dev: Option<u32>,
    #[prost(uint32, optional, tag = "14")]
    uid: Option<u32>,
    #[prost(uint32, optional, tag = "15")]
    gid: Option<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Termios {
    #[prost(uint32, required, tag = "1")]
    c_iflag: u32,
    #[prost(uint32, required, tag = "2")]
    c_oflag: u32,
    #[prost(uint32, required, tag = "3")]
    c_cflag: u32,
    #[prost(uint32, required, tag = "4")]
    c_lflag: u32,
    #[prost(uint32, required, tag = "5")]
    c_line: u32,
    #[prost(uint32, required, tag = "6")]
    c_ispeed: u32,
    #[prost(uint32, required, tag = "7")]
    c_ospeed: u32,
    #[prost(uint32, repeated, packed = "false", tag = "8")]
    c_cc: Vec<u32>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Winsize {
    #[prost(uint32, required, tag = "1")]
    ws_row: u32,
    #[prost(uint32, required, tag = "2")]
    ws_col: u32,
    #[prost(uint32, required, tag = "3")]
    ws_xpixel: u32,
    #[prost(uint32, required, tag = "4")]
    ws_ypixel: u32,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Pty {
    #[prost(uint32, required, tag = "1")]
    index: u32,
}

/// Makes the session of `leader` that of a shell job, which is restored into the caller's session.
///
/// # Errors
/// `pstree.img` cannot be read or written.
pub fn dissolve_session(images_dir: &Path, leader: i32) -> Result<(), ImageError> {
    /// CRIU replaces it.
    const OUTSIDE: u32 = 1;
    let (path, mut tree) = (images_dir.join("pstree.img"), Builder::new(Kind::Pstree));
    for item in Image::open(&path, Kind::Pstree)?.all::<PstreeItem>()? {
        tree.add(&PstreeItem { sid: if item.sid == leader.cast_unsigned() { OUTSIDE } else { item.sid }, ..item });
    }
    tree.write(&path)
}

/// Makes the image ready for a restore, and returns the numbers of the pseudo-terminals in it.
///
/// CRIU looks for the session leader to give it an external terminal. With `led_from_outside` there is none in the images: the processes come into a
/// session that has the terminal already, so the image must not name one.
///
/// # Errors
/// The image cannot be read or written.
pub fn prepare(images_dir: &Path, led_from_outside: bool) -> Result<Vec<u32>, ImageError> {
    let path = images_dir.join("tty-info.img");
    if !path.exists() {
        return Ok(Vec::new());
    }
    let mut image = Image::open(&path, Kind::TtyInfo)?;
    let (mut changed, mut numbers, mut builder) = (false, Vec::new(), Builder::new(Kind::TtyInfo));
    while let Some(mut info) = image.record::<TtyInfo>()? {
        numbers.extend(info.pty.map(|pty| pty.index));
        if led_from_outside && info.kind == EXTERNAL && info.sid != 0 {
            (info.sid, info.pgrp, changed) = (0, 0, true);
        }
        builder.add(&info);
    }
    if changed {
        builder.write(&path)?;
    }
    numbers.sort_unstable();
    numbers.dedup();
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_external_ones_lose_their_session() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(prepare(dir.path(), true).unwrap(), []);
        let info = |kind, index| TtyInfo {
            id: 3,
            kind,
            sid: 9,
            pgrp: 11,
            termios: Some(Termios { c_cc: vec![3, 28], ..Termios::default() }),
            pty: Some(Pty { index }).filter(|_| kind == 1),
            ..TtyInfo::default()
        };
        let mut builder = Builder::new(Kind::TtyInfo);
        [info(1, 7), info(EXTERNAL, 0), info(1, 7), info(1, 2)].iter().for_each(|info| builder.add(info));
        let path = dir.path().join("tty-info.img");
        std::fs::write(&path, builder.finish()).unwrap();
        let before = std::fs::read(&path).unwrap();
        assert_eq!(prepare(dir.path(), false).unwrap(), [2, 7]);
        assert_eq!(std::fs::read(&path).unwrap(), before);
        assert_eq!(prepare(dir.path(), true).unwrap(), [2, 7]);
        let mut image = Image::open(&path, Kind::TtyInfo).unwrap();
        assert_eq!(image.record::<TtyInfo>().unwrap(), Some(info(1, 7)));
        assert_eq!(image.record::<TtyInfo>().unwrap(), Some(TtyInfo { sid: 0, pgrp: 0, ..info(EXTERNAL, 0) }));
    }
}
