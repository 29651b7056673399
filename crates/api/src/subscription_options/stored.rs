//! Subscription options that keep their encoding.

use std::ops::Deref;
use std::sync::Arc;

use prost::bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, bytes, fixed32, fixed64, uint64};
use prost::{DecodeError, Message};

use crate::v1::SubscriptionOptions;

/// [`SubscriptionOptions`] as the position groups store them. The messages between nodes use this type for them.
///
/// A generated message drops the fields that this version does not know. This type keeps them, so that voters of
/// different versions have the same state. It dereferences to the known options. Two values are equal if their encodings
/// are, so [normalize](SubscriptionOptions::normalize) options before converting them.
#[derive(Clone, Debug, Default)]
pub struct StoredOptions {
    encoded: Vec<u8>,
    /// Shared by clones, because it is large.
    known: Arc<SubscriptionOptions>,
}

impl StoredOptions {
    /// Returns the protobuf encoding.
    pub fn as_bytes(&self) -> &[u8] {
        &self.encoded
    }

    /// Returns the options that this version knows.
    pub fn into_known(self) -> SubscriptionOptions {
        Arc::unwrap_or_clone(self.known)
    }

    /// Returns whether there are fields that this version does not know, at any depth.
    pub fn has_unknown_fields(&self) -> bool {
        self.known.encoded_len() != self.encoded.len()
    }
}

impl From<SubscriptionOptions> for StoredOptions {
    fn from(options: SubscriptionOptions) -> Self {
        Self { encoded: options.encode_to_vec(), known: Arc::new(options) }
    }
}

impl Deref for StoredOptions {
    type Target = SubscriptionOptions;

    fn deref(&self) -> &SubscriptionOptions {
        &self.known
    }
}

impl PartialEq for StoredOptions {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

impl Eq for StoredOptions {}

impl Message for StoredOptions {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        buf.put_slice(&self.encoded);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        let start = self.encoded.len();
        // Copies the field as the scalar type that holds any value of its wire type.
        macro_rules! copy_as {
            ($scalar:ident, $value:ty) => {{
                let mut value = <$value>::default();
                $scalar::merge(wire_type, &mut value, buf, ctx)?;
                $scalar::encode(tag, &value, &mut self.encoded);
            }};
        }
        match wire_type {
            WireType::Varint => copy_as!(uint64, u64),
            WireType::ThirtyTwoBit => copy_as!(fixed32, u32),
            WireType::SixtyFourBit => copy_as!(fixed64, u64),
            // This fails for groups, which proto3 does not have.
            WireType::LengthDelimited | WireType::StartGroup | WireType::EndGroup => copy_as!(bytes, Vec<u8>),
        }
        Arc::make_mut(&mut self.known).merge(&self.encoded[start..])
    }

    fn encoded_len(&self) -> usize {
        self.encoded.len()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_unknown_fields_of_every_wire_type() {
        let known = SubscriptionOptions::default().normalize().unwrap();
        assert!(!StoredOptions::decode(&known.encode_to_vec()[..]).unwrap().has_unknown_fields());
        // Field 100 with each wire type, and field 15 inside `ack_deadline`.
        for unknown in [
            &[0xa0, 6, 7][..],
            &[0xa1, 6, 1, 2, 3, 4, 5, 6, 7, 8],
            &[0xa2, 6, 2, 1, 2],
            &[0xa5, 6, 1, 2, 3, 4],
            &[18, 2, 120, 1],
        ] {
            let encoded = [&known.encode_to_vec(), unknown].concat();
            let stored = StoredOptions::decode(&encoded[..]).unwrap();
            assert_eq!((stored.encode_to_vec(), &*stored), (encoded, &known));
            assert!(stored.has_unknown_fields() && stored != known.clone().into(), "{unknown:?}");
        }
    }
}
