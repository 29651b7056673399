//! Flow control of one PushStream.

use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum bytes in flight on one stream.
const BYTES_MAX: usize = 16 << 20;
/// This many records of an encoded batch count as one message, because they share their state. Kafka's producers can thus
/// keep five large batches in flight. With the defaults, a full window still fits into a topic's share of admission control.
pub(super) const RECORDS_PER_MESSAGE: usize = 4;

/// Limits the messages and bytes in flight on one stream. A request counts in full until its last result.
#[derive(Debug)]
pub(super) struct StreamWindow {
    messages: Semaphore,
    messages_max: usize,
    bytes: Semaphore,
}

/// The capacity that one request occupies in its stream's window, until its last message has a result.
#[derive(Debug)]
pub(super) struct WindowPermit<'a> {
    _messages: SemaphorePermit<'a>,
    _bytes: SemaphorePermit<'a>,
}

impl StreamWindow {
    pub(super) fn new(messages_max: usize) -> Self {
        Self { messages: Semaphore::new(messages_max), messages_max, bytes: Semaphore::new(BYTES_MAX) }
    }

    /// Waits until a request of this size fits. One that is larger than the window waits until that is empty.
    pub(super) async fn acquire(&self, messages: usize, bytes: usize) -> WindowPermit<'_> {
        let [messages, bytes] = [messages.min(self.messages_max), bytes.min(BYTES_MAX)]
            .map(|permits| u32::try_from(permits).unwrap_or(u32::MAX));
        WindowPermit {
            _messages: self.messages.acquire_many(messages).await.expect("never closed"),
            _bytes: self.bytes.acquire_many(bytes).await.expect("never closed"),
        }
    }

    /// Returns the number of messages that have permits.
    pub(super) fn in_flight(&self) -> usize {
        self.messages_max - self.messages.available_permits()
    }

    /// Returns whether no message is in flight, apart from `unsent` messages that already have permits.
    pub(super) fn is_idle(&self, unsent: usize) -> bool {
        self.messages.available_permits() + unsent >= self.messages_max
    }
}
