//! Files that never had a name, and may still get one: programs write a result into such a file (O_TMPFILE), and show it when it is complete (linkat(2)).
//!
//! CRIU makes it again as it does with deleted files: under a name, which it then removes. But the kernel gives no new name to a file that has lost one. So the
//! restoring side makes these files itself ([`Unnamed::make`]), and has CRIU open them where they are ([`provide`]).
//!
//! Deleted files are made in the same way ([`find_deleted`]). Otherwise their old names would exist again for a moment, and CRIU's temporary names would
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

use super::ImageError;
use super::file::{Builder, Image, Kind};
use super::messages::RegFile;

/// `REMAP_TYPE__GHOST`: what it is opened by is made from the images.
const GHOST: i32 = 1;
/// Longest description of a file or of a piece of it.
const MAX_HEAD_BYTES: u32 = 16 << 10;

/// One of these files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unnamed {
    /// CRIU's number of it.
    number: u32,
    /// Where it was made, and will be named.
    folder: PathBuf,
    /// By which it was open.
    path: Vec<u8>,
}

/// That a file of `files.img` is opened by another one.
#[derive(Clone, Copy, PartialEq, Message)]
struct Remap {
    #[prost(uint32, required, tag = "1")]
    file: u32,
    #[prost(uint32, required, tag = "2")]
    by: u32,
    #[prost(int32, optional, tag = "3")]
    kind: Option<i32>,
}

/// A record of `files.img`, whole if it is a regular file's.
#[derive(Clone, PartialEq, Message)]
struct FileRecord {
    #[prost(int32, required, tag = "1")]
    kind: i32,
    #[prost(uint32, required, tag = "2")]
    id: u32,
    #[prost(bytes = "vec", optional, tag = "3")]
    file: Option<Vec<u8>>,
}

/// What replaces fields of the file: of two values of a field the last one counts.
#[derive(Clone, PartialEq, Message)]
struct Moved {
    #[prost(uint32, required, tag = "2")]
    flags: u32,
    #[prost(bytes = "vec", required, tag = "6")]
    name: Vec<u8>,
}

