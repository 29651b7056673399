//! The receiving side of an index copy: requests buckets from other stores until it has all of them, and
//! validates the responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use trunkline_ordering::store::{CopiedTopic, TRIMMED_TOPIC};
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{Backoff, CallOptions, NodeContext, Peer, TrafficClass};
use trunkline_types::limits::CONNECT_TIMEOUT;
use trunkline_types::{Bucket, LogId, MessageId, NodeId, Sequence, TopicId};
use trunkline_wire::convert::{Malformed, number, producer_seq_run};
use trunkline_wire::internal::replication_service::COPY_INDEX;
use trunkline_wire::internal::{self, CopyIndexRequest, CopyIndexResponse};
use trunkline_wire::{Code, Message as _};

use crate::catchup::input::{CatchUpInput, IndexPart, SourceLog, SourceRuns, SourceSequences};
use crate::convert;
use crate::error::TransferError;
use crate::handle::WorkerHandle;

const BACKOFF_FIRST: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The buckets to copy and the stores to copy them from, nearest first.
#[derive(Debug)]
pub(super) struct CopyPlan {
    pub(super) group: u16,
    /// The minimum event index of an acceptable copy. No local row, even from a partial copy, reflects a
    /// later event.
    pub(super) event_index: u64,
    pub(super) buckets: BTreeSet<Bucket>,
    pub(super) sources: Vec<CopySource>,
}

/// A store to copy from, and the needed buckets that it replicates.
#[derive(Debug)]
pub(super) struct CopySource {
    pub(super) address: Arc<str>,
    pub(super) buckets: BTreeSet<Bucket>,
}

/// Copies each bucket from the first source that provides it. Retries until all buckets are copied.
pub(super) async fn fetch(ctx: NodeContext, handle: WorkerHandle, mut plan: CopyPlan) {
    let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
    let group = plan.group;
    let mut event_index = u64::MAX;
    loop {
        for source in std::mem::take(&mut plan.sources) {
            let buckets: BTreeSet<Bucket> = source.buckets.intersection(&plan.buckets).copied().collect();
            if !buckets.is_empty() {
                match fetch_once(&ctx, &handle, &mut plan, &source.address, &buckets).await {
                    Ok(copied_index) => {
                        event_index = event_index.min(copied_index);
                        plan.buckets.retain(|bucket| !buckets.contains(bucket));
                    }
                    Err(error) if matches!(error.code(), Code::DataLoss | Code::InvalidArgument) => {
                        tracing::warn!(group, address = %source.address, %error, "the source's index is corrupt or malformed");
                    }
                    Err(error) => {
                        tracing::debug!(group, address = %source.address, %error, "failed to copy the index from this source");
                    }
                }
            }
            plan.sources.push(source);
        }
        if plan.buckets.is_empty() {
            let _ = handle.send(CatchUpInput::CopyEnded { group, event_index }).await;
            return;
        }
        backoff.wait(&ctx.process).await;
    }
}

/// Copies `buckets` from one store and returns the event index of the copy.
async fn fetch_once(
    ctx: &NodeContext,
    handle: &WorkerHandle,
    plan: &mut CopyPlan,
    address: &Arc<str>,
    buckets: &BTreeSet<Bucket>,
) -> Result<u64, TransferError> {
    let group = plan.group;
    let peer = Peer::new(address.clone(), TrafficClass::Calls);
    let opening = ctx.network.open(&peer, COPY_INDEX, CallOptions::default());
    let (sender, mut receiver) = timeout(CONNECT_TIMEOUT, opening).await??;
    let request = CopyIndexRequest {
        envelope: Some(ctx.envelope()),
        group: convert::pack_group(group),
        buckets: buckets.iter().map(|bucket| bucket.0.into()).collect(),
    };
    sender.send(&request).await?;
    let stream = handle.next_stream_id();
    let mut validator = None;
    while let Some(frame) = timeout(failure_timeout() * 5, receiver.next()).await?? {
        let permit = handle.reserve_replication(frame.encoded_len()).await?;
        let validator =
            validator.get_or_insert_with(|| CopyValidator::new(buckets.clone(), frame.event_index));
        let part = validator.validate(frame)?;
        if part.event_index < plan.event_index {
            return Err(TransferError::Incomplete("the source has not applied enough order events"));
        }
        // Rows from this copy are about to be written, so older copies are no longer acceptable.
        plan.event_index = part.event_index;
        let (done, event_index) = (part.done, part.event_index);
        handle.send(CatchUpInput::CopyPart { group, stream, part, permit }).await?;
        if done {
            return Ok(event_index);
        }
    }
    Err(TransferError::Incomplete("the copy ended before it was complete"))
}

