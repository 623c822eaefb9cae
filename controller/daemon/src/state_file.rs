//! JSON files that outlive the daemon, and are replaced as a whole.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;

use anyhow::{Context, Result, bail};
use mosix_sys::durable;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A larger file is none of ours.
const MAX_BYTES: u64 = 16 << 20;

/// What the daemon before has written; `None` if there was none. `version` is that of the content: it rises when an older daemon would misunderstand it.
///
/// # Errors
/// The file cannot be read or understood. It must not be written then: somebody may want to repair it.
pub(crate) fn load<T: DeserializeOwned>(path: &Path, version: u32) -> Result<Option<T>> {
    /// Readable whatever the rest looks like.
    #[derive(Deserialize)]
    struct Head {
        version: u32,
    }
    let mut text = Vec::new();
    match File::open(path) {
        Ok(file) => file.take(MAX_BYTES + 1).read_to_end(&mut text)?,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    if text.len() as u64 > MAX_BYTES {
        bail!("the file is larger than {MAX_BYTES} bytes");
    }
    let head: Head = serde_json::from_slice(&text)?;
    if head.version != version {
        bail!("the file has version {}, but this daemon supports version {version}", head.version);
    }
    Ok(Some(serde_json::from_slice(&text)?))
}

/// Replaces the file. After a failure, or a loss of power, the old one is there.
///
/// # Errors
/// The disk is full, or cannot be written.
pub(crate) fn save(path: &Path, content: &impl Serialize) -> Result<()> {
    durable::replace(path, &serde_json::to_vec_pretty(content)?).with_context(|| format!("cannot write {}", path.display()))
}

/// This run of the machine, to which process numbers belong.
pub(crate) fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}
