//! Converts records to saved messages, and back.

use trunkline_api::{Message as _, v1};
use trunkline_types::limits::{ATTRIBUTES_BYTES_MAX, KEY_BYTES_MAX, PAYLOAD_INLINE_BYTES_MAX};
use trunkline_types::{MessageId, ProducerId};
use trunkline_wire::convert::{producer_seq, timestamp};
use trunkline_wire::internal::{Record, RecordBody, RestoredRecord};

use crate::calls::validate;
use crate::error::{PopError, invalid};
use crate::stores::{decode_body, to_received};

/// The size limit of a restored record without its payload, in bytes. It is above the limits of a push, because the
/// server adds attributes and provenance to a dead letter.
const METADATA_BYTES_MAX: usize = 4 * ATTRIBUTES_BYTES_MAX;

/// Returns the saved form of a record, or `None` if it is corrupt.
///
/// A record that was itself restored gets its original commit time and deduplication key. Any other record gets no
/// commit time, because that is stored in the index.
pub(super) fn save(id: MessageId, record: &Record) -> Option<v1::SavedMessage> {
    let mut body = decode_body(record)?;
    let restored = body.restored.take();
    let commit_time = restored.as_ref().map(|restored| timestamp::from_ms(restored.commit_time_ms));
    let key = match restored {
        Some(restored) if restored.lost => return Some(v1::SavedMessage { commit_time, ..placeholder(id) }),
        Some(restored) => (restored.producer_id, restored.producer_sequence),
        // The key of a delayed message stays in its delay log. The topic's producer state has it.
        None if record.producer_id[..] == ProducerId::RELEASE.0 => Default::default(),
        None => (record.producer_id.clone(), record.producer_sequence),
    };
    let mut received = to_received(id, body);
    let message = received.message.get_or_insert_default();
    (message.producer_id, message.producer_sequence) = key;
    Some(v1::SavedMessage { received: Some(received), commit_time, lost: false, waiting: false })
}

/// Returns the saved form of a lost message, without a commit time.
pub(super) fn placeholder(id: MessageId) -> v1::SavedMessage {
    let received = v1::ReceivedMessage { message_id: id.0, ..v1::ReceivedMessage::default() };
    v1::SavedMessage { received: Some(received), commit_time: None, lost: true, waiting: false }
}

/// A validated message of a restore.
pub(super) struct RestoredMessage {
    pub(super) id: MessageId,
    /// Whether the message and its ID belong to the topic's delay log.
    pub(super) waiting: bool,
    /// The body of its record, without the description of a large payload.
    pub(super) body: RecordBody,
    pub(super) large: Option<v1::LargePayload>,
}

/// Validates a saved message, which is the request's field `field`, and converts it.
///
/// The topic's `message_bytes_max` does not apply, because it may have been lowered after the push.
pub(super) fn restore(field: &str, saved: v1::SavedMessage) -> Result<RestoredMessage, PopError> {
    let time_ms = |name: &str, time| {
        timestamp::to_ms(&time).ok_or_else(|| validate::invalid_time(&format!("{field}.{name}")))
    };
    let commit_time_ms = time_ms("commit_time", saved.commit_time.unwrap_or_default())?;
    if commit_time_ms == 0 {
        return Err(invalid(format!("{field}.commit_time"), "must be set"));
    }
    let mut received = saved.received.unwrap_or_default();
    let id = validate::message_id(&format!("{field}.received.message_id"), received.message_id)?;
    if saved.waiting && (saved.lost || received.due_time.is_none()) {
        return Err(invalid(
            format!("{field}.waiting"),
            "needs a due_time, and cannot be combined with lost",
        ));
    }
    if saved.lost {
        received = v1::ReceivedMessage::default();
    }
    let v1::Message { payload, key, attributes, producer_id, producer_sequence, ttl, .. } =
        received.message.unwrap_or_default();
    let part = |name: &str| format!("{field}.received.message{name}");
    if ttl.is_some() {
        return Err(invalid(part(".ttl"), "must not be set; use received.expire_time"));
    }
    if producer_seq(&producer_id, producer_sequence).is_err() {
        let problem = "must be empty, or have 16 bytes and a valid producer_sequence";
        return Err(invalid(part(".producer_id"), problem));
    }
    validate::at_most(&part(".key"), key.len(), KEY_BYTES_MAX, "bytes")?;
    let payload_bytes_max = if received.large.is_some() { 0 } else { PAYLOAD_INLINE_BYTES_MAX };
    validate::at_most(&part(".payload"), payload.len(), payload_bytes_max, "bytes")?;
    let restored = RestoredRecord { commit_time_ms, lost: saved.lost, producer_id, producer_sequence };
    let body = RecordBody {
        payload,
        key,
        attributes,
        push_time_ms: time_ms("received.push_time", received.push_time.unwrap_or_default())?,
        large: None,
        provenance: received.provenance,
        restored: Some(restored),
        expire_time_ms: time_ms("received.expire_time", received.expire_time.unwrap_or_default())?,
        due_ms: time_ms("received.due_time", received.due_time.unwrap_or_default())?,
        relative_times: None,
    };
    let metadata_bytes = body.encoded_len() - body.payload.len();
    validate::at_most(&part(".attributes"), metadata_bytes, METADATA_BYTES_MAX, "bytes")?;
    Ok(RestoredMessage { id, waiting: saved.waiting, body, large: received.large })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_ttl_survives_save_and_restore() {
        for expire_time_ms in [0, 1_800_000_000_250] {
            let body = RecordBody { expire_time_ms, ..RecordBody::default() }.encode_to_vec();
            let record =
                Record { checksum: trunkline_types::checksum(&body), body: body.into(), ..Record::default() };
            let commit_time = Some(timestamp::from_ms(1));
            let saved = v1::SavedMessage { commit_time, ..save(MessageId(1), &record).unwrap() };
            assert_eq!(restore("message", saved).unwrap().body.expire_time_ms, expire_time_ms);
        }
    }
}
