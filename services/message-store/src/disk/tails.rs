//! Finds out whether a discarded record is in the *tail* of a batch, which means that it follows a message with an ID.
//!
//! The key of a batch is its last record. If that record is discarded, the batch must stay until its messages expire.

use std::ops::Range;

use trunkline_ordering::store::LogNo;
use trunkline_ports::{ScanLimit, Storage, StorageError};
use trunkline_types::limits::ENCODED_BATCH_RECORDS_MAX;
use trunkline_types::{MessageId, Sequence, TopicId};

use crate::disk::keys::{self, TailMarker};
use crate::disk::rows::{self, ROWS_MAX};

/// Whether a batch that ends with discarded records also has messages with IDs. `T` identifies the last such message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tail<T> {
    /// No message with an ID precedes the discarded records in their batch.
    None,
    /// This is the last such message.
    After(T),
    /// Rows of `orders` are missing, because an index copy is replacing them.
    Unknown,
}

/// Examines the first batch that ends in the discarded records `seqs`, which must be durable. Only that batch can start
/// before them.
pub(crate) async fn of_run(
    storage: &dyn Storage,
    log: LogNo,
    seqs: Range<Sequence>,
) -> Result<Tail<TailMarker>, StorageError> {
    let Some((last, intact)) = rows::first_row(storage, log, seqs.clone()).await? else {
        return Ok(Tail::None);
    };
    Ok(match of_record(storage, log, seqs.start, intact.map(|batch| batch.first)).await? {
        Tail::None => Tail::None,
        Tail::After(after) => Tail::After(TailMarker { after, log, last }),
        Tail::Unknown => Tail::Unknown,
    })
}

/// Looks for the last message before the discarded record `seq` in the same batch. `first` is the start of that batch, if
/// it can be read. Otherwise, the result can also be an earlier message whose batch has been deleted.
pub(crate) async fn of_record(
    storage: &dyn Storage,
    log: LogNo,
    seq: Sequence,
    first: Option<Sequence>,
) -> Result<Tail<(TopicId, MessageId)>, StorageError> {
    let lowest = first.unwrap_or(seq.saturating_sub(ENCODED_BATCH_RECORDS_MAX.into())).max(Sequence::FIRST);
    // The first row is normally enough.
    let (mut end, mut limit) = (seq, ScanLimit::rows(1));
    while end > lowest {
        let (from, to) = (keys::log_start_key(log), keys::record_key(log, end));
        let page = storage.scan_reverse(keys::ORDERS, from, to, limit).await?;
        if page.is_empty() {
            return Ok(Tail::Unknown);
        }
        for row in &page {
            let (start, run) = rows::decode_order(row)?;
            if start + run.count < end {
                return Ok(Tail::Unknown);
            }
            if !run.is_discarded() {
                // A key in between means that the message belongs to an earlier batch.
                if first.is_none() && rows::first_row(storage, log, end - 1..seq).await?.is_some() {
                    return Ok(Tail::None);
                }
                return Ok(Tail::After((run.topic, run.first_id + (end - 1 - start))));
            }
            end = start;
            if end <= lowest {
                break;
            }
        }
        limit = ScanLimit::rows(ROWS_MAX);
    }
    Ok(Tail::None)
}

#[cfg(test)]
mod tests {
    use trunkline_ordering::group::OrderedRun;
    use trunkline_ports::Batch;
    use trunkline_testkit::MemoryStorage;
    use trunkline_testkit::storage::Damage;

    use super::*;
    use crate::disk::log_batch::test_batch;

    const TOPIC: TopicId = TopicId(1 << 16);
    const LOG: LogNo = LogNo(1);

    #[tokio::test]
    async fn only_a_batch_with_messages_has_a_tail() {
        for damage in [None, Some(Damage::Flipped), Some(Damage::Unreadable)] {
            let (storage, mut written) = (MemoryStorage::new(), Batch::new());
            for (first, count) in [(1, 5), (6, 2), (8, 1), (9, 3), (12, 3)] {
                let batch = test_batch(TOPIC, first, count, 10);
                written.put(
                    keys::RECORDS,
                    keys::record_key(LOG, batch.last()),
                    keys::batch_value(&batch.stored),
                );
            }
            // The row of record 12 is missing.
            for (seq, first_id, count) in [(1, 7, 2), (3, 0, 1), (4, 0, 4), (8, 9, 1), (9, 0, 3), (13, 0, 2)]
            {
                let run =
                    OrderedRun { topic: TOPIC, first_id: MessageId(first_id), count, producer_seq: None };
                written.put(keys::ORDERS, keys::record_key(LOG, Sequence(seq)), keys::order_value(&run));
            }
            storage.write(written).await.unwrap();
            if let Some(damage) = damage {
                assert_eq!(storage.damage(keys::RECORDS, &[7; 10], damage), 5);
            }
            let marker = TailMarker { after: (TOPIC, MessageId(8)), log: LOG, last: Sequence(5) };
            for (seqs, expected) in [
                (3..4, Tail::None),
                (4..8, Tail::After(marker)),
                (9..12, Tail::None),
                (13..15, Tail::Unknown),
            ] {
                let tail = of_run(&storage, LOG, Sequence::range(seqs.clone())).await;
                assert_eq!(tail, Ok(expected), "{seqs:?} with {damage:?}");
            }
        }
    }
}
