//! Requests that exceed a frame. The holder sends their encoding as consecutive [`What::Fragment`]s.

use crate::protocol::{Ask, CHUNK_BYTES, MAX_MESSAGE_BYTES, What};

/// Maximum size of a write that home makes with one call.
pub(crate) const MAX_WRITE_BYTES: usize = 64 << 20;

/// The fragments of an encoded [`What`].
pub(crate) fn split(encoded: &[u8]) -> impl Iterator<Item = What> {
    let pieces = encoded.chunks(CHUNK_BYTES as usize);
    let count = pieces.len();
    pieces.zip(1..).map(move |(bytes, number)| What::Fragment { bytes: bytes.to_vec(), is_last: number == count })
}

/// Reassembles the requests of one connection.
#[derive(Debug, Default)]
pub struct Fragments(Vec<u8>);

impl Fragments {
    /// Returns the request that `ask` is or completes; `None` if more fragments follow.
    ///
    /// # Errors
    /// The request is too long or malformed. The connection must be closed.
    pub fn join(&mut self, ask: Ask) -> std::io::Result<Option<Ask>> {
        let What::Fragment { bytes, is_last } = &ask.what else { return Ok(Some(ask)) };
        if self.0.len() + bytes.len() > MAX_WRITE_BYTES + MAX_MESSAGE_BYTES {
            return Err(std::io::Error::from_raw_os_error(libc::EMSGSIZE));
        }
        self.0.extend_from_slice(bytes);
        if !is_last {
            return Ok(None);
        }
        let what = postcard::from_bytes(&std::mem::take(&mut self.0)).map_err(std::io::Error::other)?;
        Ok(Some(Ask { what, ..ask }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Place;

    fn ask(what: What) -> Ask {
        Ask { id: 7, file: 3, what }
    }

    #[test]
    fn each_request_is_complete_with_its_last_fragment() {
        let mut fragments = Fragments::default();
        for length in [600_000, 700_000] {
            let what = What::Write { at: Place::End, bytes: vec![1; length] };
            let joined: Vec<_> = split(&postcard::to_stdvec(&what).unwrap()).map(|part| fragments.join(ask(part)).unwrap()).collect();
            assert!(joined == [None, None, Some(ask(what))]);
        }
    }

    #[test]
    fn endless_fragments_are_refused() {
        let (mut fragments, part) = (Fragments::default(), What::Fragment { bytes: vec![0; CHUNK_BYTES as usize], is_last: false });
        assert!((0..300).any(|_| fragments.join(ask(part.clone())).is_err()));
    }
}
