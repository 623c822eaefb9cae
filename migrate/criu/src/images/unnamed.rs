//! Files that never had a name, and may still get one: programs write a result into such a file (O_TMPFILE), and show it when it is complete (linkat(2)).
//!
//! CRIU makes it again as it does with deleted files: under a name, which it then removes. But the kernel gives no new name to a file that has lost one. So the
//! restoring side makes these files itself ([`make_all`]), and has CRIU open them where they are.
//!
//! Deleted files are made in the same way. Otherwise their old names would exist again for a moment, and CRIU's temporary names would
//! collide when two copies of a program move at once.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use prost::Message;

use super::file::Kind;
use super::messages::{self, GhostChunk, GhostFile, RegFile, RemapFilePath, RemapType, Timeval};
use super::{ImageError, Records};

/// Longest description of a file or of a piece of it.
const MAX_HEAD_BYTES: u32 = 16 << 10;

/// One of these files.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Unnamed {
    /// CRIU's number of it.
    number: u32,
    /// Where it was made, and will be named.
    folder: PathBuf,
    /// By which it was open.
    path: Vec<u8>,
}

/// The images that say which files have no name.
struct Remaps {
    remaps: Records<RemapFilePath>,
    files: Records<messages::File>,
}

/// The IDs of the files in `files.img` whose contents are in the images, because they have no name.
///
/// # Errors
/// An image cannot be read.
pub fn ids(dir: &Path) -> Result<Vec<u32>, ImageError> {
    Ok(remaps(dir)?.iter().filter(|remap| is_ghost(remap)).map(|remap| remap.orig_id).collect())
}

/// Creates the files without a name, and makes the restore from `dir` open them through descriptors of the process `owner`, which is the caller.
/// They must be kept until the restore has ended.
///
/// # Errors
/// An image cannot be read or written.
pub fn make_all(dir: &Path, owner: u32) -> Result<Vec<File>, ImageError> {
    open_or_make_all(dir, owner, |_, _| None)
}

/// The same, but a file is not created if `original` finds it by its inode number and its former path.
///
/// # Errors
/// An image cannot be read or written.
pub fn open_or_make_all(dir: &Path, owner: u32, original: impl Fn(u64, &[u8]) -> Option<File>) -> Result<Vec<File>, ImageError> {
    let (mut files, mut provided) = (Vec::new(), Vec::new());
    let Some(remaps) = Remaps::read(dir)? else { return Ok(files) };
    let creatable = [remaps.find(|file| folder_of(&file.name)), remaps.find(folder_of_deleted)].concat();
    let is_regular = |file: &RegFile| file.mode.is_none_or(|mode| mode & libc::S_IFMT == libc::S_IFREG);
    for unnamed in remaps.find(|file| is_regular(file).then(PathBuf::new)) {
        let make = || creatable.iter().find(|other| other.number == unnamed.number)?.make(dir).and_then(executable).ok();
        let original = unnamed.image(dir).ok().and_then(|(head, _)| original(head.ino?, &unnamed.path));
        // If that is impossible CRIU makes the file, which then gets no name.
        if let Some(file) = original.or_else(make) {
            provided.push((unnamed, format!("/proc/{owner}/fd/{}", file.as_raw_fd()).into()));
            files.push(file);
        }
    }
    remaps.provide(&provided)?;
    Ok(files)
}

/// The kernel runs no program that is open for writing.
fn executable(file: File) -> io::Result<File> {
    let is_program = file.metadata()?.permissions().mode() & 0o111 != 0;
    Ok(if is_program { File::open(mosix_sys::fd_table::link(file.as_raw_fd())).unwrap_or(file) } else { file })
}

impl Remaps {
    /// `None` if all files have names.
    fn read(dir: &Path) -> Result<Option<Self>, ImageError> {
        let remaps = remaps(dir)?;
        Ok(if remaps.is_empty() { None } else { Some(Self { remaps, files: Records::files(dir)? }) })
    }

