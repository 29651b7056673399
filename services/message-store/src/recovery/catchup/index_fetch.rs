//! The receiving side of an index copy: requests buckets from other stores until it has all of them, and
//! validates the responses.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use trunkline_api::{Code, Message as _};
use trunkline_ordering::store::{CopiedTopic, Hold, TRIMMED_TOPIC, TransactionBounds};
use trunkline_ports::{NodeContext, Pacer, Storage};
use trunkline_rpc::process::failure_timeout;
use trunkline_rpc::{Backoff, CallOptions, Peer, TrafficClass};
use trunkline_types::archive::{ArchiveState, ArchivedObject};
use trunkline_types::limits::CONNECT_TIMEOUT;
use trunkline_types::{Bucket, IntervalSet, LogId, MessageId, NodeId, ProducerId, Sequence, TopicId};
use trunkline_wire::convert::{Malformed, number, producer, producer_seq_run};
use trunkline_wire::internal::replication_service::COPY_INDEX;
use trunkline_wire::internal::{self, CopyIndexRequest, CopyIndexResponse};

use crate::convert;
use crate::disk::index_cursors::{Cursors, LocalIndex};
use crate::error::TransferError;
use crate::mailbox::WorkerHandle;
use crate::mailbox::input::{CatchUpInput, IndexPart, SourceLog, SourceRuns, SourceSequences};

/// The first delay is short, because a source is often only a few events behind, and the group may be paused.
const BACKOFF_FIRST: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The bytes per second that a copy keeps while this store is congested. They grow by as much in each [`RATE_STEP`], so
/// that the copy overtakes any load.
const CONGESTED_RATE: u64 = 64 << 10;
const RATE_STEP: Duration = Duration::from_secs(10);

/// The buckets to copy and the stores to copy them from, nearest first.
#[derive(Debug)]
pub(super) struct CopyPlan {
    pub(super) group: u16,
    /// The minimum event index of an acceptable copy. No local row, even from a partial copy, reflects a
    /// later event.
    pub(super) event_index: u64,
    pub(super) buckets: BTreeSet<Bucket>,
    pub(super) sources: Vec<CopySource>,
    /// Whether the copy yields to new messages. It must not if it pauses buckets that are up to date.
    pub(super) yields: bool,
}

/// A store to copy from, and the needed buckets that it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CopySource {
    pub(super) address: Arc<str>,
    pub(super) buckets: BTreeSet<Bucket>,
}

/// Copies each bucket from the first source that provides it. Retries until all buckets are copied.
pub(super) async fn fetch(ctx: NodeContext, handle: WorkerHandle, storage: Arc<dyn Storage>, plan: CopyPlan) {
    let CopyPlan { group, event_index, buckets, sources, yields } = plan;
    let mut fetcher = IndexFetcher {
        pacer: yields.then(|| Pacer::bulk(&ctx.load, CONGESTED_RATE, Duration::from_secs(1))),
        started_at: Instant::now(),
        ctx,
        handle,
        storage,
        group,
        required_index: event_index,
        copied_index: u64::MAX,
        remaining: buckets,
        suspect: BTreeSet::new(),
        last_stream: 0,
        used: BTreeSet::new(),
    };
    let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
    loop {
        for source in &sources {
            match fetcher.fetch_from(source).await {
                Ok(()) => {}
                Err(error) if matches!(error.code(), Code::DataLoss | Code::InvalidArgument) => {
                    tracing::warn!(group, address = %source.address, %error, "the source's index is corrupt or malformed");
                }
                Err(error) => {
                    tracing::debug!(group, address = %source.address, %error, "failed to copy the index from this source");
                }
            }
        }
        if fetcher.remaining.is_empty() {
            let (stream, event_index, sources) = (fetcher.last_stream, fetcher.copied_index, fetcher.used);
            let _ =
                fetcher.handle.send(CatchUpInput::CopyEnded { group, stream, event_index, sources }).await;
            return;
        }
        backoff.wait(&fetcher.ctx.process).await;
    }
}

