//! Chooses the next PID in the guest's namespace, through `ns_last_pid`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

pub(crate) const PATH: &str = "/proc/sys/kernel/ns_last_pid";

pub(crate) struct Cursor {
    file: File,
    /// The value from which the agent's own processes and threads get their IDs, far from those that home is about to choose.
    own: Option<Vec<u8>>,
}

impl Cursor {
    pub(crate) fn open() -> io::Result<Self> {
        Ok(Self { file: File::options().read(true).write(true).open(PATH)?, own: None })
    }

    /// The next process or thread gets `id` if that is free, whoever creates it. Fails if `id` is beyond this kernel's `pid_max`.
    pub(crate) fn steer(&mut self, id: i32) -> io::Result<()> {
        let mut text = [0; 16];
        let length = self.file.read_at(&mut text, 0)?;
        self.file.write_all_at((id - 1).to_string().as_bytes(), 0)?;
        self.own = Some(text[..length].to_vec());
        Ok(())
    }

    /// Undoes [`Self::steer`]. That fails only if `pid_max` has shrunk, and then does not matter.
    pub(crate) fn put_back(&mut self) {
        let _ = self.own.take().map(|own| self.file.write_all_at(&own, 0));
    }
}
