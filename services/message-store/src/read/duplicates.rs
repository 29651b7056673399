//! Compares a Kafka producer's duplicates with their originals. Some clients give used sequence numbers to new records, as
//! KafkaJS does after a failed request. Acknowledging those as duplicates would lose them.

use trunkline_ordering::store::LogNo;
use trunkline_ports::Storage;
use trunkline_types::Sequence;
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::StoredBatch;

use crate::disk::rows;
use crate::shared::error::StoreError;

/// A record's log, and its sequence there.
pub(super) type Location = (LogNo, Sequence);

/// Returns whether the `count` records from `duplicate` on are known to differ from those from `original` on.
///
/// Compares only from the start of a batch to the end of its first original's batch, so that each is decompressed once.
pub(super) async fn differ(
    storage: &dyn Storage,
    duplicate: Location,
    original: Location,
    count: u32,
) -> Result<bool, StoreError> {
    let new = rows::read_intact(storage, duplicate.0, duplicate.1).await?;
    let Some(new) = new.filter(|batch| batch.first == duplicate.1) else { return Ok(false) };
    let Some(old) = rows::read_intact(storage, original.0, original.1).await? else { return Ok(false) };
    Ok(records_differ(&new.stored, &old.stored, old.offset_of(original.1), count)?)
}

/// Compares up to `count` records of `new` with those of `old` from the offset `from` on. Only keys and values count, because
/// a retry can have new timestamps, and new headers from an interceptor.
fn records_differ(new: &StoredBatch, old: &StoredBatch, from: u32, count: u32) -> Result<bool, Malformed> {
    if large_checksum(new)? != large_checksum(old)? {
        return Ok(true);
    }
    if from == 0 && new.records == old.records {
        return Ok(false);
    }
    let open = |batch: &StoredBatch| batch.verify()?.open().map_err(|_| Malformed("batch.records"));
    let (new, old) = (open(new)?, open(old)?);
    let mut pairs = new.iter().zip(old.iter().skip(from as usize)).take(count as usize);
    Ok(pairs.any(|(new, old)| (new.key, new.value) != (old.key, old.value)))
}

fn large_checksum(batch: &StoredBatch) -> Result<Option<u64>, Malformed> {
    Ok(batch
        .property_runs()?
        .into_iter()
        .find_map(|(_, properties)| properties.large)
        .map(|large| large.checksum))
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::{Compression, Message};
    use trunkline_types::TopicId;
    use trunkline_wire::convert::StoredMessage;
    use trunkline_wire::internal::{ChunkedPayload, RecordProperties};

    use super::*;

    fn batch(values: &str, large_checksum: Option<u64>) -> StoredBatch {
        let messages = values.bytes().map(|value| StoredMessage {
            content: Message { payload: vec![value].into(), ..Message::default() },
            properties: RecordProperties {
                large: large_checksum.map(|checksum| ChunkedPayload { checksum, ..Default::default() }),
                ..Default::default()
            },
            producer_seq: None,
        });
        StoredBatch::encode(TopicId(1 << 16), &Vec::from_iter(messages), Compression::Unspecified)
    }

    #[test]
    fn only_the_overlap_is_compared() {
        for (new, from, count, expected) in [
            ("abc", 0, 3, false),
            ("abx", 0, 3, true),
            ("abx", 0, 2, false),
            ("bcd", 1, 3, false),
            ("abc", 1, 2, true),
        ] {
            let differs = records_differ(&batch(new, None), &batch("abc", None), from, count).unwrap();
            assert_eq!(differs, expected, "{count} of {new} at {from}");
        }
    }

    #[test]
    fn large_values_are_compared_by_their_checksums() {
        let differs = |checksum| records_differ(&batch("a", checksum), &batch("a", Some(1)), 0, 1).unwrap();
        assert_eq!([Some(1), Some(2), None].map(differs), [false, true, true]);
    }
}
