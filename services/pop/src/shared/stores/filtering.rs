//! Evaluates a subscription's filter on the headers of a record, without decoding the message.

use trunkline_api::v1::ProvenanceKind;
use trunkline_delivery::dispatcher::Payload as _;
use trunkline_delivery::position::Filters;

use super::memory::CachedMessage;

/// Returns whether `filters` exclude `message`.
///
/// A filter does not apply to a redriven message, which names its recipient, to the placeholder of a lost message, whose
/// attributes are unknown, or to a tombstone, which can delete a value that has matched. Such a message is excluded only if
/// it was acknowledged before the filter changed.
pub(super) fn excludes(filters: &Filters, message: &CachedMessage) -> bool {
    let provenance = message.properties().provenance.as_ref();
    if message.is_lost()
        || message.is_tombstone()
        || provenance.is_some_and(|provenance| provenance.kind() == ProvenanceKind::Redrive)
    {
        return filters.is_revisited(message.id());
    }
    !filters.selects(message.id(), |name| message.attribute(name))
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::Provenance;
    use trunkline_delivery::dispatcher::unpack;
    use trunkline_delivery::position::FilterHistory;
    use trunkline_types::MessageId;
    use trunkline_wire::convert::StoredMessage;
    use trunkline_wire::internal::{RecordProperties, RestoredRecord};

    use super::*;
    use crate::shared::stores::batches::SharedBatch;

    #[test]
    fn filter_spares_redrives_and_placeholders() {
        let filters = FilterHistory::default().parse("attributes:missing").unwrap();
        let provenance = |kind: ProvenanceKind| RecordProperties {
            provenance: Some(Box::new(Provenance { kind: kind.into(), ..Provenance::default() })),
            ..RecordProperties::default()
        };
        let restored = |lost| RecordProperties {
            restored: Some(RestoredRecord { lost, ..Default::default() }),
            ..RecordProperties::default()
        };
        for (properties, expected) in [
            (RecordProperties::default(), true),
            (provenance(ProvenanceKind::DeadLetter), true),
            (provenance(ProvenanceKind::Redrive), false),
            (restored(false), true),
            (restored(true), false),
        ] {
            let batch = SharedBatch::copy_of(&[StoredMessage { properties, ..StoredMessage::default() }]);
            let message = CachedMessage::new(batch, 0, unpack(MessageId(1)));
            assert_eq!(excludes(&filters, &message), expected, "{message:?}");
        }
    }
}
