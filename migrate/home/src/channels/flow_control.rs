//! Flow control windows of each channel between home and the guest's holder. Window updates are batched: an update costs as much as a small
//! data message, and one per data message would be two of the four messages of a ping-pong.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use mosix_protocol::agent::{INPUT_WINDOW_BYTES, OUTPUT_WINDOW_BYTES, message_cost};

/// Windows of all channels of a group.
#[derive(Default)]
pub(super) struct FlowControl {
    /// Remaining input window of the holder. Negative if the last message exceeded it.
    room: RefCell<BTreeMap<u16, isize>>,
    /// Credit of written output that the holder has not been sent yet.
    owed: RefCell<BTreeMap<u16, usize>>,
    has_output: Cell<bool>,
}

impl FlowControl {
    /// The holder accepts `bytes` more of input.
    pub(super) fn open(&self, id: u16, bytes: usize) {
        let mut rooms = self.room.borrow_mut();
        let room = rooms.entry(id).or_default();
        *room = room.saturating_add_unsigned(bytes).min(INPUT_WINDOW_BYTES.cast_signed());
    }

    /// Remaining input window.
    pub(super) fn room(&self, id: u16) -> usize {
        self.room.borrow().get(&id).map_or(0, |room| (*room).max(0).unsigned_abs())
    }

    /// Closes the input window, because another sender uses it from now on, and returns what remained.
    pub(super) fn take_room(&self, id: u16) -> usize {
        let room = self.room(id);
        self.room.borrow_mut().remove(&id);
        room
    }

    /// Deducts a message with `length` bytes of input.
    pub(super) fn fill(&self, id: u16, length: usize) {
        if let Some(room) = self.room.borrow_mut().get_mut(&id) {
            *room = room.saturating_sub_unsigned(message_cost(length));
        }
    }

    /// The guest has a new holder, which announces its own windows.
    pub(super) fn forget_room(&self) {
        self.room.borrow_mut().clear();
    }

    /// Output that took `bytes` of the guest's credit has been written. Returns the credit to be sent to the holder now.
    pub(super) fn written(&self, id: u16, bytes: usize) -> Option<usize> {
        self.has_output.set(true);
        let mut credits = self.owed.borrow_mut();
        let owed = credits.entry(id).or_default();
        *owed += bytes;
        (*owed >= OUTPUT_WINDOW_BYTES / 4).then(|| std::mem::take(owed))
    }

    /// Whether any output has been written since the last call.
    pub(super) fn take_has_output(&self) -> bool {
        self.has_output.take()
    }

    /// Removes a closed channel; its number may be reused.
    pub(super) fn close(&self, id: u16) {
        self.room.borrow_mut().remove(&id);
        self.owed.borrow_mut().remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_ends_when_the_window_is_full() {
        let flow_control = FlowControl::default();
        assert_eq!(flow_control.room(1), 0);
        flow_control.open(1, INPUT_WINDOW_BYTES);
        let mut messages = 0;
        while flow_control.room(1) > 0 {
            flow_control.fill(1, 0);
            messages += 1;
        }
        assert!((2..=INPUT_WINDOW_BYTES).contains(&messages));
        flow_control.open(1, 1);
        assert_eq!(flow_control.room(1), 1);
    }

    #[test]
    fn the_guest_can_always_write_when_nothing_is_under_way() {
        let (flow_control, mut credit) = (FlowControl::default(), OUTPUT_WINDOW_BYTES);
        for bytes in [1, OUTPUT_WINDOW_BYTES / 4 - 2, 1, 5, OUTPUT_WINDOW_BYTES / 2, 7] {
            credit -= bytes;
            credit += flow_control.written(1, bytes).unwrap_or(0);
            assert!(credit > OUTPUT_WINDOW_BYTES / 2);
        }
    }
}
