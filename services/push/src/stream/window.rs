//! Flow control of one PushStream.

use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum bytes in flight on one stream.
const BYTES_MAX: usize = 16 << 20;

/// Limits the messages and bytes in flight on one stream.
#[derive(Debug)]
pub(super) struct StreamWindow {
    messages: Semaphore,
    messages_max: usize,
    bytes: Semaphore,
}

/// The capacity that one message occupies in its stream's window.
#[derive(Debug)]
pub(super) struct WindowPermit<'a> {
    /// The bytes to refund to the caller's quota if the message is rejected.
    pub(super) charged_bytes: u64,
    _message: SemaphorePermit<'a>,
    _bytes: SemaphorePermit<'a>,
}

impl StreamWindow {
    pub(super) fn new(messages_max: usize) -> Self {
        Self { messages: Semaphore::new(messages_max), messages_max, bytes: Semaphore::new(BYTES_MAX) }
    }

    /// Returns whether one more message of `bytes` bytes fits now.
    pub(super) fn has_capacity(&self, bytes: usize) -> bool {
        self.messages.available_permits() > 0 && self.bytes.available_permits() >= bytes
    }

    /// Waits until one more message of `bytes` bytes fits.
    pub(super) async fn acquire(&self, bytes: usize, charged_bytes: u64) -> WindowPermit<'_> {
        let bytes = u32::try_from(bytes.min(BYTES_MAX)).unwrap_or(u32::MAX);
        let _message = self.messages.acquire().await.expect("never closed");
        WindowPermit {
            charged_bytes,
            _message,
            _bytes: self.bytes.acquire_many(bytes).await.expect("never closed"),
        }
    }

    /// Returns whether no message is in flight, apart from `unsent` messages that already have permits.
    pub(super) fn is_idle(&self, unsent: usize) -> bool {
        self.messages.available_permits() + unsent >= self.messages_max
    }
}