struct IndexFetcher {
    pacer: Option<Pacer>,
    started_at: Instant,
    ctx: NodeContext,
    handle: WorkerHandle,
    storage: Arc<dyn Storage>,
    group: u16,
    /// The minimum event index of an acceptable stream.
    required_index: u64,
    /// The lowest event index of the completed streams.
    copied_index: u64,
    remaining: BTreeSet<Bucket>,
    /// Buckets of which a stream was inconsistent, in itself or with the local index. The local rows may be wrong, so
    /// these buckets are copied from the start.
    suspect: BTreeSet<Bucket>,
    /// The ID of the last completed stream.
    last_stream: u64,
    /// The addresses of the sources of the completed streams.
    used: BTreeSet<Arc<str>>,
}

impl IndexFetcher {
    /// Copies the remaining buckets that `source` holds, in as many streams as their cursors require.
    async fn fetch_from(&mut self, source: &CopySource) -> Result<(), TransferError> {
        loop {
            let mut buckets = &source.buckets & &self.remaining;
            if buckets.is_empty() {
                return Ok(());
            }
            let is_suspect = !buckets.is_disjoint(&self.suspect);
            buckets.retain(|bucket| self.suspect.contains(bucket) == is_suspect);
            let (group, stream) = (self.group, self.handle.next_stream_id());
            let mut local = self
                .handle
                .request(|reply| CatchUpInput::CopyStream { group, stream, buckets, reply })
                .await?;
            if is_suspect {
                local.cursors = None;
            }
            local.resume(&*self.storage).await?;
            let requested = local.buckets.clone();
            let result = self.fetch_stream(&source.address, stream, local).await;
            if matches!(result, Err(TransferError::Malformed(_))) {
                self.suspect.extend(&requested);
            }
            self.copied_index = self.copied_index.min(result?);
            self.last_stream = stream;
            self.used.insert(source.address.clone());
            self.remaining.retain(|bucket| !requested.contains(bucket));
        }
    }

    /// Copies the buckets of `local` in one stream, and returns the event index of the copy.
    async fn fetch_stream(
        &mut self,
        address: &Arc<str>,
        stream: u64,
        local: LocalIndex,
    ) -> Result<u64, TransferError> {
        let group = self.group;
        // A paced stream fills its window, so it uses a connection that stores need for nothing else.
        let peer = Peer::new(address.clone(), TrafficClass::Records);
        let opening = self.ctx.network.open(&peer, COPY_INDEX, CallOptions::default());
        let (sender, mut receiver) = timeout(CONNECT_TIMEOUT, opening).await??;
        let request = CopyIndexRequest {
            envelope: Some(self.ctx.envelope()),
            group: convert::pack_group(group),
            buckets: local.buckets.iter().map(|bucket| bucket.0.into()).collect(),
            cursors: local.cursors.clone(),
        };
        sender.send(&request).await?;
        let mut next_frame = async || -> Result<CopyIndexResponse, TransferError> {
            let frame = timeout(failure_timeout() * 5, receiver.next()).await??;
            frame.ok_or(TransferError::Incomplete("the copy ended before it was complete"))
        };
        let mut frame = next_frame().await?;
        let mut validator = CopyValidator::new(local, &frame)?;
        loop {
            if validator.event_index < self.required_index || validator.is_ahead_of(&frame) {
                return Err(TransferError::Incomplete("the source has not applied enough order events"));
            }
            let bytes = frame.encoded_len();
            if let Some(pacer) = &self.pacer {
                let steps = self.started_at.elapsed().as_secs() / RATE_STEP.as_secs();
                pacer.set_rate_min(CONGESTED_RATE * (steps + 1));
                pacer.admit(bytes as u64).await;
            }
            let permit = self.handle.reserve_replication(bytes).await?;
            let part = validator.validate(frame)?;
            // Rows from this copy are about to be written, so older copies are no longer acceptable.
            self.required_index = part.event_index;
            let done = part.done;
            self.handle.send(CatchUpInput::CopyPart { group, stream, part: Box::new(part), permit }).await?;
            if done {
                return Ok(self.required_index);
            }
            frame = next_frame().await?;
        }
    }
}

