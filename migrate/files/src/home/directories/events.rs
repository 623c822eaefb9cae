//! Parses the events of a fanotify group that reports file handles and names.

use crate::sys;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Event<'a> {
    pub(super) mask: u64,
    pub(super) thread: i32,
    /// File system IDs with file handles, each with a name if it is the folder in which that is.
    pub(super) objects: Vec<(&'a [u8], &'a [u8])>,
}

/// `struct fanotify_event_metadata`, each followed by `struct fanotify_event_info_fid`s.
pub(super) fn reported(mut bytes: &[u8]) -> impl Iterator<Item = Event<'_>> {
    std::iter::from_fn(move || {
        let length = number::<4>(bytes, 0).map(u32::from_ne_bytes)? as usize;
        let event = bytes.get(..length)?;
        let head = usize::from(number::<2>(event, 6).map(u16::from_ne_bytes)?);
        let mask = number::<8>(event, 8).map(u64::from_ne_bytes)?;
        let thread = number::<4>(event, 20).map(i32::from_ne_bytes)?;
        bytes = &bytes[length..];
        Some(Event { mask, thread, objects: objects(event.get(head..).unwrap_or_default()) })
    })
}

fn objects(mut records: &[u8]) -> Vec<(&[u8], &[u8])> {
    /// Type, length, and the file system's number.
    const HEAD: usize = 12;
    const SYSTEM: usize = 4;
    let mut objects = Vec::new();
    while let Some(length) = number::<2>(records, 2).map(|length| usize::from(u16::from_ne_bytes(length))).filter(|length| *length >= HEAD)
    {
        let Some(record) = records.get(..length) else { break };
        records = &records[length..];
        let Some(handle) = record.get(HEAD..).and_then(sys::whole_handle) else { continue };
        let has_name = record.first() == Some(&libc::FAN_EVENT_INFO_TYPE_DFID_NAME);
        let name = record.get(HEAD + handle.len()..).filter(|_| has_name).unwrap_or_default();
        let name = name.split(|byte| *byte == 0).next().unwrap_or_default();
        // So the kernel calls the folder itself.
        objects.push((&record[SYSTEM..HEAD + handle.len()], if name == b"." { &[] } else { name }));
    }
    objects
}

fn number<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at + N)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_events_are_none() {
        for length in 0..200 {
            assert!(reported(&vec![0xff; length]).count() == 0 && reported(&vec![0; length]).count() == 0);
        }
        assert!(objects(&[2, 0, 60, 0, 1]).is_empty());
    }
}
