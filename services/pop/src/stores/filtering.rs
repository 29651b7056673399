//! Evaluates a subscription's filter on encoded record bodies.
//!
//! Decoding a body allocates its key and each of its attributes. A selective filter excludes most messages, so it is
//! applied first, and only the others are decoded.

use prost::encoding::{WireType, decode_key, decode_varint};
use trunkline_api::Message as _;
use trunkline_api::v1::{Provenance, ProvenanceKind};
use trunkline_delivery::position::Filters;
use trunkline_types::MessageId;
use trunkline_wire::internal::RestoredRecord;

// Field numbers of `RecordBody`.
const ATTRIBUTES: u32 = 3;
const PROVENANCE: u32 = 6;
const RESTORED: u32 = 7;
// Field numbers of an entry of a protobuf map.
const ENTRY_KEY: u32 = 1;
const ENTRY_VALUE: u32 = 2;

/// Returns whether `filters` exclude message `id`, which has the encoded `RecordBody` `body`.
///
/// A filter does not apply to a redriven message, which names its recipient, or to the placeholder of a lost message,
/// whose attributes are unknown. Such a message is excluded only if it was acknowledged before the filter changed. A
/// malformed body is not excluded, so that the decoder reports it.
pub(crate) fn excludes(filters: &Filters, id: MessageId, body: &[u8]) -> bool {
    let mut fields = Fields(body);
    let is_exempt = fields.any(|(number, value)| match number {
        PROVENANCE => !Provenance::decode(value).is_ok_and(|found| found.kind() != ProvenanceKind::Redrive),
        RESTORED => !RestoredRecord::decode(value).is_ok_and(|found| !found.lost),
        _ => false,
    });
    if is_exempt {
        return filters.is_revisited(id);
    }
    fields.0.is_empty() && !filters.selects(id, |name| attribute(body, name))
}

fn attribute<'a>(body: &'a [u8], name: &str) -> Option<&'a [u8]> {
    // An empty key or value is not encoded.
    let part = |entry: &'a [u8], wanted| {
        Fields(entry).find(|(number, _)| *number == wanted).map_or(&[][..], |(_, value)| value)
    };
    let mut entries = Fields(body).filter(|(number, _)| *number == ATTRIBUTES);
    entries
        .find(|(_, entry)| part(entry, ENTRY_KEY) == name.as_bytes())
        .map(|(_, entry)| part(entry, ENTRY_VALUE))
}

/// The remaining fields of an encoded message. Yields the number and the content of each, which is empty for a
/// varint. Stops in front of a field that is malformed.
struct Fields<'a>(&'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = (u32, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let mut rest = self.0;
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let length = match wire_type {
            WireType::LengthDelimited => usize::try_from(decode_varint(&mut rest).ok()?).ok()?,
            WireType::Varint => decode_varint(&mut rest).map(|_| 0).ok()?,
            WireType::ThirtyTwoBit => 4,
            WireType::SixtyFourBit => 8,
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        let value;
        (value, self.0) = rest.split_at_checked(length)?;
        Some((number, value))
    }
}

#[cfg(test)]
mod tests {
    use trunkline_delivery::position::FilterHistory;
    use trunkline_wire::internal::RecordBody;

    use super::*;

    fn body() -> RecordBody {
        let attributes = [("", "no name"), ("empty", ""), ("region", "eu")];
        RecordBody {
            payload: vec![0x1a; 300].into(),
            key: "region".to_owned(),
            attributes: attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            push_time_ms: u64::MAX,
            expire_time_ms: 1,
            ..RecordBody::default()
        }
    }

    #[test]
    fn attributes_are_found_in_encoded_body() {
        let encoded = body().encode_to_vec();
        for (name, value) in &body().attributes {
            assert_eq!(attribute(&encoded, name), Some(value.as_bytes()), "{name}");
        }
        assert_eq!(attribute(&encoded, "eu"), None);
    }

    #[test]
    fn filter_spares_redrives_placeholders_and_malformed_bodies() {
        let filters = FilterHistory::default().parse("attributes:missing").unwrap();
        let provenance = |kind: ProvenanceKind| RecordBody {
            provenance: Some(Box::new(Provenance { kind: kind.into(), ..Provenance::default() })),
            ..body()
        };
        let restored =
            |lost| RecordBody { restored: Some(RestoredRecord { lost, ..Default::default() }), ..body() };
        for (body, expected) in [
            (body(), true),
            (provenance(ProvenanceKind::DeadLetter), true),
            (provenance(ProvenanceKind::Redrive), false),
            (restored(false), true),
            (restored(true), false),
        ] {
            assert_eq!(excludes(&filters, MessageId(1), &body.encode_to_vec()), expected, "{body:?}");
        }
        assert!(!excludes(&filters, MessageId(1), &body().encode_to_vec()[..100]));
    }
}
