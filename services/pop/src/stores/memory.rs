//! Cached messages, and the memory budget that all dispatchers of a server share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use trunkline_api::{Message as _, v1};
use trunkline_cluster::access::PerPrincipal;
use trunkline_delivery::dispatcher::{Key, Payload, Redrive};
use trunkline_delivery::token::PrincipalTag;
use trunkline_types::limits::{PAYLOAD_CHUNK_BYTES, UPLOAD_CHUNKS_AHEAD};
use trunkline_types::{MessageId, hash64};
use trunkline_wire::convert::timestamp;

/// The memory that a decoded attribute needs beside its name and value.
const ATTRIBUTE_BYTES: u64 = 128;

/// A message in a dispatcher's memory. Clones share the message.
#[derive(Clone, Debug)]
pub(crate) struct CachedMessage {
    message: Arc<v1::ReceivedMessage>,
    /// The size, as defined by [`response_bytes`].
    bytes: u64,
    /// Whether this stands for a message that the filter excludes. `message` is then empty.
    is_filtered: bool,
}

impl Payload for CachedMessage {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn large_bytes(&self) -> u64 {
        self.message.large.map_or(0, |large| large.bytes)
    }

    fn overhead(&self) -> u64 {
        self.message.message.as_ref().map_or(0, |message| message.attributes.len() as u64) * ATTRIBUTE_BYTES
    }

    fn copy_bytes(&self) -> u64 {
        if self.is_large() { u64::from(UPLOAD_CHUNKS_AHEAD * PAYLOAD_CHUNK_BYTES) } else { 0 }
    }

    fn key(&self) -> Option<Key> {
        let key = self.message.message.as_ref().map_or("", |message| &message.key);
        (!key.is_empty()).then(|| hash64(key.as_bytes()))
    }

    fn redrive(&self) -> Option<Redrive<'_>> {
        let provenance = self.message.provenance.as_ref()?;
        (provenance.kind() == v1::ProvenanceKind::Redrive).then(|| Redrive {
            consumer: &provenance.consumer,
            original_id: MessageId(provenance.original_id),
            previous_id: MessageId(provenance.previous_id),
            previous_expire_time_ms: provenance.previous_expire_time.as_ref().and_then(timestamp::to_ms),
        })
    }

    fn attribute(&self, name: &str) -> Option<&[u8]> {
        self.message.message.as_ref()?.attributes.get(name).map(String::as_bytes)
    }

    fn is_filtered(&self) -> bool {
        self.is_filtered
    }

    fn expire_time_ms(&self) -> Option<u64> {
        timestamp::to_ms(self.message.expire_time.as_ref()?)
    }

    fn detach(&mut self) {
        if let Some(message) = &mut Arc::make_mut(&mut self.message).message {
            message.payload = Bytes::copy_from_slice(&message.payload);
        }
    }
}

impl CachedMessage {
    /// Returns an entry for each message of a read that starts at `first_id`: `messages`, and a placeholder for each of
    /// the `filtered` messages between them.
    pub(crate) fn of_read(
        first_id: MessageId,
        messages: Vec<v1::ReceivedMessage>,
        filtered: u64,
    ) -> Vec<Self> {
        if filtered == 0 {
            return messages.into_iter().map(Self::from).collect();
        }
        let ids = first_id.0..first_id.0 + messages.len() as u64 + filtered;
        let placeholder = Self { message: Arc::default(), bytes: 0, is_filtered: true };
        let mut messages = messages.into_iter().peekable();
        ids.map(|id| {
            messages.next_if(|next| next.message_id == id).map_or_else(|| placeholder.clone(), Self::from)
        })
        .collect()
    }

    /// Returns whether the payload is stored separately, in chunks.
    pub(crate) fn is_large(&self) -> bool {
        self.message.large.is_some()
    }

    pub(crate) fn received(&self) -> &v1::ReceivedMessage {
        &self.message
    }
}

