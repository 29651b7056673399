//! The identity of a client, and the keys that it receives.

use std::sync::Arc;

use crate::token::PrincipalTag;

/// Identifies the client that requests messages from the dispatcher. The variant determines when the client's
/// unacknowledged messages are redelivered: for example, at its next Pop or only at the ack deadline.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Client {
    /// One Pop with neither a client ID nor tokens, by the random number that its pop server has given it. A later Pop
    /// acknowledges its deliveries by listing that number in [`Pop::acked_pops`](super::Pop::acked_pops).
    Anonymous(u64),
    /// A Pop with tokens but no client ID. Its unacknowledged messages are redelivered only at the ack
    /// deadline.
    TokensOnly,
    /// A Pop with this principal and client ID.
    Named(Option<PrincipalTag>, Arc<str>),
    /// The Consume stream with this ID. The stream holds a message until it acks, nacks or releases the message,
    /// the ack deadline passes, or the stream ends. The ID is random and chosen by the server, so it needs no
    /// principal.
    Stream(Arc<str>),
}

/// The 64-bit hash of a message's key. Messages with the same key are delivered in order, to one client at a time.
/// A hash collision is harmless: it only makes the messages of two keys wait for each other.
pub type Key = u64;

/// A fixed subset of message keys: those whose hash modulo `count` equals `index`. Clients that share a
/// subscription can each request one shard to divide the keys among themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyShard {
    /// The index of this shard. Less than `count`.
    pub index: u32,
    /// The number of shards.
    pub count: u32,
}

impl KeyShard {
    /// Returns whether `key` belongs to this shard. A message without a key belongs to every shard.
    pub(super) fn contains(self, key: Option<Key>) -> bool {
        key.is_none_or(|key| Self::index_of(key, self.count) == self.index)
    }

    /// Returns the index of the shard that contains `key`.
    pub(super) fn index_of(key: Key, count: u32) -> u32 {
        u32::try_from(key % u64::from(count.max(1))).expect("the remainder is below `count`")
    }
}