/// Checks that the messages of one copy stream are consistent and complete.
#[derive(Debug)]
struct CopyValidator {
    buckets: BTreeSet<Bucket>,
    event_index: u64,
    /// The bucket, next expected sequence and ordered end of each log.
    logs: BTreeMap<u32, (Bucket, Sequence, Sequence)>,
    ids: BTreeMap<TopicId, IdCounts>,
    /// The number of records that the stream describes only as trimmed.
    trimmed_records: u64,
}

/// Counts the message IDs of one topic, to detect an incomplete copy.
#[derive(Clone, Copy, Debug)]
struct IdCounts {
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
        if self.is_deleted { 0 } else { self.total.saturating_sub(self.received) }
    }

    fn is_complete(&self) -> bool {
        self.is_deleted || (self.received <= self.total && self.missing() <= self.trimmed)
    }
}

impl CopyValidator {
    fn new(buckets: BTreeSet<Bucket>, event_index: u64) -> Self {
        Self { buckets, event_index, logs: BTreeMap::new(), ids: BTreeMap::new(), trimmed_records: 0 }
    }

    fn validate(&mut self, frame: CopyIndexResponse) -> Result<IndexPart, Malformed> {
        let event_index = number(self.event_index, "event_index")?;
        let ended = frame.incarnations_ended.iter().map(|ended| (NodeId(ended.node), ended.counter));
        let part = IndexPart {
            event_index,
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
            times: frame.times.iter().map(|time| self.time(time)).collect::<Result<_, _>>()?,
            done: frame.done,
        };
        let complete = self.logs.values().all(|(_, next, ordered)| next == ordered)
            && self.ids.values().all(IdCounts::is_complete)
            && self.ids.values().map(IdCounts::missing).sum::<u64>() <= self.trimmed_records;
        if part.done && !complete { Err(Malformed("done")) } else { Ok(part) }
    }

    fn topic(&mut self, copied: internal::CopiedTopic) -> Result<CopiedTopic, Malformed> {
        let topic = copied.topic.ok_or(Malformed("topics.topic"))?;
        let (id, next) = (TopicId(topic.topic_id), convert::positive(copied.next_id, "topics.next_id")?);
        let earliest = convert::positive(copied.earliest.max(1), "topics.earliest")?;
        let deleted_at = number(copied.deleted_at, "topics.deleted_at")?;
        let ids =
            IdCounts { received: 0, total: next - 1, trimmed: earliest - 1, is_deleted: deleted_at > 0 };
        if earliest > next || !self.buckets.contains(&id.bucket()) || self.ids.insert(id, ids).is_some() {
            return Err(Malformed("topics.topic_id"));
        }
        let options = convert::options_bytes(topic.options.as_ref());
        Ok(CopiedTopic {
            topic: id,
            name: topic.name,
            options,
            deleted_at,
            next: MessageId(next),
            trimmed: MessageId(earliest),
        })
    }

    fn log(&mut self, copied: internal::CopiedLog) -> Result<SourceLog, Malformed> {
        let name: LogId = convert::log_id(copied.log)?;
        let ordered = convert::sequence(copied.ordered, "logs.ordered")?;
        let is_repeated = self.logs.insert(copied.number, (name.bucket, Sequence::FIRST, ordered)).is_some();
        if is_repeated || !self.buckets.contains(&name.bucket) {
            return Err(Malformed("logs.log"));
        }
        let predecessor = convert::predecessor(copied.predecessor);
        let number = (!copied.closed).then_some(copied.group_number);
        Ok(SourceLog { stream_number: copied.number, name, predecessor, number, ordered })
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
        Ok(SourceSequences { topic, first, first_id: MessageId(first_id), count })
    }

    fn time(&self, copied: &internal::CopiedTime) -> Result<(TopicId, MessageId, u64), Malformed> {
        let topic = TopicId(copied.topic_id);
        let ids = self.ids.get(&topic).ok_or(Malformed("times.topic_id"))?;
        if copied.id == 0 || copied.id > ids.total {
            return Err(Malformed("times.id"));
        }
        Ok((topic, MessageId(copied.id), number(copied.commit_time_ms, "times.commit_time_ms")?))
    }

    fn ordered(&mut self, message: &internal::RecordsOrdered) -> Result<SourceRuns, Malformed> {
        let (bucket, next, end) = self.logs.get_mut(&message.number).ok_or(Malformed("ordered.number"))?;
        let (from, runs) = convert::ordered(message)?;
        let upto = from + runs.iter().map(|run| run.count).sum::<u64>();
        if from != *next || upto > *end {
            return Err(Malformed("ordered.from"));
        }
        *next = upto;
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
    use trunkline_types::{Incarnation, Lane, Ordinal};
    use trunkline_wire::v1::Topic;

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
            let result = CopyValidator::new([Bucket(3)].into(), 7).validate(frame);
            assert_eq!(result.err().map(|malformed| malformed.0), expected, "{name}");
        }
        assert_eq!(
            CopyValidator::new([Bucket(3)].into(), u64::MAX).validate(valid()),
            Err(Malformed("event_index"))
        );
    }
}
