//! Books the CPU time of guests' cgroups in a spool file, which `mosixd` empties.
//!
//! A guest's cgroup has an extended attribute with its account and what has been booked of it. So any process can book the rest, and a
//! restart of `mosixd` or the death of a shim loses nothing. A lock on the spool file serializes that.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use rustix::fs::{XattrFlags, getxattr, setxattr};

/// Its value is `BOOKED_US UID HOME SPOOL`.
const ATTRIBUTE: &str = "user.mosix.account";
/// Nothing is added to a spool file of this size.
const MAX_SPOOL_BYTES: u64 = 16 << 20;

/// A line of the spool file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Booking {
    /// When it was made, in seconds since 1970.
    pub time_s: u64,
    /// The guest's user.
    pub uid: u32,
    /// The guest's home.
    pub home: String,
    /// CPU time since its last booking.
    pub cpu_us: u64,
}

impl Booking {
    /// `None` for an incomplete line.
    pub fn parse(line: &str) -> Option<Self> {
        let [time_s, cpu_us, uid, home] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        Some(Self { time_s: time_s.parse().ok()?, uid: uid.parse().ok()?, home: home.to_owned(), cpu_us: cpu_us.parse().ok()? })
    }
}

/// The spool file of a node.
pub fn spool(state_dir: &Path) -> PathBuf {
    state_dir.join("usage.spool")
}

/// Opens a spool file for reading and appending, and waits for its lock.
///
/// # Errors
/// From open(2) or flock(2).
pub fn lock(spool: &Path) -> io::Result<File> {
    let file = File::options().read(true).append(true).create(true).mode(0o600).open(spool)?;
    file.lock().map(|()| file)
}

/// Names the account of a new cgroup.
///
/// # Errors
/// From setxattr(2).
pub fn open_account(cgroup: &Path, uid: u32, home: &str, state_dir: &Path) -> io::Result<()> {
    let value = format!("0 {uid} {home} {}", std::path::absolute(spool(state_dir))?.display());
    Ok(setxattr(cgroup, ATTRIBUTE, value.as_bytes(), XattrFlags::empty())?)
}

/// The booked time of a cgroup, and the rest of its attribute.
fn account(cgroup: &Path) -> Option<(u64, String)> {
    let mut value = [0; 4096];
    let length = getxattr(cgroup, ATTRIBUTE, &mut value).ok()?;
    let (booked_us, rest) = str::from_utf8(&value[..length]).ok()?.split_once(' ')?;
    Some((booked_us.parse().ok()?, rest.to_owned()))
}

/// Books what a cgroup has used since its last booking. Does nothing if it has no account.
///
/// # Errors
/// The spool file cannot be written, or the cgroup has just been removed.
pub fn book(cgroup: &Path) -> io::Result<()> {
    let Some((_, rest)) = account(cgroup) else { return Ok(()) };
    let [uid, home, spool] = rest.splitn(3, ' ').collect::<Vec<_>>()[..] else { return Ok(()) };
    let mut spool = lock(Path::new(spool))?;
    let statistics = fs::read_to_string(cgroup.join("cpu.stat"))?;
    let used_us = statistics.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse::<u64>().ok());
    let Some((used_us, (booked_us, _))) = used_us.zip(account(cgroup)).filter(|(used_us, (booked_us, _))| used_us > booked_us) else {
        return Ok(());
    };
    if spool.metadata()?.len() >= MAX_SPOOL_BYTES {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    spool.write_all(format!("{now_s} {} {uid} {home}\n", used_us - booked_us).as_bytes())?;
    Ok(setxattr(cgroup, ATTRIBUTE, format!("{used_us} {rest}").as_bytes(), XattrFlags::empty())?)
}
