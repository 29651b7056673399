//! Prepares the restored messages whose IDs have gaps. They go to the partition's compacted log, numbered by position.

use std::collections::BTreeMap;

use tokio::time::Instant;
use trunkline_api::{check, v1};
use trunkline_frontend::append::timeout_ms;
use trunkline_types::limits::{COMPACTED_BATCH_BYTES, COMPACTED_BATCH_SPAN_MAX};
use trunkline_types::{MessageId, ProducerId, ProducerSeq, TopicId};
use trunkline_wire::convert::{KeptId, KeptIds, StoredMessage};
use trunkline_wire::internal::{ChunkedPayload, StoredBatch, TaggedBatch};

use crate::error::{PopError, invalid};

/// Checks that `records`, which start at `place`, fit into the gaps of `range`. Returns the position of the last.
pub(super) fn last_position(
    range: v1::RestoredPartition,
    place: v1::GapPosition,
    records: &BTreeMap<MessageId, StoredMessage>,
) -> Result<MessageId, PopError> {
    let gaps = range.gaps.ok_or_else(|| invalid("gap_position", "is set, but the partition has no gaps"))?;
    let [first, last] = [records.keys().next(), records.keys().next_back()].map(|id| id.map_or(0, |id| id.0));
    let position = place.position.saturating_add(records.len() as u64).saturating_sub(1);
    let fits = place.position > 0
        && (range.first_id..=first).contains(&place.from)
        && (place.position == 1) == (place.from == range.first_id)
        && last < gaps.below
        && position <= gaps.messages
        && (position == gaps.messages) == (last + 1 == gaps.below);
    if !fits {
        let problem = format!(
            "does not fit the restore, which has {} messages from ID {} on, and the last of them at ID {}",
            gaps.messages,
            range.first_id,
            gaps.below.saturating_sub(1)
        );
        return Err(invalid("gap_position", problem));
    }
    Ok(MessageId(position))
}

/// Returns the uncompressed batches for the compacted log `log`, and the message ID for each tag. A record's tag is its position.
pub(super) fn encode_with_gaps(
    log: TopicId,
    place: v1::GapPosition,
    records: &BTreeMap<MessageId, StoredMessage>,
    uploaded: Option<(u64, ChunkedPayload)>,
    deadline: Instant,
) -> (Vec<TaggedBatch>, BTreeMap<u64, MessageId>) {
    let (upload, large) = uploaded.unzip();
    let (mut batches, mut from) = (Vec::new(), MessageId(place.from));
    let mut numbered = (place.position..).zip(records).peekable();
    while let Some(&(tag, (&first_id, _))) = numbered.peek() {
        let (mut ids, mut messages, mut bytes) = (KeptIds { from, kept: Vec::new() }, Vec::new(), 0);
        while bytes < COMPACTED_BATCH_BYTES
            && let Some((sequence, (&id, stored))) =
                numbered.next_if(|(_, (id, _))| id.0 - first_id.0 < COMPACTED_BATCH_SPAN_MAX)
        {
            let mut stored = stored.clone();
            stored.producer_seq = Some(ProducerSeq { producer: ProducerId::RESTORE, sequence });
            stored.properties.large.clone_from(&large);
            let commit_time_ms =
                stored.properties.restored.as_ref().map_or(0, |restored| restored.commit_time_ms);
            bytes += check::size(&stored.content);
            ids.kept.push(KeptId { id, commit_time_ms });
            messages.push(stored);
            from = id + 1;
        }
        batches.push(TaggedBatch {
            tag,
            batch: Some(StoredBatch::encode_compacted(log, &ids, &messages, v1::Compression::Unspecified)),
            level: v1::AckLevel::Ordered.into(),
            timeout_ms: timeout_ms(deadline),
            upload: upload.unwrap_or(0),
            ..TaggedBatch::default()
        });
    }
    (batches, (place.position..).zip(records.keys().copied()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAR: u64 = 2 * COMPACTED_BATCH_SPAN_MAX;

    fn records(ids: &[u64]) -> BTreeMap<MessageId, StoredMessage> {
        ids.iter().map(|&id| (MessageId(id), StoredMessage::default())).collect()
    }

    #[test]
    fn batches_cover_consecutive_ranges_of_ids() {
        let (log, place) = (TopicId(1 << 16).compacted_log(), v1::GapPosition { position: 4, from: 5 });
        let (batches, tags) = encode_with_gaps(log, place, &records(&[7, 9, FAR]), None, Instant::now());
        let covered = batches.iter().map(|tagged| {
            let ids = tagged.batch.as_ref().unwrap().kept_ids().unwrap();
            (tagged.tag, ids.from.0, ids.kept.len())
        });
        assert_eq!(Vec::from_iter(covered), [(4, 5, 2), (6, 10, 1)]);
        assert_eq!(tags[&6], MessageId(FAR));
    }

    #[test]
    fn last_position_must_have_the_last_id() {
        let range = v1::RestoredPartition {
            first_id: 2,
            last_id: 20,
            gaps: Some(v1::RestoredGaps { below: 10, messages: 3 }),
        };
        let last = |position, from, ids: &[u64]| {
            last_position(range, v1::GapPosition { position, from }, &records(ids)).ok().map(|last| last.0)
        };
        assert_eq!([last(1, 2, &[4, 5]), last(3, 6, &[9])], [Some(2), Some(3)]);
        assert_eq!([last(1, 3, &[4]), last(3, 6, &[8]), last(2, 6, &[9]), last(3, 6, &[9, 10])], [None; 4]);
    }
}
