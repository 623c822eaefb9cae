//! Keeps emulation apart from a dump, which another process runs. CRIU cannot seize a thread that is being emulated, and an instruction that takes
//! effect at home after the dump would run again in the copy.

use std::fs::File;
use std::io::{self, ErrorKind};

use mosix_protocol::shared_memory::STAND_INS;

/// A lock on the directory of the stand-ins, until this is dropped.
#[derive(Debug)]
pub struct Pause(#[expect(dead_code, reason = "closing the file releases the lock")] File);

impl Pause {
    /// Waits for the access that is being emulated, and delays all others. `None`: the guest has no stand-ins.
    ///
    /// # Errors
    /// The directory cannot be locked.
    pub fn begin() -> io::Result<Option<Self>> {
        match File::open(STAND_INS) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            opened => opened.and_then(|directory| directory.lock().map(|()| Some(Self(directory)))),
        }
    }

    /// Delays a dump. `None`: one is in progress.
    #[must_use]
    pub fn exclude() -> Option<Self> {
        File::open(STAND_INS).ok().filter(|directory| directory.try_lock().is_ok()).map(Self)
    }
}