/// `ghost-file-N.img` begins with this. Its contents follow, in [`Piece`]s if it is long.
#[derive(Clone, PartialEq, Message)]
struct Head {
    #[prost(uint32, required, tag = "1")]
    uid: u32,
    #[prost(uint32, required, tag = "2")]
    gid: u32,
    #[prost(uint32, required, tag = "3")]
    mode: u32,
    #[prost(uint64, optional, tag = "5")]
    inode: Option<u64>,
    #[prost(message, optional, tag = "8")]
    modified: Option<Time>,
    #[prost(bool, optional, tag = "9")]
    in_pieces: Option<bool>,
    #[prost(uint64, optional, tag = "10")]
    bytes: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Time {
    #[prost(uint64, required, tag = "1")]
    seconds: u64,
    #[prost(uint64, required, tag = "2")]
    microseconds: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Piece {
    #[prost(uint64, required, tag = "1")]
    bytes: u64,
    #[prost(uint64, required, tag = "2")]
    offset: u64,
}

/// Those in the image folder `dir`.
///
/// # Errors
/// An image cannot be read.
pub fn find(dir: &Path) -> Result<Vec<Unnamed>, ImageError> {
    find_by(dir, |file| folder_of(&file.name))
}

/// The regular files in the image folder `dir` that had a name.
///
/// # Errors
/// An image cannot be read.
pub fn find_deleted(dir: &Path) -> Result<Vec<Unnamed>, ImageError> {
    find_by(dir, |file| {
        let had_name = folder_of(&file.name).is_none() && file.mode.is_some_and(|mode| mode & libc::S_IFMT == libc::S_IFREG);
        Path::new(OsStr::from_bytes(&file.name)).parent().filter(|_| had_name).map(Path::to_owned)
    })
}

/// The IDs of the files in `files.img` whose contents are in the images, because they have no name.
///
/// # Errors
/// An image cannot be read.
pub fn ids(dir: &Path) -> Result<Vec<u32>, ImageError> {
    Ok(remaps(dir)?.iter().filter(|remap| remap.kind == Some(GHOST)).map(|remap| remap.file).collect())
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
    let creatable = [find(dir)?, find_deleted(dir)?].concat();
    let is_regular = |file: &RegFile| file.mode.is_none_or(|mode| mode & libc::S_IFMT == libc::S_IFREG);
    for unnamed in find_by(dir, |file| is_regular(file).then(PathBuf::new))? {
        let make = || creatable.iter().find(|other| other.number == unnamed.number)?.make(dir).and_then(executable).ok();
        let original = unnamed.image(dir).ok().and_then(|(head, _)| original(head.inode?, &unnamed.path));
        // If that is impossible CRIU makes the file, which then gets no name.
        if let Some(file) = original.or_else(make) {
            provided.push((unnamed, format!("/proc/{owner}/fd/{}", file.as_raw_fd()).into()));
            files.push(file);
        }
    }
    provide(dir, &provided)?;
    Ok(files)
}

/// The kernel runs no program that is open for writing.
fn executable(file: File) -> io::Result<File> {
    let is_program = file.metadata()?.permissions().mode() & 0o111 != 0;
    Ok(if is_program { File::open(mosix_sys::fd_table::link(file.as_raw_fd())).unwrap_or(file) } else { file })
}

/// `folder` says where a file is to be made, if at all.
fn find_by(dir: &Path, folder: impl Fn(&RegFile) -> Option<PathBuf>) -> Result<Vec<Unnamed>, ImageError> {
    let remaps = remaps(dir)?;
    if remaps.is_empty() {
        return Ok(Vec::new());
    }
    let mut found: BTreeMap<u32, Unnamed> = BTreeMap::new();
    let mut image = Image::open(&dir.join("files.img"), Kind::Files)?;
    while let Some(FileRecord { id, file, .. }) = image.record()? {
        let number = remaps.iter().find(|remap| remap.file == id && remap.kind == Some(GHOST)).map(|remap| remap.by);
        let (Some(number), Some(file)) = (number, file) else { continue };
        let file = RegFile::decode(file.as_slice()).map_err(|error| image.malformed(error.to_string()))?;
        found.extend(folder(&file).map(|folder| (number, Unnamed { number, folder, path: file.name })));
    }
    Ok(found.into_values().collect())
}

fn remaps(dir: &Path) -> Result<Vec<Remap>, ImageError> {
    let path = dir.join("remap-fpath.img");
    // CRIU writes it when there is something to write.
    if !path.exists() {
        return Ok(Vec::new());
    }
    let (mut image, mut remaps) = (Image::open(&path, Kind::RemapPath)?, Vec::new());
    while let Some(remap) = image.record()? {
        remaps.push(remap);
    }
    Ok(remaps)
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
    /// The head of its image in `dir`, and the rest.
    fn image(&self, dir: &Path) -> io::Result<(Head, File)> {
        let mut image = File::open(dir.join(format!("ghost-file-{:x}.img", self.number)))?;
        for magic in Kind::GhostFile.magics() {
            if word(&mut image)? != Some(*magic) {
                return Err(io::Error::other("not an image of a file"));
            }
        }
        Ok((record(&mut image)?.ok_or(io::ErrorKind::UnexpectedEof)?, image))
    }

    /// Makes it from the images in `dir`, as it was.
    ///
    /// # Errors
    /// Its folder is missing, or on a file system that has no such files; or the image is malformed.
    pub fn make(&self, dir: &Path) -> io::Result<File> {
        let (head, mut image) = self.image(dir)?;
        let create = || OpenOptions::new().read(true).write(true).custom_flags(libc::O_TMPFILE).mode(0o600).open(&self.folder);
        let mut file = match create() {
            // Root has no ID on a file system that a container has mounted.
            Err(error) if error.raw_os_error() == Some(libc::EOVERFLOW) => mosix_sys::user::run_as((head.uid, head.gid), &[], create)?,
            created => created,
        }?;
        if head.in_pieces == Some(true) {
            file.set_len(head.bytes.ok_or(io::ErrorKind::InvalidData)?)?;
            while let Some(Piece { bytes, offset }) = record(&mut image)? {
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
        if let Some(Time { seconds, microseconds }) = head.modified {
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

/// Has the restore from `dir` open these files by other paths.
///
/// # Errors
/// An image cannot be read or written.
pub fn provide(dir: &Path, files: &[(Unnamed, PathBuf)]) -> Result<(), ImageError> {
    if files.is_empty() {
        return Ok(());
    }
    let path_of = |remap: &Remap| files.iter().find(|(file, _)| remap.kind == Some(GHOST) && remap.by == file.number).map(|(_, path)| path);
    let remaps = remaps(dir)?;
    let path = dir.join("files.img");
    let (mut image, mut changed) = (Image::open(&path, Kind::Files)?, Builder::new(Kind::Files));
    while let Some(record) = image.raw_record()? {
        let record = record.to_vec();
        let decoded = FileRecord::decode(record.as_slice()).map_err(|error| image.malformed(error.to_string()))?;
        let place = remaps.iter().find(|remap| remap.file == decoded.id).and_then(path_of);
        let (Some(place), Some(file)) = (place, &decoded.file) else {
            changed.add_raw(&record);
            continue;
        };
        let flags = RegFile::decode(file.as_slice()).map_err(|error| image.malformed(error.to_string()))?.flags;
        // The path is a link of `/proc`.
        let flags = flags & !libc::O_NOFOLLOW.cast_unsigned();
        let change = Moved { flags, name: place.as_os_str().as_bytes().to_vec() };
        changed.add(&FileRecord { file: Some([file.as_slice(), &change.encode_to_vec()].concat()), ..decoded });
    }
    changed.write(&path)?;
    let mut left = Builder::new(Kind::RemapPath);
    remaps.iter().filter(|remap| path_of(remap).is_none()).for_each(|remap| left.add(remap));
    left.write(&dir.join("remap-fpath.img"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn write(path: &Path, kind: Kind, records: &[impl Message]) {
        let mut image = Builder::new(kind);
        records.iter().for_each(|record| image.add(record));
        image.write(path).unwrap();
    }

    #[test]
    fn only_what_never_had_a_name_is_made_anew() {
        let dir = tempfile::tempdir().unwrap();
        let record = |id: u32, name: &str| {
            let file = RegFile { id, flags: libc::O_NOFOLLOW as u32 | 2, pos: 9, name: name.into(), size: Some(5), mode: None };
            // With a field that this version does not know.
            FileRecord { kind: 1, id, file: Some([file.encode_to_vec(), vec![0xf8, 0x07, 0x2a]].concat()) }
        };
        let files = [record(1, "/tmp/#77"), record(2, "/tmp/#77"), record(3, "/tmp/x"), record(4, "/tmp/#5x"), record(5, "/tmp/#6")];
        write(&dir.path().join("files.img"), Kind::Files, &files);
        assert_eq!(find(dir.path()).unwrap(), []);
        let remap = |file, by| Remap { file, by, kind: Some(GHOST) };
        write(&dir.path().join("remap-fpath.img"), Kind::RemapPath, &[remap(1, 8), remap(2, 8), remap(3, 9), remap(4, 10)]);
        let found = find(dir.path()).unwrap();
        assert!(matches!(&found[..], [Unnamed { number: 8, folder, .. }] if folder == Path::new("/tmp")), "{found:?}");
        provide(dir.path(), &[(found[0].clone(), "/proc/1/fd/7".into())]).unwrap();
        assert_eq!(remaps(dir.path()).unwrap(), [remap(3, 9), remap(4, 10)]);
        let mut image = Image::open(&dir.path().join("files.img"), Kind::Files).unwrap();
        for (id, name, flags) in [(1, "/proc/1/fd/7", 2), (2, "/proc/1/fd/7", 2), (3, "/tmp/x", libc::O_NOFOLLOW as u32 | 2)] {
            let file = image.record::<FileRecord>().unwrap().unwrap().file.unwrap();
            assert!(file.windows(3).any(|field| field == [0xf8, 0x07, 0x2a]), "the unknown field");
            let file = RegFile::decode(file.as_slice()).unwrap();
            assert_eq!((file.id, file.name.as_slice(), file.flags, file.pos), (id, name.as_bytes(), flags, 9));
        }
    }

    #[test]
    fn contents_and_owner_come_from_the_image() {
        let dir = tempfile::tempdir().unwrap();
        let owner = std::fs::metadata(dir.path()).unwrap();
        let head = |in_pieces: Option<bool>| {
            let modified = Some(Time { seconds: 1000, microseconds: 5 });
            Head { uid: owner.uid(), gid: owner.gid(), mode: 0o100640, inode: None, modified, in_pieces, bytes: in_pieces.map(|_| 20_000) }
        };
        let make = |number: u32, parts: &[Vec<u8>]| {
            std::fs::write(dir.path().join(format!("ghost-file-{number:x}.img")), parts.concat()).unwrap();
            Unnamed { number, folder: dir.path().into(), path: Vec::new() }.make(dir.path())
        };
        let begin = |head: Head| {
            let mut image = Builder::new(Kind::GhostFile);
            image.add(&head);
            image.finish()
        };
        let framed = |piece: Piece| {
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
        let piece = framed(Piece { bytes: 3, offset: 15_000 });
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
