//! The identity of a client, and the keys that it receives.

use std::sync::Arc;

/// The identity of a client, which determines when its unacknowledged messages are redelivered.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Client {
    /// A Pop with neither a client ID nor tokens. It acknowledges everything that the previous anonymous Pop
    /// received.
    Anonymous,
    /// A Pop with tokens but no client ID. Its unacknowledged messages are redelivered only at the ack
    /// deadline.
    TokensOnly,
    /// A Pop with this client ID.
    Named(Arc<str>),
    /// The Consume stream with this ID. It keeps a message until it settles it, the ack deadline passes, or
    /// the stream ends.
    Stream(Arc<str>),
}

/// The 64-bit hash of a message's key. Keys with the same hash are treated as one key, which only causes
/// extra waiting.
pub type Key = u64;

/// A static partition of a subscription's keys: those whose hash modulo `count` equals `index`.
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