impl From<v1::ReceivedMessage> for CachedMessage {
    fn from(message: v1::ReceivedMessage) -> Self {
        let bytes = response_bytes(&message);
        Self { message: Arc::new(message), bytes, is_filtered: false }
    }
}

/// Returns the total size of the payload, key and attributes, in bytes.
pub(crate) fn content_bytes(content: &v1::Message) -> u64 {
    let attributes: usize = content.attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
    (content.payload.len() + content.key.len() + attributes) as u64
}

/// Returns the bytes that a message counts toward the size limit of a response: its content and its provenance.
pub(crate) fn response_bytes(received: &v1::ReceivedMessage) -> u64 {
    let provenance = received.provenance.as_ref().map_or(0, |provenance| provenance.encoded_len());
    received.message.as_ref().map_or(0, content_bytes) + provenance as u64
}

/// The memory used by the messages of all dispatchers. The limit is soft: workers check it and evict messages.
///
/// A principal's share follows the rule of [`trunkline_rpc::Budget`]. That type would take a lock at each step of a worker.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    used: AtomicU64,
    used_by_principals: PerPrincipal<AtomicU64>,
    bytes_max: u64,
}

/// One subscription's part of the [`MemoryBudget`]. Released on drop.
#[derive(Debug)]
pub(crate) struct MemoryReservation {
    memory: Arc<MemoryBudget>,
    /// The sum of the principal's reservations.
    used_by_principal: Option<Arc<AtomicU64>>,
    bytes: u64,
}

impl MemoryBudget {
    pub(crate) fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self { used: AtomicU64::new(0), used_by_principals: PerPrincipal::default(), bytes_max })
    }

    /// Returns a new reservation of 0 bytes, which counts toward the share of `principal`.
    pub(crate) fn reservation(self: &Arc<Self>, principal: Option<PrincipalTag>) -> MemoryReservation {
        let used_by_principal = principal.map(|tag| self.used_by_principals.get(tag, AtomicU64::default));
        MemoryReservation { memory: self.clone(), used_by_principal, bytes: 0 }
    }
}

impl MemoryReservation {
    /// Resizes the reservation to `bytes`, even if that exceeds the budget.
    pub(crate) fn set(&mut self, bytes: u64) {
        if bytes != self.bytes {
            for used in std::iter::once(&self.memory.used).chain(self.used_by_principal.as_deref()) {
                used.fetch_add(bytes, Ordering::Relaxed);
                used.fetch_sub(self.bytes, Ordering::Relaxed);
            }
            self.bytes = bytes;
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether the budget is used up, or the principal holds more than three times what is free.
    pub(crate) fn is_full(&self) -> bool {
        let (held, free) = self.held_and_free();
        free == 0 || (self.used_by_principal.is_some() && held / 3 > free)
    }

    /// Returns whether the principal holds at least as much as is free.
    pub(crate) fn is_half_full(&self) -> bool {
        let (held, free) = self.held_and_free();
        held >= free
    }

    /// Without a principal, all reservations count as held.
    fn held_and_free(&self) -> (u64, u64) {
        let used = self.memory.used.load(Ordering::Relaxed);
        let held = self.used_by_principal.as_ref().map_or(used, |held| held.load(Ordering::Relaxed));
        (held, self.memory.bytes_max.saturating_sub(used))
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_reservation_frees_memory() {
        let memory = MemoryBudget::new(10);
        let (mut first, mut second) = (memory.reservation(None), memory.reservation(None));
        first.set(6);
        second.set(5);
        assert!(second.is_full());
        drop(first);
        assert!(!second.is_full());
        second.set(20);
        assert!(second.is_full());
        second.set(0);
        assert!(!second.is_full());
    }

    #[test]
    fn principal_is_full_before_the_others() {
        let memory = MemoryBudget::new(100);
        let [mut first, mut second, other] = [1, 1, 2].map(|tag| memory.reservation(PrincipalTag::new(tag)));
        first.set(40);
        second.set(40);
        assert!(first.is_full() && !other.is_half_full());
    }
}