/// Checks that the messages of one copy stream are consistent and complete, and that they continue the local index.
#[derive(Debug)]
struct CopyValidator {
    /// The index that the stream continues. It has only buckets if the stream starts from the beginning.
    local: LocalIndex,
    cursors: Cursors,
    event_index: u64,
    /// The bucket, next expected sequence and ordered end of each log.
    logs: BTreeMap<u32, (Bucket, Sequence, Sequence)>,
    /// The number of records between the next expected sequences and the ends.
    records_left: u64,
    ids: BTreeMap<TopicId, IdCounts>,
    /// The number of records that the stream describes only as trimmed.
    trimmed_records: u64,
    /// The archived IDs of each topic that follow the objects which have arrived.
    archived: BTreeMap<TopicId, Range<MessageId>>,
}

/// Counts the message IDs of one topic, to detect an incomplete copy.
#[derive(Clone, Copy, Debug)]
struct IdCounts {
    /// The number of IDs that the local index had before the stream.
    known: u64,
    /// The number of IDs received so far.
    received: u64,
    /// The number of IDs that the topic has assigned.
    total: u64,
    /// The number of trimmed IDs, which the copy may omit. It may omit all IDs of a deleted topic.
    trimmed: u64,
    is_deleted: bool,
}

impl IdCounts {
    fn missing(&self) -> u64 {
        if self.is_deleted { 0 } else { self.total.saturating_sub(self.known + self.received) }
    }

    fn has_excess(&self) -> bool {
        !self.is_deleted && self.known + self.received > self.total
    }

    fn lacks_retained(&self) -> bool {
        self.missing() > self.trimmed.saturating_sub(self.known)
    }
}

impl CopyValidator {
    /// Creates a validator for the stream that starts with `first`, in response to the cursors of `local`.
    fn new(mut local: LocalIndex, first: &CopyIndexResponse) -> Result<Self, Malformed> {
        if !first.incremental || local.cursors.is_none() {
            local = LocalIndex { buckets: local.buckets, ..LocalIndex::default() };
        }
        Ok(Self {
            cursors: local.cursors.as_ref().map(Cursors::parse).transpose()?.unwrap_or_default(),
            local,
            event_index: number(first.event_index, "event_index")?,
            logs: BTreeMap::new(),
            records_left: 0,
            ids: BTreeMap::new(),
            trimmed_records: 0,
            archived: BTreeMap::new(),
        })
    }

    /// Returns whether the local index has more of a log or topic than the source. An earlier copy can have taken a
    /// bucket beyond the group's event index.
    fn is_ahead_of(&self, frame: &CopyIndexResponse) -> bool {
        let has_more_ids = |copied: &internal::CopiedTopic| {
            let id = TopicId(copied.topic.as_ref().map_or(0, |topic| topic.topic_id));
            copied.deleted_at == 0 && self.next_id(id).0 > copied.next_id
        };
        let has_more_records = |copied: &internal::CopiedLog| {
            convert::log_id(copied.log).is_ok_and(|log| self.cursors.log(&log).0 > copied.ordered)
        };
        frame.topics.iter().any(has_more_ids) || frame.logs.iter().any(has_more_records)
    }

    /// Returns a topic's next ID in the local index.
    fn next_id(&self, topic: TopicId) -> MessageId {
        self.local.next_ids.get(&topic).copied().unwrap_or(MessageId::FIRST)
    }

    /// Returns a producer's sequence numbers in the local index, unless an abort can have freed them. The rows of a
    /// transactional producer are never outdated, because a lookup takes the latest ID of a number.
    fn lasting_sequences(&self, key: (TopicId, ProducerId)) -> Option<&IntervalSet> {
        self.local.producers.get(&key).filter(|_| !key.1.is_transactional())
    }

    fn is_complete(&self) -> bool {
        let lacks_ids = self.ids.values().any(IdCounts::lacks_retained)
            || self.ids.values().map(IdCounts::missing).fold(0, u64::saturating_add) > self.trimmed_records;
        // The number of IDs that interrupted streams have delivered is unknown.
        self.logs.values().all(|(_, next, ordered)| next == ordered)
            && !self.ids.values().any(IdCounts::has_excess)
            && (self.local.is_resumed || !lacks_ids)
    }

