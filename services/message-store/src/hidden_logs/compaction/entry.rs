//! The entry of a key index for one message.

use trunkline_types::MessageId;

/// The upper 96 bits of a key's keyed hash. Keys with equal hashes count as equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyHash(u64, u64);

impl KeyHash {
    pub(super) fn new(secret: [u64; 2], key: &[u8]) -> Self {
        let hash = siphasher::sip128::SipHasher13::new_with_keys(secret[0], secret[1]).hash(key);
        Self(hash.h1, hash.h2 & !LOW_32)
    }

    /// Returns a value that sorts directly before the entries of this key.
    pub(super) fn lower_bound(self) -> Entry {
        Entry([self.0, self.1, 0])
    }
}

/// The time from which a message deletes its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deletes {
    /// The message is a tombstone.
    Always,
    /// The message's TTL ends at this commit time, in milliseconds since the Unix epoch.
    AtMs(u64),
    Never,
}

const LOW_16: u64 = 0xffff;
const LOW_32: u64 = 0xffff_ffff;

/// A message with a key. Entries sort by hash, and then by descending ID.
///
/// | bits | contents |
/// |---|---|
/// | 96 | the [`KeyHash`] |
/// | 48 | the inverted ID |
/// | 16 | the size in bytes, as the upper half of an `f32` |
/// | 32 | [`Deletes`] in seconds, rounded up: 0 for always, and all ones for never |
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry([u64; 3]);

impl Entry {
    pub(super) const BYTES: usize = 24;
    /// The first ID that an entry cannot have.
    pub(super) const ID_END: MessageId = MessageId((1 << 48) - 1);
    /// Sorts before the entry of any message.
    pub(super) const MIN: Self = Self([0; 3]);
    /// Sorts after the entry of any message.
    pub(super) const MAX: Self = Self([u64::MAX; 3]);

    pub(super) fn new(hash: KeyHash, id: MessageId, bytes: u64, deletes: Deletes) -> Self {
        let inverted = Self::ID_END - id;
        let size = u64::from((bytes as f32).to_bits() >> 16);
        let seconds = match deletes {
            Deletes::Always => 0,
            Deletes::AtMs(ms) => ms.div_ceil(1_000).clamp(1, LOW_32),
            Deletes::Never => LOW_32,
        };
        Self([hash.0, hash.1 | (inverted >> 16), ((inverted & LOW_16) << 48) | (size << 32) | seconds])
    }

    pub(super) fn hash(self) -> KeyHash {
        KeyHash(self.0[0], self.0[1] & !LOW_32)
    }

    pub(super) fn id(self) -> MessageId {
        MessageId(Self::ID_END.0 - (((self.0[1] & LOW_32) << 16) | (self.0[2] >> 48)))
    }

    /// Returns the size of the message, less than 1% too low.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the value came from a u64")]
    pub(super) fn bytes(self) -> u64 {
        f32::from_bits(((self.0[2] >> 32) as u32) << 16) as u64
    }

    pub(super) fn deletes(self) -> Deletes {
        match self.0[2] & LOW_32 {
            0 => Deletes::Always,
            LOW_32 => Deletes::Never,
            seconds => Deletes::AtMs(seconds * 1_000),
        }
    }

    /// Returns whether the message is a tombstone, or its TTL has ended by this time.
    pub(super) fn deletes_at(self, commit_time_ms: u64) -> bool {
        match self.deletes() {
            Deletes::Always => true,
            Deletes::AtMs(ms) => ms <= commit_time_ms,
            Deletes::Never => false,
        }
    }

    /// Appends the entry to `buffer`. The encodings sort like the entries.
    pub(super) fn encode(self, buffer: &mut Vec<u8>) {
        self.0.iter().for_each(|word| buffer.extend_from_slice(&word.to_be_bytes()));
    }

    pub(super) fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let words = bytes.as_chunks::<8>().0;
        Self(std::array::from_fn(|index| u64::from_be_bytes(words[index])))
    }
}
