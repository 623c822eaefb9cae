//! Operations on pipes, named pipes and sockets. Data may take time between nodes, so a receiver waits for what it was promised.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{Shutdown, shutdown};
use nix::sys::stat::Mode;

use crate::worker::{Outcome, Worker, data, done, number, seen, summary};

/// A path, or with `@` in front an abstract name that belongs to the working directory.
fn address(name: &str) -> io::Result<SocketAddr> {
    match name.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(summary(std::env::current_dir()?.join(name).as_os_str().as_bytes())),
        None => SocketAddr::from_pathname(name),
    }
}

fn readable(file: &File, wait: Duration) -> io::Result<&File> {
    let limit = PollTimeout::try_from(wait).unwrap_or(PollTimeout::MAX);
    if poll(&mut [PollFd::new(file.as_fd(), PollFlags::POLLIN)], limit)? == 0 { Err(io::ErrorKind::TimedOut.into()) } else { Ok(file) }
}

pub(crate) fn connect(worker: &mut Worker, words: &[&str]) -> Outcome {
    match *words {
        ["pipe", from, to] => {
            let (reader, writer) = io::pipe()?;
            worker.keep(from, reader);
            worker.keep(to, writer);
        }
        ["mkfifo", name] => nix::unistd::mkfifo(name, Mode::S_IRWXU)?,
        ["listen", slot, name] => worker.keep(slot, UnixListener::bind_addr(&address(name)?)?),
        ["connect", slot, name] => worker.keep(slot, UnixStream::connect_addr(&address(name)?)?),
        ["accept", slot, listener] => {
            let listener = UnixListener::from(readable(worker.file(listener)?, worker.wait)?.as_fd().try_clone_to_owned()?);
            worker.keep(slot, listener.accept()?.0);
        }
        ["tcp-listen", slot] => {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            let port = listener.local_addr()?.port();
            worker.keep(slot, listener);
            return seen(port);
        }
        // The parent adds the port.
        ["tcp-connect", slot, port] => {
            worker.keep(slot, TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, number(port)?).into(), worker.wait)?);
        }
        ["tcp-accept", slot, listener] => {
            let listener = TcpListener::from(readable(worker.file(listener)?, worker.wait)?.as_fd().try_clone_to_owned()?);
            let (stream, peer) = listener.accept()?;
            worker.keep(slot, stream);
            return seen(peer.ip());
        }
        _ => return Ok(None),
    }
    done(())
}

pub(crate) fn transfer(worker: &mut Worker, words: &[&str]) -> Outcome {
    match *words {
        ["send", slot, length, salt] => seen(worker.file(slot)?.write(&data(length, salt)?)?),
        // Reads so many bytes, or up to the end of the stream.
        ["receive", slot, length] => {
            let (mut bytes, mut count) = (vec![0; number::<u16>(length)?.into()], 0);
            while count < bytes.len() {
                match readable(worker.file(slot)?, worker.wait)?.read(&mut bytes[count..])? {
                    0 => break,
                    more => count += more,
                }
            }
            seen(summary(&bytes[..count]))
        }
        ["shutdown", slot] => done(shutdown(worker.file(slot)?.as_raw_fd(), Shutdown::Write)?),
        _ => Ok(None),
    }
}
