//! The cursors of an index copy, which tell the source how much of the index the receiver already has.
//!
//! The order of a log, and the commit times and sequence numbers of a topic, each arrive and are written in ascending
//! order. A store therefore always has a prefix of each, even after an interrupted copy, and one number describes it.
//! The rows of archived objects are written only at the end of a stream, together with the state of their archive.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_api::Message as _;
use trunkline_ordering::ClosedLogs;
use trunkline_ordering::store::{ArchiveIndex, Catalog, LogNo};
use trunkline_ports::{ColumnFamily, ScanLimit, Storage, StorageError};
use trunkline_types::limits::{FRAME_BYTES_MAX, PAGE_BYTES_MAX};
use trunkline_types::{Bucket, IntervalSet, Lane, LogId, MessageId, NodeId, ProducerId, Sequence, TopicId};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::{ClosedLogRanges, IndexCursors, IndexLogCursor, IndexTopicCursor};

use crate::convert;
use crate::disk::{keys, rows};

/// The maximum size of one bucket's cursors. A bucket with larger ones is copied from the start.
const BUCKET_BYTES_MAX: usize = FRAME_BYTES_MAX / 2;

/// The receiver's index of the buckets of one request.
#[derive(Debug, Default)]
pub(crate) struct LocalIndex {
    pub(crate) buckets: BTreeSet<Bucket>,
    /// `None` if the buckets must be copied from the start.
    pub(crate) cursors: Option<IndexCursors>,
    /// The next ID of each topic, according to order events and completed copies.
    pub(crate) next_ids: BTreeMap<TopicId, MessageId>,
    /// The sequence numbers of the IDs below `next_ids`.
    pub(crate) producers: BTreeMap<(TopicId, ProducerId), IntervalSet>,
    /// Whether an interrupted stream may have written rows beyond `next_ids`.
    pub(crate) is_resumed: bool,
}

impl LocalIndex {
    /// Describes the first of `buckets`, and further ones until their cursors reach
    /// [`PAGE_BYTES_MAX`]. `log_cursor` returns the first sequence of a log whose order is needed.
    pub(crate) fn new(
        catalog: &Catalog,
        buckets: &BTreeSet<Bucket>,
        log_cursor: impl Fn(LogNo) -> Sequence,
    ) -> Self {
        let (mut local, mut all, mut bytes) = (Self::default(), IndexCursors::default(), 0);
        for (bucket, cursors) in cursors_by_bucket(catalog, buckets, log_cursor) {
            bytes += cursors.encoded_len();
            if bytes > PAGE_BYTES_MAX && !local.buckets.is_empty() {
                break;
            }
            local.buckets.insert(bucket);
            all.logs.extend(cursors.logs);
            all.closed.extend(cursors.closed);
            all.topics.extend(cursors.topics);
        }
        for (id, topic) in catalog.topics().iter().filter(|(id, _)| local.buckets.contains(&id.bucket())) {
            local.next_ids.insert(id, topic.staged_next);
            for (producer, numbers) in catalog.producers().of_topic(id) {
                local.producers.insert((id, producer), numbers.clone());
            }
        }
        local.cursors = (all.encoded_len() <= BUCKET_BYTES_MAX).then_some(all);
        local
    }

    /// Moves the topics' cursors to the end of the rows that interrupted streams have written.
    pub(crate) async fn resume(&mut self, storage: &dyn Storage) -> Result<(), StorageError> {
        let Some(cursors) = self.cursors.as_mut().filter(|_| self.is_resumed) else { return Ok(()) };
        for cursor in &mut cursors.topics {
            let topic = TopicId(cursor.topic_id);
            // This one stays, because the transactions that were open during an interrupted stream can have been aborted since.
            cursor.aborted_from = aborted_from(cursor).0;
            cursor.times_from = cursor.times_from.max(after_last_row(storage, keys::TIMES, topic).await?.0);
            // This cursor may also move back, because a copy from the start deletes these rows first.
            cursor.sequences_from = after_last_row(storage, keys::SEQUENCE_IDS, topic).await?.0;
        }
        Ok(())
    }
}

fn cursors_by_bucket(
    catalog: &Catalog,
    buckets: &BTreeSet<Bucket>,
    log_cursor: impl Fn(LogNo) -> Sequence,
) -> BTreeMap<Bucket, IndexCursors> {
    let mut all: BTreeMap<_, _> = buckets.iter().map(|&bucket| (bucket, IndexCursors::default())).collect();
    for log in catalog.logs().in_memory() {
        let (name, from) = (catalog.log(log).log_id, log_cursor(log));
        if let Some(cursors) = all.get_mut(&name.bucket).filter(|_| from > Sequence::FIRST) {
            cursors.logs.push(IndexLogCursor { log: Some(name.into()), from: from.0 });
        }
    }
    for ((bucket, node, lane), closed) in catalog.logs().closed_and_complete().intervals() {
        if let Some(cursors) = all.get_mut(&bucket) {
            let (bucket, lane, ranges) = (bucket.0.into(), lane.0.into(), convert::pack_ranges(closed));
            cursors.closed.push(ClosedLogRanges { bucket, node: node.0, lane, ranges });
        }
    }
    for (id, topic) in catalog.topics().iter() {
        if let Some(cursors) = all.get_mut(&id.bucket()) {
            let next = topic.staged_next.0;
            let aborted_from = topic.transactions.open_from.map_or(0, |first| first.0.min(next));
            cursors.topics.push(IndexTopicCursor {
                topic_id: id.0,
                times_from: next,
                sequences_from: next,
                aborted_from,
                archived_from: topic.archive().map(ArchiveIndex::copy_cursor).unwrap_or_default().0,
            });
        }
    }
    all
}

