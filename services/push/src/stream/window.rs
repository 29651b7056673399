//! Flow control of one PushStream.

use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum bytes in flight on one stream.
const BYTES_MAX: usize = 16 << 20;

/// Limits the messages and bytes in flight on one stream. A batch counts in full until its last result.
#[derive(Debug)]
pub(super) struct StreamWindow {
    messages: Semaphore,
    messages_max: usize,
    bytes: Semaphore,
}

/// The capacity that one batch occupies in its stream's window, until its last message has a result.
#[derive(Debug)]
pub(super) struct WindowPermit<'a> {
    _messages: SemaphorePermit<'a>,
    _bytes: SemaphorePermit<'a>,
}

impl StreamWindow {
    pub(super) fn new(messages_max: usize) -> Self {
        Self { messages: Semaphore::new(messages_max), messages_max, bytes: Semaphore::new(BYTES_MAX) }
    }

    /// Returns whether a batch of this size fits now.
    pub(super) fn has_capacity(&self, messages: usize, bytes: usize) -> bool {
        self.messages.available_permits() >= messages && self.bytes.available_permits() >= bytes
    }

    /// Waits until a batch of this size fits.
    pub(super) async fn acquire(&self, messages: usize, bytes: usize) -> WindowPermit<'_> {
        assert!(messages <= self.messages_max, "a batch fits into an empty window");
        let [messages, bytes] =
            [messages, bytes.min(BYTES_MAX)].map(|permits| u32::try_from(permits).unwrap_or(u32::MAX));
        WindowPermit {
            _messages: self.messages.acquire_many(messages).await.expect("never closed"),
            _bytes: self.bytes.acquire_many(bytes).await.expect("never closed"),
        }
    }

    /// Returns whether no message is in flight, apart from `unsent` messages that already have permits.
    pub(super) fn is_idle(&self, unsent: usize) -> bool {
        self.messages.available_permits() + unsent >= self.messages_max
    }
}
