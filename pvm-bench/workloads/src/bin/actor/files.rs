//! Operations on files, locks and mappings. None of them waits for another process.

use std::fs::{self, File, Metadata, Permissions, TryLockError};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};

use crate::sys::Mapping;
use crate::worker::{Outcome, Worker, data, done, number, seen, summary};

/// Opens a file; `how` has the letters `r`ead, `w`rite, `a`ppend, `c`reate, e`x`clusive, `t`runcate and `n`on-blocking.
fn open(name: &str, how: &str) -> io::Result<File> {
    let flags = [('a', libc::O_APPEND), ('c', libc::O_CREAT), ('x', libc::O_EXCL), ('t', libc::O_TRUNC), ('n', libc::O_NONBLOCK)];
    let flags = flags.into_iter().filter(|(letter, _)| how.contains(*letter)).fold(0, |all, (_, flag)| all | flag);
    File::options().read(how.contains('r')).write(how.contains('w')).custom_flags(flags).open(name)
}

pub(crate) fn status(found: &Metadata) -> String {
    // The size of a directory depends on its history.
    format!("mode {:o} links {} size {}", found.mode(), found.nlink(), if found.is_dir() { 0 } else { found.len() })
}

/// The parent replaces the words that begin with `#`.
fn identity(found: &Metadata) -> Outcome {
    seen(format!("device #d{} inode #i{}", found.dev(), found.ino()))
}

pub(crate) fn by_name(worker: &mut Worker, words: &[&str]) -> Outcome {
    match *words {
        ["open", slot, name, how] => {
            worker.keep(slot, open(name, how)?);
            done(())
        }
        ["put", name, how, length, salt] => done(open(name, how)?.write_all(&data(length, salt)?)?),
        ["cat", name] => seen(summary(&fs::read(name)?)),
        ["truncate", name, length] => done(nix::unistd::truncate(name, number(length)?)?),
        ["rename", from, to] => done(fs::rename(from, to)?),
        ["link", from, to] => done(fs::hard_link(from, to)?),
        ["symlink", target, name] => done(std::os::unix::fs::symlink(target, name)?),
        ["readlink", name] => seen(fs::read_link(name)?.display()),
        ["unlink", name] => done(fs::remove_file(name)?),
        ["mkdir", name] => done(fs::create_dir(name)?),
        ["rmdir", name] => done(fs::remove_dir(name)?),
        ["chmod", name, mode] => {
            done(fs::set_permissions(name, Permissions::from_mode(u32::from_str_radix(mode, 8).map_err(io::Error::other)?))?)
        }
        ["stat", name] => seen(status(&fs::symlink_metadata(name)?)),
        ["identity", name] => identity(&fs::symlink_metadata(name)?),
        ["list", name] => {
            let entry = |entry: io::Result<fs::DirEntry>| {
                let entry = entry?;
                Ok(format!("{}{}", entry.file_name().display(), if entry.file_type()?.is_dir() { "/" } else { "" }))
            };
            let mut names = fs::read_dir(name)?.map(entry).collect::<io::Result<Vec<_>>>()?;
            names.sort();
            seen(names.join(" "))
        }
        _ => Ok(None),
    }
}

pub(crate) fn by_descriptor(worker: &mut Worker, words: &[&str]) -> Outcome {
    let read = |length: &str, read: &dyn Fn(&mut [u8]) -> io::Result<usize>| {
        let mut bytes = vec![0; number::<u16>(length)?.into()];
        let count = read(&mut bytes)?;
        seen(summary(&bytes[..count]))
    };
    match *words {
        ["write", slot, length, salt] => seen(worker.file(slot)?.write(&data(length, salt)?)?),
        ["pwrite", slot, offset, length, salt] => seen(worker.file(slot)?.write_at(&data(length, salt)?, number(offset)?)?),
        ["read", slot, length] => read(length, &|bytes| worker.file(slot)?.read(bytes)),
        ["pread", slot, offset, length] => read(length, &|bytes| worker.file(slot)?.read_at(bytes, number(offset)?)),
        // The end of a directory depends on the file system.
        ["seek" | "tell" | "seek-end", slot, ..] if worker.file(slot)?.metadata()?.is_dir() => Err(Errno::EISDIR.into()),
        ["seek", slot, offset] => seen(worker.file(slot)?.seek(SeekFrom::Start(number(offset)?))?),
        ["skip", slot, offset] => seen(worker.file(slot)?.seek(SeekFrom::Current(number(offset)?))?),
        ["seek-end", slot] => seen(worker.file(slot)?.seek(SeekFrom::End(0))?),
        ["tell", slot] => seen(worker.file(slot)?.stream_position()?),
        ["ftruncate", slot, length] => done(worker.file(slot)?.set_len(number(length)?)?),
        ["fsync", slot] => done(worker.file(slot)?.sync_data()?),
        ["fstat", slot] => seen(status(&worker.file(slot)?.metadata()?)),
        ["fidentity", slot] => identity(&worker.file(slot)?.metadata()?),
        _ => Ok(None),
    }
}

pub(crate) fn locks(worker: &mut Worker, words: &[&str]) -> Outcome {
    let tried = |result| match result {
        Ok(()) => done(()),
        Err(TryLockError::WouldBlock) => Err(Errno::EAGAIN.into()),
        Err(TryLockError::Error(error)) => Err(error),
    };
    match *words {
        ["flock", slot, "shared"] => tried(worker.file(slot)?.try_lock_shared()),
        ["flock", slot, "exclusive"] => tried(worker.file(slot)?.try_lock()),
        ["flock", slot, "unlock"] => done(worker.file(slot)?.unlock()?),
        [verb @ ("setlk" | "ofd-setlk" | "getlk"), slot, kind, start, length] => {
            let kind = match kind {
                "shared" => libc::F_RDLCK,
                "exclusive" => libc::F_WRLCK,
                _ => libc::F_UNLCK,
            };
            let mut lock = libc::flock { l_type: kind as i16, l_whence: 0, l_start: number(start)?, l_len: number(length)?, l_pid: 0 };
            let file = worker.file(slot)?;
            match verb {
                "setlk" => done(fcntl(file, FcntlArg::F_SETLK(&lock))?),
                "ofd-setlk" => done(fcntl(file, FcntlArg::F_OFD_SETLK(&lock))?),
                _ => {
                    fcntl(file, FcntlArg::F_GETLK(&mut lock))?;
                    // The kernel may report any one of several conflicting locks.
                    seen(if i32::from(lock.l_type) == libc::F_UNLCK { "free" } else { "locked" })
                }
            }
        }
        _ => Ok(None),
    }
}

pub(crate) fn mappings(worker: &mut Worker, words: &[&str]) -> Outcome {
    let mapping = |slot: &str| worker.mappings.get(slot).ok_or(Errno::EBADF);
    match *words {
        ["map", slot, name, how] => done(worker.mappings.insert(slot.to_owned(), Mapping::new(&open(name, how)?, how.contains('w'))?)),
        ["unmap", slot] => done(worker.mappings.remove(slot).ok_or(Errno::EBADF)?),
        ["load", slot, offset, length] => seen(summary(&mapping(slot)?.load(number(offset)?, number(length)?))),
        ["store", slot, offset, length, salt] => done(mapping(slot)?.store(number(offset)?, &data(length, salt)?)?),
        ["msync", slot] => done(mapping(slot)?.sync()?),
        _ => Ok(None),
    }
}