    /// `folder` says where a file is to be made, if at all.
    fn find(&self, folder: impl Fn(&RegFile) -> Option<PathBuf>) -> Vec<Unnamed> {
        let unnamed = |file: &RegFile| {
            let number = self.remaps.iter().find(|remap| remap.orig_id == file.id && is_ghost(remap))?.remap_id;
            Some((number, Unnamed { number, folder: folder(file)?, path: file.name.clone() }))
        };
        self.files.regular().filter_map(unnamed).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Has the restore open these files by other paths.
    fn provide(mut self, provided: &[(Unnamed, PathBuf)]) -> Result<(), ImageError> {
        let path_of = |remap: &RemapFilePath| {
            provided.iter().find(|(file, _)| is_ghost(remap) && remap.remap_id == file.number).map(|(_, path)| path)
        };
        for file in self.files.edit_regular() {
            if let Some(path) = self.remaps.iter().find(|remap| remap.orig_id == file.id).and_then(path_of) {
                file.name = path.as_os_str().as_bytes().to_vec();
                // The path is a link of `/proc`.
                file.flags &= !libc::O_NOFOLLOW.cast_unsigned();
            }
        }
        self.remaps.edit().retain(|remap| path_of(remap).is_none());
        self.files.save().and_then(|()| self.remaps.save())
    }
}

/// Each says that a file of `files.img` is opened by another one.
fn remaps(dir: &Path) -> Result<Records<RemapFilePath>, ImageError> {
    Records::read_optional(dir.join("remap-fpath.img"), Kind::RemapPath)
}

/// Whether that other file is made from the images.
fn is_ghost(remap: &RemapFilePath) -> bool {
    remap.remap_type() == RemapType::Ghost
}

/// `None` unless it is a regular file that had a name.
fn folder_of_deleted(file: &RegFile) -> Option<PathBuf> {
    let had_name = folder_of(&file.name).is_none() && file.mode.is_some_and(|mode| mode & libc::S_IFMT == libc::S_IFREG);
    Path::new(OsStr::from_bytes(&file.name)).parent().filter(|_| had_name).map(Path::to_owned)
}

/// The kernel calls a file without a name by its number, `/tmp/#1234`, or on FUSE by a slash, `/tmp//`. `None`: this one had a name.
fn folder_of(name: &[u8]) -> Option<PathBuf> {
    let path = Path::new(OsStr::from_bytes(name));
    if name.ends_with(b"//") {
        return Some(path.to_owned());
    }
    let number = path.file_name()?.as_bytes().strip_prefix(b"#")?;
    let is_number = !number.is_empty() && number.iter().all(u8::is_ascii_digit);
    is_number.then(|| path.parent().map(Path::to_owned)).flatten()
}

impl Unnamed {
    /// The head of its image in `dir`, and the rest: its contents, in chunks if it is long.
    fn image(&self, dir: &Path) -> io::Result<(GhostFile, File)> {
        let mut image = File::open(dir.join(format!("ghost-file-{:x}.img", self.number)))?;
        for magic in Kind::GhostFile.magics() {
            if word(&mut image)? != Some(magic) {
                return Err(io::Error::other("not an image of a file"));
            }
        }
        Ok((record(&mut image)?.ok_or(io::ErrorKind::UnexpectedEof)?, image))
    }

