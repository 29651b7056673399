//! The encoding of the entries, results and snapshots of the ordering and position groups: the byte [`FORMAT`], followed by
//! CBOR (RFC 8949) in which fields and variants have numbers. Equal values have equal encodings.
//!
//! To extend a stored type, give the new field or variant the next unused number, and never reuse one. A new field is an
//! `Option`, or has `skip_if = "is_default"`. Data that lacks it then decodes, and a value that does not use it keeps its encoding.

use std::fmt::Display;

use minicbor::data::Type;
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use thiserror::Error;

use crate::access::Authority;
use crate::{ConsumerGroupName, ConsumerName, IntervalSet, Partition, TopicName};

/// The first byte of every encoded value. No value of feature version 1 starts with it.
pub const FORMAT: u8 = 32;

/// The result of an implementation of [`Encode`] that writes to `W`.
pub type Encoded<W> = Result<(), encode::Error<<W as Write>::Error>>;

/// The reason why bytes are not an entry, a result or a snapshot.
///
/// A voter that cannot decode a committed entry or a snapshot stops its process, because skipping the data would
/// make its state differ from that of the other voters.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The data starts with this unsupported format number.
    #[error("the Raft data has format {0}, which this binary does not support")]
    Format(u8),
    /// The data is not a valid encoding. The field holds the decoder's error.
    #[error("malformed Raft data: {0}")]
    Malformed(String),
}

impl DecodeError {
    /// Returns [`Self::Malformed`] with the text of `error`.
    pub fn malformed(error: impl Display) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// Encodes `value`.
pub fn to_bytes(value: &impl Encode<()>) -> Vec<u8> {
    to_bytes_with_capacity(value, 64)
}

/// Like [`to_bytes`], into a buffer with an initial capacity of `bytes`, which avoids repeated reallocation.
pub fn to_bytes_with_capacity(value: &impl Encode<()>, bytes: usize) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(1 + bytes);
    encoded.push(FORMAT);
    encode(value, &mut encoded).expect("writing to memory cannot fail");
    encoded
}

/// Decodes the output of [`to_bytes`].
///
/// # Errors
/// [`DecodeError`] if the bytes are malformed or have another format.
pub fn from_bytes<'b, T: Decode<'b, ()>>(bytes: &'b [u8]) -> Result<T, DecodeError> {
    let body = match bytes.split_first() {
        Some((&FORMAT, body)) => body,
        Some((&format, _)) => return Err(DecodeError::Format(format)),
        None => return Err(DecodeError::malformed("empty")),
    };
    let mut decoder = Decoder::new(body);
    let value = decoder.decode().map_err(DecodeError::malformed)?;
    if decoder.position() < body.len() {
        return Err(DecodeError::malformed("trailing bytes"));
    }
    Ok(value)
}

/// Returns whether the output of [`to_bytes`] is that of a byte string.
pub fn is_byte_string(bytes: &[u8]) -> bool {
    Decoder::new(bytes.get(1..).unwrap_or_default()).datatype().is_ok_and(|kind| kind == Type::Bytes)
}

/// Returns whether a field has its default value. For `#[cbor(skip_if = "is_default")]`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Stores a type with a validating constructor as the plain type `$raw`.
macro_rules! validated {
    ($name:ident as $raw:ty, $to_raw:expr) => {
        impl<C> Encode<C> for $name {
            fn encode<W: Write>(&self, to: &mut Encoder<W>, context: &mut C) -> Encoded<W> {
                $to_raw(self).encode(to, context)
            }
        }

        impl<C> Decode<'_, C> for $name {
            fn decode(from: &mut Decoder<'_>, context: &mut C) -> Result<Self, decode::Error> {
                Self::try_from(<$raw>::decode(from, context)?).map_err(decode::Error::message)
            }
        }
    };
}

validated!(TopicName as String, TopicName::as_str);
validated!(ConsumerName as String, ConsumerName::as_str);
validated!(ConsumerGroupName as String, ConsumerGroupName::as_str);
validated!(Authority as String, |authority: &Authority| String::from(authority.clone()));
validated!(Partition as u32, |partition: &Partition| u32::from(*partition));

/// A list with the distance of each range from the previous one, and its length. Both are usually small numbers.
impl<C> Encode<C> for IntervalSet {
    fn encode<W: Write>(&self, to: &mut Encoder<W>, _: &mut C) -> Encoded<W> {
        to.array(2 * self.range_count() as u64)?;
        let mut end = 0;
        for range in self.iter() {
            to.u64(range.start - end)?.u64(range.end - range.start)?;
            end = range.end;
        }
        Ok(())
    }
}

impl<C> Decode<'_, C> for IntervalSet {
    fn decode(from: &mut Decoder<'_>, _: &mut C) -> Result<Self, decode::Error> {
        let invalid = || decode::Error::message("invalid interval set");
        let numbers = from.array()?.filter(|numbers| numbers % 2 == 0).ok_or_else(invalid)?;
        let (mut set, mut end) = (Self::new(), 0_u64);
        for _ in 0..numbers / 2 {
            let start = end.checked_add(from.u64()?).ok_or_else(invalid)?;
            end = start.checked_add(from.u64()?).ok_or_else(invalid)?;
            set.insert(start..end);
        }
        Ok(set)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Encode, Decode)]
    struct Before(#[n(0)] u64);

    #[derive(Debug, PartialEq, Encode, Decode)]
    struct After(#[n(0)] u64, #[n(1)] Option<TopicName>, #[cbor(n(2), skip_if = "is_default")] bool);

    #[test]
    fn unused_new_fields_leave_the_encoding_unchanged() {
        let (before, unused) = (to_bytes(&Before(7)), After(7, None, false));
        assert_eq!(to_bytes(&unused), before);
        assert_eq!(from_bytes(&before), Ok(unused));
        assert_eq!(from_bytes(&to_bytes(&After(7, None, true))), Ok(After(7, None, true)));
    }

    #[test]
    fn interval_set_stores_distances() {
        let set = IntervalSet::from_iter([300..302, 305..306]);
        assert_eq!(to_bytes(&set), [FORMAT, 0x84, 0x19, 1, 44, 2, 3, 1]);
        assert_eq!(from_bytes(&to_bytes(&set)), Ok(set));
        assert!(from_bytes::<IntervalSet>(&to_bytes(&[u64::MAX, 1])).is_err());
    }

    #[test]
    fn rejects_other_formats_and_malformed_bytes() {
        assert_eq!(from_bytes::<u8>(&[12, 0]), Err(DecodeError::Format(12)));
        assert_eq!(from_bytes::<u8>(&[]), Err(DecodeError::malformed("empty")));
        assert_eq!(from_bytes::<u8>(&[FORMAT, 0, 0]), Err(DecodeError::malformed("trailing bytes")));
        assert!(matches!(from_bytes::<TopicName>(&to_bytes(&"a b")), Err(DecodeError::Malformed(_))));
    }
}
