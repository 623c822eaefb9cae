//! The clocks of TCP connections, as images have them.
//!
//! Each packet of a connection tells its sender's time, and a peer drops what is older than what it has seen. CRIU has the copy go on with the time of the dump.
//! But the original, which may still be needed, can say something after that (at the least a probe, when CRIU lets go of it): the first packets of the copy would be
//! dropped, and come again only after a second.

use std::fs;
use std::path::Path;

use super::ImageError;
use super::file::{Builder, Image, Kind};
use super::messages::TcpStream;

/// Puts the clocks of all connections in the image folder `dir` forward by so many milliseconds.
///
/// # Errors
/// An image cannot be read or written, or is none.
pub fn put_forward(dir: &Path, by_ms: u32) -> Result<(), ImageError> {
    // Listed first, because a listing may show a replaced file again.
    let entries: Vec<_> = fs::read_dir(dir).map_err(|source| ImageError::Io { path: dir.to_owned(), source })?.flatten().collect();
    for entry in entries {
        if entry.file_name().to_str().is_some_and(|name| name.starts_with("tcp-stream-") && name.ends_with(".img")) {
            let (mut image, mut later) = (Image::open(&entry.path(), Kind::TcpStream)?, Builder::new(Kind::TcpStream));
            let stream: TcpStream = image.record()?.ok_or_else(|| image.malformed("no record".into()))?;
            // A connection without timestamps has no clock.
            later.add(&TcpStream { timestamp: stream.timestamp.map(|then| then.wrapping_add(by_ms)), ..stream });
            later.add_data(image.rest());
            later.write(&entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_time_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tcp-stream-1f.img");
        let later = |image: &[u8]| {
            fs::write(&path, image).unwrap();
            put_forward(dir.path(), 27).ok().map(|()| fs::read(&path).unwrap())
        };
        let image = |timestamp| {
            let mut image = Builder::new(Kind::TcpStream);
            image.add(&TcpStream { inq_len: 3, timestamp, ..TcpStream::default() });
            image.add_data(b"abc");
            image.finish()
        };
        assert_eq!(later(&image(Some(100))), Some(image(Some(127))));
        assert_eq!(later(&image(None)), Some(image(None)));
        assert_eq!([8, 13].map(|length| later(&image(None)[..length])), [None, None]);
    }
}