    /// Makes it from the images in `dir`, as it was.
    ///
    /// # Errors
    /// Its folder is missing, or on a file system that has no such files; or the image is malformed.
    fn make(&self, dir: &Path) -> io::Result<File> {
        let (head, mut image) = self.image(dir)?;
        let create = || OpenOptions::new().read(true).write(true).custom_flags(libc::O_TMPFILE).mode(0o600).open(&self.folder);
        let mut file = match create() {
            // Root has no ID on a file system that a container has mounted.
            Err(error) if error.raw_os_error() == Some(libc::EOVERFLOW) => mosix_sys::user::run_as((head.uid, head.gid), &[], create)?,
            created => created,
        }?;
        if head.chunks() {
            file.set_len(head.size.ok_or(io::ErrorKind::InvalidData)?)?;
            while let Some(GhostChunk { len: bytes, off: offset }) = record(&mut image)? {
                file.seek(SeekFrom::Start(offset))?;
                if io::copy(&mut (&image).take(bytes), &mut file)? != bytes {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
        } else {
            io::copy(&mut image, &mut file)?;
        }
        fchown(&file, Some(head.uid), Some(head.gid))?;
        file.set_permissions(Permissions::from_mode(head.mode & 0o7777))?;
        if let Some(Timeval { tv_sec: seconds, tv_usec: microseconds }) = head.mtim {
            file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds) + Duration::from_micros(microseconds))?;
        }
        Ok(file)
    }
}

/// The next record; `None` at the end.
fn record<M: Message + Default>(image: &mut File) -> io::Result<Option<M>> {
    let Some(length) = word(image)? else { return Ok(None) };
    if length > MAX_HEAD_BYTES {
        return Err(io::Error::other(format!("a record of {length} bytes is too long")));
    }
    let mut bytes = vec![0; length as usize];
    image.read_exact(&mut bytes)?;
    M::decode(bytes.as_slice()).map(Some).map_err(io::Error::other)
}

fn word(image: &mut File) -> io::Result<Option<u32>> {
    let mut bytes = [0; 4];
    match image.read_exact(&mut bytes) {
        Ok(()) => Ok(Some(u32::from_le_bytes(bytes))),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::images::file::{self, Builder};
    use crate::images::records::regular_entry;

    #[test]
    fn only_what_never_had_a_name_is_made_anew() {
        let dir = tempfile::tempdir().unwrap();
        let regular = |id, name: &str, flags| RegFile { id, flags, pos: 9, name: name.into(), size: Some(5), ..RegFile::default() };
        let files = [(1, "/tmp/#77"), (2, "/tmp/#77"), (3, "/tmp/x"), (4, "/tmp/#5x"), (5, "/tmp/#6")];
        let files = files.map(|(id, name)| regular_entry(regular(id, name, libc::O_NOFOLLOW as u32 | 2)));
        file::write(&dir.path().join("files.img"), Kind::Files, &files).unwrap();
        assert!(Remaps::read(dir.path()).unwrap().is_none());
        let remap = |orig_id, remap_id| RemapFilePath { orig_id, remap_id, remap_type: Some(RemapType::Ghost.into()) };
        file::write(&dir.path().join("remap-fpath.img"), Kind::RemapPath, &[remap(1, 8), remap(2, 8), remap(3, 9), remap(4, 10)]).unwrap();
        let images = Remaps::read(dir.path()).unwrap().unwrap();
        let found = images.find(|file| folder_of(&file.name));
        assert!(matches!(&found[..], [Unnamed { number: 8, folder, .. }] if folder == Path::new("/tmp")), "{found:?}");
        images.provide(&[(found[0].clone(), "/proc/1/fd/7".into())]).unwrap();
        assert_eq!(remaps(dir.path()).unwrap()[..], [remap(3, 9), remap(4, 10)]);
        let changed = Records::files(dir.path()).unwrap();
        assert_eq!(changed[..2], [1, 2].map(|id| regular_entry(regular(id, "/proc/1/fd/7", 2))));
        assert_eq!(changed[2..], files[2..]);
    }

    #[test]
    fn contents_and_owner_come_from_the_image() {
        let dir = tempfile::tempdir().unwrap();
        let owner = std::fs::metadata(dir.path()).unwrap();
        let head = |chunks: Option<bool>| {
            let (mtim, size) = (Some(Timeval { tv_sec: 1000, tv_usec: 5 }), chunks.map(|_| 20_000));
            GhostFile { uid: owner.uid(), gid: owner.gid(), mode: 0o100640, mtim, chunks, size, ..GhostFile::default() }
        };
        let make = |number: u32, parts: &[Vec<u8>]| {
            std::fs::write(dir.path().join(format!("ghost-file-{number:x}.img")), parts.concat()).unwrap();
            Unnamed { number, folder: dir.path().into(), path: Vec::new() }.make(dir.path())
        };
        let begin = |head: GhostFile| {
            let mut image = Builder::new(Kind::GhostFile);
            image.add(&head);
            image.finish()
        };
        let framed = |piece: GhostChunk| {
            let bytes = piece.encode_to_vec();
            [(bytes.len() as u32).to_le_bytes().to_vec(), bytes].concat()
        };
        let mut short = match make(10, &[begin(head(None)), b"short".to_vec()]) {
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => return println!("skipped: no such files here"),
            file => file.unwrap(),
        };
        let found = short.metadata().unwrap();
        assert_eq!((found.nlink(), found.mode(), found.mtime(), found.len()), (0, 0o100640, 1000, 5));
        let mut text = String::new();
        short.rewind().unwrap();
        short.read_to_string(&mut text).unwrap();
        assert_eq!(text, "short");
        let piece = framed(GhostChunk { len: 3, off: 15_000 });
        let long = make(11, &[begin(head(Some(true))), piece.clone(), b"end".to_vec()]).unwrap();
        let mut end = [0; 4];
        std::os::unix::fs::FileExt::read_exact_at(&long, &mut end, 14_999).unwrap();
        assert_eq!((&end, long.metadata().unwrap().len()), (b"\0end", 20_000));
        assert!(make(12, &[begin(head(Some(true))), piece, b"e".to_vec()]).is_err(), "cut off");
        // As the program does it.
        let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&long));
        nix::unistd::linkat(
            nix::fcntl::AT_FDCWD,
            path.as_str(),
            nix::fcntl::AT_FDCWD,
            &dir.path().join("named"),
            nix::fcntl::AtFlags::AT_SYMLINK_FOLLOW,
        )
        .unwrap();
        assert_eq!(std::fs::metadata(dir.path().join("named")).unwrap().len(), 20_000);
    }
}
