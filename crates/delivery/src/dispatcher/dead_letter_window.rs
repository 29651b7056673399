//! Limits the number and the size of the messages that one subscription moves to its dead-letter topic at a time.

use std::collections::BTreeMap;

use trunkline_types::MessageId;
use trunkline_types::limits::{DEAD_LETTER_BYTES_MAX, DEAD_LETTERS_AT_ONCE};

/// The maximum number of dead letters in flight from a failed push until the next successful one. Every retry is
/// committed first, so a full window would load the position group for as long as the pushes fail.
pub(super) const AT_ONCE_AFTER_FAILURE: usize = 16;

/// The dead letters in flight: those that wait for their commit, and those that are being pushed.
#[derive(Debug)]
pub(super) struct DeadLetterWindow {
    /// The size of each message in bytes.
    in_flight: BTreeMap<MessageId, u64>,
    bytes: u64,
    messages_max: usize,
    bytes_max: u64,
}

impl DeadLetterWindow {
    pub(super) fn new() -> Self {
        Self {
            in_flight: BTreeMap::new(),
            bytes: 0,
            messages_max: DEAD_LETTERS_AT_ONCE,
            bytes_max: DEAD_LETTER_BYTES_MAX,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn set_bytes_max(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
    }

    pub(super) fn has_room(&self) -> bool {
        self.in_flight.len() < self.messages_max && self.bytes < self.bytes_max
    }

    /// Adds a message unless the window is full, and returns whether it did. The last message may exceed the byte
    /// limit, because small messages could otherwise keep a big one out forever.
    pub(super) fn try_add(&mut self, id: MessageId, bytes: u64) -> bool {
        let has_room = self.has_room();
        if has_room {
            self.remove(id);
            self.in_flight.insert(id, bytes);
            self.bytes += bytes;
        }
        has_room
    }

    /// Removes a message that is now in the dead-letter topic.
    pub(super) fn succeeded(&mut self, id: MessageId) {
        self.remove(id);
        self.messages_max = DEAD_LETTERS_AT_ONCE;
    }

    /// Removes a message whose push has failed.
    pub(super) fn failed(&mut self, id: MessageId) {
        self.remove(id);
        self.messages_max = AT_ONCE_AFTER_FAILURE;
    }

    fn remove(&mut self, id: MessageId) {
        self.bytes -= self.in_flight.remove(&id).unwrap_or(0);
    }
}