    fn validate(&mut self, frame: CopyIndexResponse) -> Result<IndexPart, Malformed> {
        let ended = frame.incarnations_ended.iter().map(|ended| (NodeId(ended.node), ended.counter));
        let part = IndexPart {
            event_index: self.event_index,
            is_incremental: self.local.cursors.is_some(),
            everywhere: number(frame.durable_everywhere, "everywhere")?,
            incarnations_ended: ended.collect(),
            topics: frame.topics.into_iter().map(|topic| self.topic(topic)).collect::<Result<_, _>>()?,
            logs: frame.logs.into_iter().map(|log| self.log(log)).collect::<Result<_, _>>()?,
            ordered: frame.ordered.iter().map(|ordered| self.ordered(ordered)).collect::<Result<_, _>>()?,
            sequences: frame
                .sequences
                .iter()
                .map(|copied| self.sequences(copied))
                .collect::<Result<_, _>>()?,
            producers: frame
                .producers
                .iter()
                .map(|copied| self.producer(copied))
                .collect::<Result<_, _>>()?,
            times: frame.times.iter().map(|time| self.time(time)).collect::<Result<_, _>>()?,
            aborted: self.aborted(&frame.aborted)?,
            holds: frame.holds.iter().map(|hold| self.hold(hold)).collect::<Result<_, _>>()?,
            objects: frame.objects.iter().map(|copied| self.objects(copied)).collect::<Result<_, _>>()?,
            records_left: self.records_left,
            done: frame.done,
        };
        if part.done && !self.is_complete() { Err(Malformed("done")) } else { Ok(part) }
    }

    fn topic(&mut self, copied: internal::CopiedTopic) -> Result<CopiedTopic, Malformed> {
        let topic = copied.topic.ok_or(Malformed("topics.topic"))?;
        let (id, next) = (TopicId(topic.topic_id), convert::positive(copied.next_id, "topics.next_id")?);
        let earliest = convert::positive(copied.earliest.max(1), "topics.earliest")?;
        let deleted_at = number(copied.deleted_at, "topics.deleted_at")?;
        let first_id = convert::first_id(topic.options.as_ref())?;
        let ids = IdCounts {
            // The IDs below the first one of a restored topic never had records.
            known: self.next_id(id).max(first_id).0 - 1,
            received: 0,
            total: next - 1,
            trimmed: earliest - 1,
            is_deleted: deleted_at > 0,
        };
        if earliest > next || !self.local.buckets.contains(&id.bucket()) || self.ids.insert(id, ids).is_some()
        {
            return Err(Malformed("topics.topic_id"));
        }
        let archive = copied.archive.map(ArchiveState::try_from).transpose()?;
        if let Some(ids) = archive.map(|state| state.ids()).filter(|ids| !ids.is_empty()) {
            if ids.end.0 != earliest {
                return Err(Malformed("topics.archive"));
            }
            self.archived.insert(id, ids);
        }
        let options = convert::options_bytes(topic.options.as_ref());
        Ok(CopiedTopic {
            topic: id,
            name: topic.name,
            options,
            deleted_at,
            next: MessageId(next),
            trimmed: MessageId(earliest),
            compaction: convert::compaction(copied.compaction)?,
            archive,
            transactions: TransactionBounds::from_raw((
                number(copied.open_from, "topics.open_from")?,
                number(copied.aborted_below, "topics.aborted_below")?,
                number(copied.held_below, "topics.held_below")?,
            )),
        })
    }

    fn log(&mut self, copied: internal::CopiedLog) -> Result<SourceLog, Malformed> {
        let name: LogId = convert::log_id(copied.log)?;
        let ordered = convert::sequence(copied.ordered, "logs.ordered")?;
        let from = self.cursors.log(&name);
        self.records_left = self.records_left.saturating_add(ordered.saturating_since(from));
        let is_repeated = self.logs.insert(copied.number, (name.bucket, from, ordered)).is_some();
        if is_repeated || !self.local.buckets.contains(&name.bucket) {
            return Err(Malformed("logs.log"));
        }
        let predecessor = convert::predecessor(copied.predecessor);
        let number = (!copied.closed).then_some(copied.group_number);
        let cut_at = Some(Sequence(copied.cut_at)).filter(|end| (Sequence::FIRST..ordered).contains(end));
        Ok(SourceLog { stream_number: copied.number, name, predecessor, number, ordered, cut_at })
    }

