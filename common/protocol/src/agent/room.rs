//! Room to read into. It is used again: to make 64 KiB of it for a single byte takes longer than to read that.

use std::cell::RefCell;

use super::CHUNK_BYTES;

/// Calls `read` with room for `most` bytes, and gives as many as it says that it has read.
///
/// # Errors
/// Those of `read`.
pub fn read_with<E>(most: usize, read: impl FnOnce(&mut [u8]) -> Result<usize, E>) -> Result<Vec<u8>, E> {
    thread_local!(static ROOM: RefCell<Vec<u8>> = RefCell::new(vec![0; CHUNK_BYTES]));
    ROOM.with_borrow_mut(|room| match room.get_mut(..most) {
        Some(room) => read(room).map(|count| room.get(..count).unwrap_or_default().to_vec()),
        // A large packet.
        None => {
            let mut room = vec![0; most];
            let count = read(&mut room)?;
            room.truncate(count);
            Ok(room)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_read_is_given() {
        for most in [3, CHUNK_BYTES, CHUNK_BYTES + 1] {
            let read = |room: &mut [u8]| {
                room[..2].copy_from_slice(b"ab");
                Ok::<_, ()>(if room.len() == most { 2 } else { 0 })
            };
            assert_eq!(read_with(most, read), Ok(b"ab".to_vec()));
        }
        assert_eq!(read_with(1, |_| Err::<usize, _>(5)), Err(5));
    }
}
