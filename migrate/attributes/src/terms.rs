//! What home decides for a group when it leaves. It travels beside the images to each holder, whose agent enforces it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use mosix_model::Features;
use serde::{Deserialize, Serialize};

/// In the image directory: JSON.
const FILE: &str = "terms";

/// The default, which is that of an older home, restricts nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Terms {
    /// Home filters incoming packets, so a socket that other machines can reach needs a recall.
    pub filters_incoming: bool,
    /// The CPU features that glibc may choose in new programs.
    pub allowed: Option<Features>,
    /// Further features of home's CPU, which a holder may lack. Code that contains them needs a recall.
    pub withheld: Features,
}

impl Terms {
    /// Writes them to a directory.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store(&self, dir: &Path) -> io::Result<()> {
        if *self == Self::default() { Ok(()) } else { fs::write(dir.join(FILE), serde_json::to_vec(self)?) }
    }

    /// Reads them from there.
    ///
    /// # Errors
    /// The file exists, and cannot be read.
    pub fn load(dir: &Path) -> io::Result<Self> {
        match fs::read(dir.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            text => Ok(serde_json::from_slice(&text?)?),
        }
    }
}
