//! Converts between commit times and message IDs.
//!
//! A row maps the first ID of a range to the range's commit time. A row is written whenever the commit time
//! differs from that of the topic's previous message, so lookups are exact.

use std::ops::Range;

use trunkline_ports::{Storage, StorageError};
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::{StoreFindTimeRequest, StoreFindTimeResponse};

use crate::disk::rows;
use crate::error::{StoreError, WorkerStopped};
use crate::handle::WorkerHandle;
use crate::read::input::{ReadInput, TimesQuery};

/// Handles a `FIND_TIME` call.
pub(crate) async fn find(
    storage: &dyn Storage,
    handle: &WorkerHandle,
    request: &StoreFindTimeRequest,
) -> Result<StoreFindTimeResponse, StoreError> {
    let (topic, id, at_ms) = (TopicId(request.topic_id), MessageId(request.id), request.at_ms);
    let query = TimesQuery { topic, id, all_rows: at_ms > 0 };
    let mut response = StoreFindTimeResponse::default();
    let Some(times) = handle.request(|reply| ReadInput::Times { query, reply }).await?? else {
        response.unknown_topic = true;
        return Ok(response);
    };
    response.topic_deleted = times.deleted;
    if times.deleted {
        return Ok(response);
    }
    response.first_id = times.next.0;
    if let Some(on_disk) = times.on_disk {
        on_disk.await.map_err(|_| WorkerStopped)?;
        let first = first_at(storage, topic, at_ms, times.earliest..times.next).await;
        response.first_id = first?.0;
    }
    if id >= MessageId::FIRST && id < times.next {
        // For a trimmed ID, return the time of the oldest retained message.
        let id = id.max(times.earliest);
        let commit_time = match times.commit_time_ms {
            Some(ms) => Some(ms),
            None => rows::commit_time(storage, topic, id).await?.map(|row| row.1),
        };
        response.commit_time_ms = commit_time.unwrap_or(0);
    }
    Ok(response)
}

/// Returns the first of `ids` with a commit time of `at_ms` or later, or the end of `ids`.
///
/// Commit time ascends, except after clocks that were ahead have been corrected. Rows that are dated too late
/// can only make the result lower, so no message is skipped. The search ignores them if a later row proves
/// them too old.
async fn first_at(
    storage: &dyn Storage,
    topic: TopicId,
    at_ms: u64,
    ids: Range<MessageId>,
) -> Result<MessageId, StorageError> {
    let time_of =
        async |id| rows::commit_time(storage, topic, id).await.map(|row| row.map_or(0, |(_, ms)| ms));
    let last_ms = time_of(ids.end.saturating_sub(1)).await?;
    let mut from = ids.start;
    loop {
        let first = bisect(storage, topic, from..ids.end, |ms| ms >= at_ms).await?;
        if first >= ids.end || time_of(first).await? <= last_ms {
            return Ok(first);
        }
        from = bisect(storage, topic, first..ids.end, |ms| ms <= last_ms).await?;
        if from <= first || time_of(from).await? >= at_ms {
            return Ok(first);
        }
    }
}

/// Binary search for an ID whose commit time `matches` while that of the ID before does not. The end of `ids`
/// matches.
async fn bisect(
    storage: &dyn Storage,
    topic: TopicId,
    ids: Range<MessageId>,
    matches: impl Fn(u64) -> bool,
) -> Result<MessageId, StorageError> {
    let (mut low, mut high) = (ids.start, ids.end.max(ids.start));
    while low < high {
        let middle = low + (high - low) / 2;
        match rows::commit_time(storage, topic, middle).await? {
            Some((first, ms)) if matches(ms) => high = first.max(low),
            // An ID without a row is older than every ID that has one.
            Some(_) | None => low = middle + 1,
        }
    }
    Ok(low)
}

#[cfg(test)]
mod tests {
    use trunkline_ports::Batch;
    use trunkline_testkit::MemoryStorage;
    use trunkline_types::Bucket;

    use super::*;
    use crate::disk::keys;

    #[tokio::test(start_paused = true)]
    async fn search_ignores_rows_from_wrong_clocks() {
        let (storage, topic) = (MemoryStorage::new(), TopicId::new(2, Bucket(0)));
        let mut batch = Batch::new();
        for (id, ms) in (1..).zip([100, 9_200, 9_300, 9_400, 9_500, 600, 700]) {
            batch.put(keys::TIMES, keys::id_key(topic, MessageId(id)), keys::time_value(ms));
        }
        storage.write(batch).await.unwrap();
        for (at_ms, expected) in [(100, 1), (150, 2), (600, 2), (601, 7), (701, 8)] {
            assert_eq!(
                first_at(&storage, topic, at_ms, MessageId(1)..MessageId(8)).await,
                Ok(MessageId(expected)),
                "{at_ms}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_at_handles_row_boundaries() {
        let storage = MemoryStorage::new();
        let (topic, neighbors) = (TopicId::new(2, Bucket(0)), [1, 3].map(|n| TopicId::new(n, Bucket(0))));
        let mut batch = Batch::new();
        // IDs 1 to 3 have no row. IDs 4 to 9 were committed at 500, 10 to 99 at 700, and the rest at 900.
        for (id, ms) in [(4, 500), (10, 700), (100, 900)] {
            batch.put(keys::TIMES, keys::id_key(topic, MessageId(id)), keys::time_value(ms));
            for other in neighbors {
                batch.put(keys::TIMES, keys::id_key(other, MessageId(id - 1)), keys::time_value(ms + 1));
            }
        }
        storage.write(batch).await.unwrap();
        let cases = [(1, 4), (499, 4), (500, 4), (501, 10), (700, 10), (701, 100), (900, 100), (901, 120)];
        for (at_ms, expected) in cases {
            assert_eq!(
                first_at(&storage, topic, at_ms, MessageId(1)..MessageId(120)).await,
                Ok(MessageId(expected)),
                "{at_ms}"
            );
        }
        assert_eq!(
            first_at(&storage, topic, 900, MessageId(1)..MessageId(50)).await,
            Ok(MessageId(50)),
            "beyond the requested range"
        );
        assert_eq!(
            first_at(&storage, topic, 1, MessageId(20)..MessageId(120)).await,
            Ok(MessageId(20)),
            "earlier IDs are trimmed"
        );
        assert_eq!(
            first_at(&storage, TopicId::new(9, Bucket(0)), 1, MessageId(1)..MessageId(7)).await,
            Ok(MessageId(7)),
            "without any row"
        );
        assert_eq!(
            first_at(&storage, TopicId::new(9, Bucket(0)), 1, MessageId(1)..MessageId(1)).await,
            Ok(MessageId(1)),
            "without any message"
        );
        for (id, expected) in [(3, None), (4, Some((4, 500))), (99, Some((10, 700))), (100, Some((100, 900)))]
        {
            assert_eq!(
                rows::commit_time(&storage, topic, MessageId(id)).await,
                Ok(expected.map(|(first, ms)| (MessageId(first), ms))),
                "{id}"
            );
        }
    }
}