    fn sequences(&self, copied: &internal::CopiedSequences) -> Result<SourceSequences, Malformed> {
        let count = convert::positive(copied.count, "sequences.count")?;
        let first_id = convert::positive(copied.first_id, "sequences.first_id")?;
        let producer_seq = producer_seq_run(&copied.producer_id, copied.producer_sequence, count)?;
        let first = producer_seq.ok_or(Malformed("sequences.producer_id"))?;
        let topic = TopicId(copied.topic_id);
        let ids = self.ids.get(&topic).ok_or(Malformed("sequences.topic_id"))?;
        if first_id + count - 1 > ids.total {
            return Err(Malformed("sequences.count"));
        }
        // A known number gets a new ID only after its producer was forgotten. The local rows are outdated then.
        let numbers = first.sequence..first.sequence + count;
        let known = self.lasting_sequences((topic.base(), first.producer)).filter(|_| first_id > ids.known);
        if known.is_some_and(|known| known.missing(numbers.clone()) != [numbers]) {
            return Err(Malformed("sequences.producer_sequence"));
        }
        Ok(SourceSequences { topic, first, first_id: MessageId(first_id), count })
    }

    fn producer(
        &self,
        copied: &internal::CopiedProducer,
    ) -> Result<((TopicId, ProducerId), IntervalSet), Malformed> {
        let key = (TopicId(copied.topic_id), producer(&copied.producer_id)?);
        if !self.ids.contains_key(&key.0) {
            return Err(Malformed("producers.topic_id"));
        }
        let numbers = convert::ranges(&copied.ranges, "producers.ranges")?;
        // A producer loses numbers only if it was forgotten and has returned. The local rows are outdated then.
        let mut known = self.lasting_sequences(key).into_iter().flat_map(IntervalSet::iter);
        if !known.all(|range| numbers.contains_range(range)) {
            return Err(Malformed("producers.ranges"));
        }
        Ok((key, numbers))
    }

    fn time(&self, copied: &internal::CopiedTime) -> Result<(TopicId, MessageId, u64), Malformed> {
        let topic = TopicId(copied.topic_id);
        let ids = self.ids.get(&topic).ok_or(Malformed("times.topic_id"))?;
        if copied.id == 0 || copied.id > ids.total {
            return Err(Malformed("times.id"));
        }
        Ok((topic, MessageId(copied.id), number(copied.commit_time_ms, "times.commit_time_ms")?))
    }

    fn hold(&self, copied: &internal::CopiedHold) -> Result<(TopicId, Hold), Malformed> {
        let topic = TopicId(copied.topic_id);
        let ids =
            convert::positive(copied.first_id, "holds.first_id")?..number(copied.end_id, "holds.end_id")?;
        if ids.is_empty() || !self.ids.contains_key(&topic) {
            return Err(Malformed("holds"));
        }
        Ok((topic, Hold { ids: MessageId::range(ids), ended_ms: number(copied.ended_ms, "holds.ended_ms")? }))
    }

    /// A gap is valid. The receiver may have those rows, and otherwise its archive is incomplete, like the source's.
    fn objects(
        &mut self,
        copied: &internal::CopiedObjects,
    ) -> Result<(TopicId, Vec<ArchivedObject>), Malformed> {
        let topic = TopicId(copied.topic_id);
        let rest = self.archived.get_mut(&topic).ok_or(Malformed("objects.topic_id"))?;
        let objects: Vec<_> =
            copied.objects.iter().map(ArchivedObject::try_from).collect::<Result<_, _>>()?;
        for object in &objects {
            if object.end <= rest.start || object.end > rest.end {
                return Err(Malformed("objects.end"));
            }
            rest.start = object.end;
        }
        Ok((topic, objects))
    }

    /// Adjacent ranges stay apart, so that every store has the same rows, and a repeated range overlaps no other.
    fn aborted(
        &self,
        copied: &[internal::CopiedAborts],
    ) -> Result<Vec<(TopicId, Range<MessageId>)>, Malformed> {
        let mut ranges = Vec::new();
        for copied in copied {
            let topic = TopicId(copied.topic_id);
            for pair in copied.ranges.chunks(2) {
                match *pair {
                    [first, end] if self.ids.contains_key(&topic) => {
                        ranges.push((topic, convert::aborted(first, end)?))
                    }
                    _ => return Err(Malformed("aborted")),
                }
            }
        }
        Ok(ranges)
    }

