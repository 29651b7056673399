//! The requests that a link sends to a store, and the outcomes that it reports.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_api::v1::{AckLevel, Message};
use trunkline_cluster::append::encode_record;
use trunkline_cluster::topics::TopicInfo;
use trunkline_ports::Span;
use trunkline_types::{Incarnation, NodeId, ProducerSeq, TopicId};
use trunkline_wire::convert::producer_seq;
use trunkline_wire::internal::{Barrier, ChunkedPayload, Record, RecordBody, RelativeTimes};

use crate::admission::Permit;
use crate::error::PushError;
use crate::producers::ProducerScope;

/// Maximum number of outcomes per record: stored, ordered, everywhere, and a final error.
pub(crate) const OUTCOMES_MAX: usize = 4;

/// The time at which a push arrives, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PushTime {
    /// This server's wall clock.
    pub(crate) wall_ms: u64,
    /// The estimated commit time of the topic, or `wall_ms` if this server has no estimate.
    pub(crate) commit_ms: u64,
    /// Whether delays and TTLs count from the commit time that the record will get, and not from `commit_ms`.
    pub(crate) is_relative: bool,
}

/// A message in the form in which stores keep it. It is encoded only once, and its checksum is verified along the path to
/// the pop server.
#[derive(Clone, Debug)]
pub(crate) struct EncodedRecord {
    pub(crate) record: Record,
    pub(crate) producer_seq: Option<ProducerSeq>,
    pub(crate) is_delayed: bool,
}

impl EncodedRecord {
    /// Encodes a validated message. `large` describes a payload that was uploaded to the coordinator in chunks.
    pub(crate) fn new(
        message: Message,
        large: Option<ChunkedPayload>,
        topic: &TopicInfo,
        now: PushTime,
        producers: &mut ProducerScope<'_>,
    ) -> Self {
        // A due time of 0 means that the message is not delayed.
        let due_ms = message.due_ms(if now.is_relative { 1 } else { now.commit_ms });
        let ttl_ms = topic.ttl_of(&message).map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        let relative_times =
            (now.is_relative && (due_ms.is_some() || ttl_ms.is_some())).then(|| RelativeTimes {
                delay_ms: message.due_ms(0).filter(|_| message.delay.is_some()).unwrap_or(0),
                ttl_ms: ttl_ms.unwrap_or(0),
            });
        let Message { payload, key, attributes, producer_id, producer_sequence, .. } = message;
        let producer_seq =
            producer_seq(&producer_id, producer_sequence).expect("the caller has validated the message");
        let producer_seq =
            producer_seq.map(|key| ProducerSeq { producer: producers.scope(key.producer), ..key });
        let body = RecordBody {
            payload,
            key,
            attributes,
            push_time_ms: now.wall_ms,
            large,
            provenance: None,
            restored: None,
            expire_time_ms: ttl_ms
                .filter(|_| !now.is_relative)
                .map_or(0, |ttl_ms| now.commit_ms.saturating_add(ttl_ms)),
            due_ms: due_ms.unwrap_or(0),
            relative_times,
        };
        Self {
            record: encode_record(topic.id, &body, producer_seq),
            producer_seq,
            is_delayed: due_ms.is_some(),
        }
    }

    pub(crate) fn checksum(&self) -> u64 {
        self.record.checksum
    }

    /// Returns where the record is appended if it is pushed to `topic`: that topic, or its delay log. `topic` differs
    /// from the one in the record if it was re-created in the meantime.
    pub(crate) fn destination(&self, topic: TopicId) -> TopicId {
        if self.is_delayed { topic.delay_log() } else { topic }
    }
}

/// Identifies one Append stream to one incarnation of a coordinator.
///
/// Order is guaranteed only while it stays the same: a new incarnation writes to new logs, and records on a new stream may
/// overtake those on the old one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppendStreamId {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    /// The stream's number within its link.
    pub(crate) number: u64,
}

impl AppendStreamId {
    /// Returns whether both streams append to the same logs.
    pub(crate) fn has_same_logs(self, other: Self) -> bool {
        (self.node, self.incarnation) == (other.node, other.incarnation)
    }
}

/// The content of an [`AppendBatch`].
#[derive(Debug)]
pub(crate) enum BatchContent {
    /// Records of one topic and of its delay log, in order.
    Records {
        topic: TopicId,
        records: Vec<EncodedRecord>,
        /// The ID of the upload that carried the payload of the only record. `None` if the payloads are inline.
        upload: Option<u64>,
    },
    /// Counts as one record, which is reported as `Ordered` once the records that the barrier covers are ordered.
    Barrier(Barrier),
}

/// Records that one caller appends together.
#[derive(Debug)]
pub(crate) struct AppendBatch {
    pub(crate) content: BatchContent,
    /// The caller's index of the first record. The others follow consecutively.
    pub(crate) first_index: u64,
    pub(crate) level: AckLevel,
    /// The time after which the caller no longer waits for outcomes.
    pub(crate) deadline: Instant,
    /// Receives the outcomes of this batch that have arrived together. Must have capacity for every outcome of every
    /// record in flight, because they may arrive one by one and the link never waits to send them.
    pub(crate) reply: mpsc::Sender<Vec<AppendUpdate>>,
    /// Held until the last record of the batch has completed.
    pub(crate) permit: Arc<Permit>,
    /// The stream that must carry the batch. If it has been replaced, the batch is rejected.
    pub(crate) stream: AppendStreamId,
    /// The value of `AppendRecord.push_stream`: 0, unless the batch is part of a PushStream.
    pub(crate) push_stream: u64,
    /// The batch's span, if the trace is sampled.
    pub(crate) span: Option<Span>,
}

impl AppendBatch {
    /// Reports every record of the batch as not sent.
    pub(crate) fn reject(self) {
        let indexes = (self.first_index..).take(self.record_count());
        let _ =
            self.reply.try_send(AppendUpdate::for_all(indexes, &AppendOutcome::Rejected(PushError::NotSent)));
    }

    pub(crate) fn record_count(&self) -> usize {
        match &self.content {
            BatchContent::Records { records, .. } => records.len(),
            BatchContent::Barrier(_) => 1,
        }
    }
}

/// An outcome of the record with the caller's `index`.
#[derive(Debug)]
pub(crate) struct AppendUpdate {
    pub(crate) index: u64,
    pub(crate) outcome: AppendOutcome,
}

impl AppendUpdate {
    /// Returns the same outcome for each of `indexes`.
    pub(crate) fn for_all(indexes: impl Iterator<Item = u64>, outcome: &AppendOutcome) -> Vec<Self> {
        indexes.map(|index| Self { index, outcome: outcome.clone() }).collect()
    }
}

/// An event reported for a record after it was queued on a store's link.
pub(crate) type AppendOutcome = trunkline_cluster::append::AppendOutcome<PushError>;
