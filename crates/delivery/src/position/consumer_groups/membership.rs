//! The stored membership of a consumer group.

use std::ops::Deref;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use trunkline_api::Message as _;
use trunkline_api::v1::{ConsumerGroupState, Membership};

/// A membership in an entry or a snapshot. It keeps the encoding and the size that its proposer computed, so that voters
/// which know different protobuf fields still have the same state.
#[derive(Clone, Debug)]
pub struct StoredMembership {
    counted_bytes: u32,
    encoded: Vec<u8>,
    decoded: Membership,
}

impl StoredMembership {
    /// Returns the bytes that count toward the size limits.
    pub(super) fn size(&self) -> usize {
        self.counted_bytes as usize
    }
}

impl From<Membership> for StoredMembership {
    fn from(decoded: Membership) -> Self {
        let counted_bytes = u32::try_from(decoded.counted_bytes()).unwrap_or(u32::MAX);
        Self { counted_bytes, encoded: decoded.encode_to_vec(), decoded }
    }
}

impl Default for StoredMembership {
    fn default() -> Self {
        Membership { state: ConsumerGroupState::Empty.into(), ..Membership::default() }.into()
    }
}

impl Deref for StoredMembership {
    type Target = Membership;

    fn deref(&self) -> &Membership {
        &self.decoded
    }
}

impl PartialEq for StoredMembership {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

impl Eq for StoredMembership {}

impl Serialize for StoredMembership {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.counted_bytes, Encoded(&self.encoded)).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for StoredMembership {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (counted_bytes, encoded) = <(u32, &[u8])>::deserialize(deserializer)?;
        let decoded = Membership::decode(encoded).map_err(D::Error::custom)?;
        Ok(Self { counted_bytes, encoded: encoded.to_vec(), decoded })
    }
}

/// Bytes that are serialized with one copy, and not one by one.
struct Encoded<'a>(&'a [u8]);

impl Serialize for Encoded<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}