    fn ordered(&mut self, message: &internal::RecordsOrdered) -> Result<SourceRuns, Malformed> {
        let (bucket, next, end) = self.logs.get_mut(&message.number).ok_or(Malformed("ordered.number"))?;
        let (from, runs) = convert::ordered(message)?;
        let upto = from + runs.iter().map(|run| run.count).sum::<u64>();
        if from != *next || upto > *end {
            return Err(Malformed("ordered.from"));
        }
        *next = upto;
        self.records_left = self.records_left.saturating_sub(upto - from);
        let (mut discarded_runs, mut seq) = (BTreeMap::new(), from);
        for (run, encoded) in runs.iter().zip(&message.runs) {
            if run.topic == TRIMMED_TOPIC && run.is_discarded() {
                self.trimmed_records += run.count;
                seq += run.count;
                continue;
            }
            if run.is_discarded() && encoded.discard_index > 0 {
                discarded_runs.insert(seq, number(encoded.discard_index, "ordered.runs.discard_index")?);
            }
            seq += run.count;
            if run.topic.bucket() != *bucket {
                return Err(Malformed("ordered.runs.topic_id"));
            }
            if !run.is_discarded() {
                let counts = self.ids.get_mut(&run.topic).ok_or(Malformed("ordered.runs.topic_id"))?;
                counts.received += run.count;
            }
        }
        Ok(SourceRuns { stream_number: message.number, from, runs, discarded_runs })
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::Topic;
    use trunkline_types::{Incarnation, Lane, Ordinal};

    use super::*;

    fn topic(counter: u64) -> TopicId {
        TopicId::new(counter, Bucket(3))
    }

    fn copied_topic(counter: u64, next_id: u64) -> internal::CopiedTopic {
        let topic = Topic { name: "t".to_owned(), topic_id: topic(counter).0, options: None };
        internal::CopiedTopic { topic: Some(topic), next_id, ..internal::CopiedTopic::default() }
    }

    fn log(number: u32, bucket: u16, ordered: u64) -> internal::CopiedLog {
        let (incarnation, ordinal) = (Incarnation { counter: 1, random: 1 }, Ordinal(number));
        let log = LogId { bucket: Bucket(bucket), node: NodeId(1), incarnation, lane: Lane(0), ordinal };
        internal::CopiedLog { number, log: Some(log.into()), ordered, ..internal::CopiedLog::default() }
    }

    fn ordered(number: u32, from: u64, runs: &[(u64, u64, u64)]) -> internal::RecordsOrdered {
        let run = |&(counter, first_id, count): &(u64, u64, u64)| internal::OrderedRun {
            topic_id: topic(counter).0,
            first_id,
            count,
            discard_index: u64::from(first_id == 0),
            ..internal::OrderedRun::default()
        };
        internal::RecordsOrdered { number, from, runs: runs.iter().map(run).collect() }
    }

    fn sequences(counter: u64, first_id: u64, count: u64) -> internal::CopiedSequences {
        let (producer_id, producer_sequence) = (bytes::Bytes::from_static(&[7; 16]), 5);
        internal::CopiedSequences {
            topic_id: topic(counter).0,
            producer_id,
            producer_sequence,
            first_id,
            count,
        }
    }

    #[test]
    fn validator_rejects_incomplete_or_unrequested_copies() {
        let valid = || CopyIndexResponse {
            topics: vec![copied_topic(1, 4), copied_topic(2, 1)],
            logs: vec![log(1, 3, 4), log(2, 3, 2)],
            ordered: vec![
                ordered(1, 1, &[(1, 1, 2)]),
                ordered(1, 3, &[(9, 0, 1)]),
                ordered(2, 1, &[(1, 3, 1)]),
            ],
            sequences: vec![sequences(1, 1, 2), sequences(1, 3, 1)],
            done: true,
            ..CopyIndexResponse::default()
        };
        type Change = fn(&mut CopyIndexResponse);
        let time = |counter, id, commit_time_ms| internal::CopiedTime {
            topic_id: topic(counter).0,
            id,
            commit_time_ms,
        };
        let valid = || CopyIndexResponse { times: vec![time(1, 1, 500), time(1, 3, 700)], ..valid() };
        let cases: [(&str, Option<&str>, Change); 21] = [
            ("whole", None, |_| {}),
            ("not the last message", None, |frame| {
                frame.done = false;
                frame.ordered.pop();
            }),
            ("a log ends short", Some("done"), |frame| drop(frame.ordered.remove(1))),
            ("trimmed IDs are omitted", None, |frame| {
                frame.topics[0].earliest = 3;
                frame.ordered[0].runs[0] = internal::OrderedRun { count: 2, ..Default::default() };
            }),
            ("untrimmed IDs are omitted", Some("done"), |frame| {
                frame.topics[0].earliest = 2;
                frame.ordered[0].runs[0] = internal::OrderedRun { count: 2, ..Default::default() };
            }),
            ("a deleted topic omits IDs", None, |frame| {
                frame.topics[0].deleted_at = 5;
                frame.ordered[0].runs[0] = internal::OrderedRun { count: 2, ..Default::default() };
            }),
            ("a missing ID has no trimmed run", Some("done"), |frame| {
                (frame.topics[0].earliest, frame.topics[0].next_id) = (2, 5);
            }),
            ("an ID is missing", Some("done"), |frame| frame.topics[0].next_id = 5),
            ("a gap", Some("ordered.from"), |frame| frame.ordered[1].from = 4),
            ("beyond its end", Some("ordered.from"), |frame| frame.ordered[2].runs[0].count = 2),
            ("no such log", Some("ordered.number"), |frame| frame.ordered[2].number = 7),
            ("no such topic", Some("ordered.runs.topic_id"), |frame| drop(frame.topics.remove(0))),
            ("another bucket", Some("logs.log"), |frame| frame.logs[1] = log(2, 4, 2)),
            ("sequences beyond the last ID", Some("sequences.count"), |frame| frame.sequences[1].count = 2),
            ("sequences of another topic", Some("sequences.topic_id"), |frame| {
                frame.sequences[1].topic_id = 1
            }),
            ("no producer", Some("producer_id"), |frame| frame.sequences[0].producer_id.clear()),
            ("no sequence", Some("producer_sequence"), |frame| frame.sequences[0].producer_sequence = 0),
            ("a time of no such topic", Some("times.topic_id"), |frame| frame.times[0].topic_id = 1),
            ("a time of an unknown ID", Some("times.id"), |frame| frame.times[1].id = 4),
            ("no time", Some("times.commit_time_ms"), |frame| frame.times[1].commit_time_ms = u64::MAX),
            ("a log twice", Some("logs.log"), |frame| frame.logs[1] = log(1, 3, 2)),
        ];
        for (name, expected, change) in cases {
            let mut frame = valid();
            change(&mut frame);
            let local = LocalIndex { buckets: [Bucket(3)].into(), ..LocalIndex::default() };
            let result = CopyValidator::new(local, &frame).unwrap().validate(frame);
            assert_eq!(result.err().map(|malformed| malformed.0), expected, "{name}");
        }
        let frame = CopyIndexResponse { event_index: u64::MAX, ..valid() };
        assert_eq!(CopyValidator::new(LocalIndex::default(), &frame).err(), Some(Malformed("event_index")));
    }

    #[test]
    fn objects_must_ascend_within_the_archive_of_their_topic() {
        let object = |first, end| {
            ArchivedObject { first: MessageId(first), end: MessageId(end), ..ArchivedObject::default() }
                .into()
        };
        let page = |objects| internal::CopiedObjects { topic_id: topic(1).0, objects };
        let valid = || CopyIndexResponse {
            topics: vec![internal::CopiedTopic {
                earliest: 9,
                archive: Some(internal::ArchiveState { next_serial: 2, earliest: 3, below: 9 }),
                ..copied_topic(1, 9)
            }],
            objects: vec![page(vec![object(1, 5)]), page(vec![object(5, 7), object(7, 9)])],
            ..CopyIndexResponse::default()
        };
        type Change = fn(&mut CopyIndexResponse);
        let cases: [(&str, Option<&str>, Change); 7] = [
            ("whole", None, |_| {}),
            ("the receiver has a row", None, |frame| drop(frame.objects[1].objects.remove(0))),
            ("descending", Some("objects.end"), |frame| frame.objects.reverse()),
            ("expired", Some("objects.end"), |frame| frame.objects[0].objects[0].end = 3),
            ("not archived", Some("objects.end"), |frame| frame.objects[1].objects[1].end = 10),
            ("no archive", Some("objects.topic_id"), |frame| frame.topics[0].archive = None),
            ("the log overlaps the archive", Some("topics.archive"), |frame| frame.topics[0].earliest = 8),
        ];
        for (name, expected, change) in cases {
            let mut frame = valid();
            change(&mut frame);
            let local = LocalIndex { buckets: [Bucket(3)].into(), ..LocalIndex::default() };
            let result = CopyValidator::new(local, &frame).unwrap().validate(frame);
            assert_eq!(result.err().map(|malformed| malformed.0), expected, "{name}");
        }
    }

    #[test]
    fn incremental_copy_must_continue_the_local_index() {
        let producers = [ProducerId([7; 16]), ProducerId::of_transactional(1, 0)];
        let local = || LocalIndex {
            buckets: [Bucket(3)].into(),
            cursors: Some(internal::IndexCursors {
                logs: vec![internal::IndexLogCursor { log: log(1, 3, 0).log, from: 3 }],
                ..internal::IndexCursors::default()
            }),
            next_ids: [(topic(1), MessageId(3))].into(),
            producers: producers
                .into_iter()
                .map(|id| ((topic(1), id), std::iter::once(3..5).collect()))
                .collect(),
            is_resumed: false,
        };
        let valid = || CopyIndexResponse {
            incremental: true,
            topics: vec![copied_topic(1, 4)],
            logs: vec![log(1, 3, 4)],
            ordered: vec![ordered(1, 3, &[(1, 3, 1)])],
            sequences: vec![sequences(1, 3, 1)],
            producers: vec![internal::CopiedProducer {
                topic_id: topic(1).0,
                producer_id: bytes::Bytes::from_static(&[7; 16]),
                ranges: vec![3, 6],
            }],
            done: true,
            ..CopyIndexResponse::default()
        };
        type Change = fn(&mut CopyIndexResponse);
        let cases: [(&str, Option<&str>, Change); 7] = [
            ("the rest", None, |_| {}),
            ("a copy from the start", None, |frame| {
                frame.incremental = false;
                frame.ordered[0] = ordered(1, 1, &[(1, 1, 3)]);
            }),
            ("not from the cursor", Some("ordered.from"), |frame| frame.ordered[0].from = 2),
            ("an ID is missing", Some("done"), |frame| frame.topics[0].next_id = 5),
            ("a number has a second ID", Some("sequences.producer_sequence"), |frame| {
                frame.sequences[0].producer_sequence = 4;
            }),
            ("a number is gone", Some("producers.ranges"), |frame| frame.producers[0].ranges[0] = 4),
            ("both after an abort", None, |frame| {
                let id = bytes::Bytes::copy_from_slice(&ProducerId::of_transactional(1, 0).0);
                (frame.sequences[0].producer_id, frame.sequences[0].producer_sequence) = (id.clone(), 4);
                (frame.producers[0].producer_id, frame.producers[0].ranges) = (id, vec![4, 5]);
            }),
        ];
        for (name, expected, change) in cases {
            let mut frame = valid();
            change(&mut frame);
            let mut validator = CopyValidator::new(local(), &frame).unwrap();
            assert!(!validator.is_ahead_of(&frame), "{name}");
            assert_eq!(validator.validate(frame).err().map(|malformed| malformed.0), expected, "{name}");
        }
        let validator = CopyValidator::new(local(), &valid()).unwrap();
        assert!(validator.is_ahead_of(&CopyIndexResponse { logs: vec![log(1, 3, 2)], ..valid() }));
        assert!(validator.is_ahead_of(&CopyIndexResponse { topics: vec![copied_topic(1, 2)], ..valid() }));
    }
}