fn aborted_from(cursor: &IndexTopicCursor) -> MessageId {
    MessageId(if cursor.aborted_from > 0 { cursor.aborted_from } else { cursor.times_from })
}

/// Returns the ID that follows the key of a topic's last row in a column family that is keyed by ID.
async fn after_last_row(
    storage: &dyn Storage,
    family: ColumnFamily,
    topic: TopicId,
) -> Result<MessageId, StorageError> {
    let (from, to) = (keys::id_key(topic, MessageId(0)), keys::id_key(topic, MessageId::MAX));
    let last = storage.scan_reverse(family, from, to, ScanLimit::rows(1)).await?;
    let Some((key, _)) = last.first() else { return Ok(MessageId::FIRST) };
    let (_, id) = keys::decode_id_key(key).ok_or_else(|| rows::corrupt(family.name))?;
    Ok(id.saturating_add(1))
}

/// Validated cursors, for lookups. The default value selects the whole index.
#[derive(Debug, Default)]
pub(crate) struct Cursors {
    logs: BTreeMap<LogId, Sequence>,
    closed: ClosedLogs,
    topics: BTreeMap<TopicId, TopicCursor>,
}

/// The first IDs of a topic whose rows the receiver needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TopicCursor {
    pub(crate) times_from: MessageId,
    pub(crate) sequences_from: MessageId,
    pub(crate) aborted_from: MessageId,
    pub(crate) archived_from: MessageId,
}

impl Cursors {
    pub(crate) fn parse(cursors: &IndexCursors) -> Result<Self, Malformed> {
        let log = |cursor: &IndexLogCursor| {
            Ok((convert::log_id(cursor.log)?, convert::sequence(cursor.from, "cursors.logs.from")?))
        };
        let closed = |closed: &ClosedLogRanges| {
            let bucket = u16::try_from(closed.bucket).map_err(|_| Malformed("cursors.closed.bucket"))?;
            let lane = u8::try_from(closed.lane).map_err(|_| Malformed("cursors.closed.lane"))?;
            let ranges = convert::ranges(&closed.ranges, "cursors.closed.ranges")?;
            Ok(((Bucket(bucket), NodeId(closed.node), Lane(lane)), ranges))
        };
        let topic = |cursor: &IndexTopicCursor| {
            let times_from = MessageId(convert::positive(cursor.times_from, "cursors.topics.times_from")?);
            let sequences_from =
                MessageId(convert::positive(cursor.sequences_from, "cursors.topics.sequences_from")?);
            let (aborted_from, archived_from) = (aborted_from(cursor), MessageId(cursor.archived_from));
            Ok((
                TopicId(cursor.topic_id),
                TopicCursor { times_from, sequences_from, aborted_from, archived_from },
            ))
        };
        let closed = cursors.closed.iter().map(closed).collect::<Result<_, Malformed>>()?;
        Ok(Self {
            logs: cursors.logs.iter().map(log).collect::<Result<_, Malformed>>()?,
            closed: ClosedLogs::from_intervals(closed),
            topics: cursors.topics.iter().map(topic).collect::<Result<_, Malformed>>()?,
        })
    }

    /// Returns the first sequence of `log` whose order the receiver needs.
    pub(crate) fn log(&self, log: &LogId) -> Sequence {
        self.logs.get(log).copied().unwrap_or(Sequence::FIRST)
    }

    /// Returns whether the receiver has the whole of a closed log.
    pub(crate) fn has_closed(&self, log: &LogId) -> bool {
        self.closed.contains(log)
    }

    pub(crate) fn topic(&self, topic: TopicId) -> TopicCursor {
        let start = TopicCursor {
            times_from: MessageId::FIRST,
            sequences_from: MessageId::FIRST,
            aborted_from: MessageId::FIRST,
            archived_from: MessageId::FIRST,
        };
        self.topics.get(&topic).copied().unwrap_or(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a catalog with the given number of topics in each bucket.
    fn catalog(topics: &[u64]) -> Catalog {
        let mut catalog = Catalog::new(vec![true; topics.len()], 1);
        for (bucket, &count) in (0..).zip(topics) {
            for counter in 1..=count {
                let id = TopicId::new(counter, Bucket(bucket));
                catalog.topics_mut().recover_watermark(id, MessageId(1 << 40), MessageId::FIRST);
            }
        }
        catalog
    }

    #[test]
    fn requests_are_bounded_in_bytes() {
        let catalog = catalog(&[20_000, 20_000, 20_000, 250_000]);
        let request = |buckets: &[u16]| {
            let buckets: BTreeSet<Bucket> = buckets.iter().copied().map(Bucket).collect();
            let local = LocalIndex::new(&catalog, &buckets, |_| Sequence::FIRST);
            (local.buckets.len(), local.cursors.map(|cursors| cursors.topics.len()))
        };
        assert_eq!(request(&[0, 1, 2, 3]), (2, Some(40_000)));
        assert_eq!(request(&[2, 3]), (1, Some(20_000)));
        assert_eq!(request(&[3]), (1, None), "the cursors of this bucket alone are too large");
    }
}
