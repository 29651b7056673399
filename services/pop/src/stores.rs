//! The client of the message stores.
//!
//! A read goes to the local replicas first, in rank order. It goes to another datacenter if no local replica
//! can serve it, or if an ordered message stays unreadable locally. `lag` tracks such lagging stores, and limits those
//! reads. Other local stores are tried too, in case they have become replicas in a cluster map that this server lacks.
//!
//! A store that is only slow keeps its reads until their deadlines. Repeating them elsewhere would add to the load.

pub(crate) mod append;
mod archive_failures;
mod batches;
pub(crate) mod ends;
mod keys;
mod lag;
pub(crate) mod memory;
pub(crate) mod payloads;
mod read_batch;
mod read_link;
pub(crate) mod reader;
pub(crate) mod sizes;
pub(crate) mod unopened;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use thiserror::Error;
use tokio::time::Instant;
use tracing::warn;
use trunkline_api::{Code, Status, retry};
use trunkline_cluster::peers::{Candidate, PeerSelector, local};
use trunkline_delivery::dispatcher::{pack, unpack};
use trunkline_delivery::token::PrincipalTag;
use trunkline_position::Filters;
use trunkline_rpc::trace;
use trunkline_types::limits::READ_MESSAGES_MAX;
use trunkline_types::{MessageId, NodeId, TopicId};
use trunkline_wire::convert::{is_archive_loading, is_archive_unreadable};
use trunkline_wire::internal::order_service::FIND_TOPIC;
use trunkline_wire::internal::store_service::{FIND_TIME, READ};
use trunkline_wire::internal::{
    CommitTimeRow, OrderFindTopicRequest, ReadRequest, ReadResponse, StoreFindTimeRequest,
    StoreFindTimeResponse, TopicDescription,
};

use crate::error::PopError;
use crate::metrics::Metrics;
use archive_failures::ArchiveFailures;
use batches::{BatchCache, SharedResponse};
use ends::PartitionLists;
use lag::{LagTracker, RemoteBudget};
use read_link::{ReadLinks, ReadParams, SharedReadResult};

pub(crate) use read_batch::ReadBatch;

/// A message ID above all real ones, and far from overflowing. A read from it returns only the topic's
/// bounds.
pub(crate) const ID_PAST_END: u64 = 1 << 62;
/// Minimum pause after a long poll that returned early without messages.
const PAUSE: Duration = Duration::from_millis(100);
/// The same pause if the message is in another datacenter, but may not be read from there yet.
const LAGGING_PAUSE: Duration = Duration::from_millis(500);
/// The timeout of a read whose result is kept for later calls, in addition to its wait.
pub(crate) const PREFETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a lookup at the voters of this datacenter.
const VOTER_TIMEOUT: Duration = Duration::from_millis(200);

/// The IDs that a store can serve in one partition. All are 0 if no store knows the partition yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Bounds {
    /// The lowest ID that has not expired.
    pub(crate) earliest: MessageId,
    pub(crate) watermark: MessageId,
    /// The ID below which the partition has been compacted, or 0.
    pub(crate) compacted_below: MessageId,
    /// The ID after the last aborted one, or 0.
    pub(crate) aborted_below: MessageId,
    /// The first ID that an open transaction holds back, or 0.
    pub(crate) open_from: MessageId,
    /// Whether the partition may have redriven copies.
    pub(crate) has_redrives: bool,
}

impl From<TopicDescription> for Bounds {
    fn from(found: TopicDescription) -> Self {
        Self {
            earliest: MessageId(found.earliest),
            watermark: MessageId(found.watermark),
            compacted_below: MessageId(found.compacted_below),
            aborted_below: MessageId(found.aborted_below),
            open_from: MessageId(found.open_from),
            has_redrives: found.has_redrives,
        }
    }
}

/// The records of transactions that a read returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Isolation {
    /// The partition ends before its oldest open transaction, and aborted IDs are gaps (I15).
    Committed,
    /// The same, but the placeholders that a restore or a compaction has written for aborted IDs count as messages.
    WithPlaceholders,
    /// The same for restored IDs. Stores skip the aborted ones, unless they are asked for uncommitted records.
    Restored,
    /// The records of open and aborted transactions count as messages.
    Uncommitted,
}

impl Isolation {
    /// Converts the flag of a request.
    pub(crate) fn new(uncommitted: bool) -> Self {
        if uncommitted { Self::Uncommitted } else { Self::Committed }
    }

    /// Returns whether stores are asked for the records of open and aborted transactions.
    fn reads_uncommitted(self) -> bool {
        matches!(self, Self::Uncommitted | Self::Restored)
    }

    /// Returns whether the read returns the records as a backup needs them.
    fn is_for_backup(self) -> bool {
        matches!(self, Self::WithPlaceholders | Self::Restored)
    }
}

/// The parameters of a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadRange<'a> {
    /// The topic ID of the partition.
    pub(crate) topic: TopicId,
    /// The principal toward whose share of the reads in flight this one counts. With `None`, it counts toward the topic's.
    pub(crate) principal: Option<PrincipalTag>,
    /// The first message ID to read.
    pub(crate) from: MessageId,
    pub(crate) messages_max: u64,
    /// The number of messages by which the read may exceed `messages_max`, if that completes a batch.
    pub(crate) overrun_max: u64,
    pub(crate) bytes_max: u64,
    /// How long to wait for a first message.
    pub(crate) wait: Duration,
    /// The time after which the result is of no use.
    pub(crate) deadline: Instant,
    /// Whether a busy server may delay the read until its next batching tick.
    pub(crate) may_linger: bool,
    /// Messages that this filter excludes are counted toward the limits, but are not returned.
    pub(crate) filter: Option<&'a Filters>,
    pub(crate) isolation: Isolation,
    /// Whether redriven copies are returned. Otherwise their IDs are gaps, because each is meant for one subscription.
    pub(crate) includes_redriven: bool,
    /// If set, a read without a `wait` fails at once while the store loads its first message from an object store. See
    /// [`ReadError::is_loading`].
    pub(crate) no_archive_wait: bool,
}

impl ReadRange<'_> {
    /// Returns an unfiltered read of one committed message.
    pub(crate) fn one(
        topic: TopicId,
        principal: Option<PrincipalTag>,
        from: MessageId,
        wait: Duration,
        deadline: Instant,
    ) -> Self {
        Self {
            topic,
            principal,
            from,
            messages_max: 1,
            overrun_max: 0,
            bytes_max: 1,
            wait,
            deadline,
            may_linger: false,
            filter: None,
            isolation: Isolation::Committed,
            includes_redriven: false,
            no_archive_wait: false,
        }
    }
}

/// The results of the stores that one read has tried so far.
#[derive(Default)]
struct TriedStores {
    /// The first result without messages.
    empty_batch: Option<ReadBatch>,
    corrupt_count: usize,
    /// The error of the first store that has itself detected the corruption.
    corruption: Option<String>,
    last_error: Option<Status>,
    /// A local store that is lagging, and the number of messages that it lacks.
    lagging: Option<(NodeId, u64)>,
    /// Whether a local store has rejected the read because it is overloaded.
    is_overloaded: bool,
    /// Whether a remote store was left out, to limit the reads over the WAN.
    is_deferred: bool,
}

/// The form in which a read returns its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// In [`ReadBatch::messages`].
    Opened,
    /// In [`ReadBatch::unopened`].
    Unopened,
}

/// The reason that no store could serve a read.
#[derive(Clone, Debug, Error)]
pub(crate) enum ReadError {
    #[error("the topic is deleted")]
    Deleted,
    /// Holds the packed ID, and a store's error, which names the IDs of an archived object.
    #[error("message {} has no intact copy", unpack(*.0))]
    Corrupt(MessageId, Option<String>),
    /// No store served the read. Holds the last error, if there was one.
    #[error("no store could be read")]
    Unreachable(#[source] Option<Status>),
}

impl ReadError {
    /// Returns whether the store is still loading archived messages, for which the read did not wait.
    pub(crate) fn is_loading(&self) -> bool {
        matches!(self, Self::Unreachable(Some(error)) if is_archive_loading(error))
    }
}

const READS_QUEUED: PopError = PopError::Overloaded(
    "the stores have too many reads queued, or are waiting for an object store; retry later",
);

/// The outcome of a read from one store.
enum ReadOutcome {
    Batch(ReadBatch),
    /// There is no message yet.
    Empty(ReadBatch),
    /// The store has lacked an ordered message for too long. Another store may have it.
    Lagging(ReadBatch),
    UnknownTopic,
    Deleted,
    /// The first batch is corrupt. Holds the store's error, unless this server has detected that.
    Corrupt(Option<String>),
}

/// Reads from the stores, with failover between replicas.
pub(crate) struct StoreClient {
    peers: PeerSelector,
    links: ReadLinks,
    decompressed: BatchCache,
    partition_lists: PartitionLists,
    lag: LagTracker,
    remote_budget: RemoteBudget,
    archive_failures: ArchiveFailures,
    metrics: Metrics,
}

impl StoreClient {
    pub(crate) fn new(peers: PeerSelector, metrics: Metrics) -> Arc<Self> {
        let (links, decompressed) = (ReadLinks::new(peers.clone()), BatchCache::new());
        let (lag, remote_budget) = (LagTracker::default(), RemoteBudget::new());
        let (partition_lists, archive_failures) = (PartitionLists::new(), ArchiveFailures::new());
        Arc::new(Self {
            peers,
            links,
            decompressed,
            partition_lists,
            lag,
            remote_budget,
            archive_failures,
            metrics,
        })
    }

    /// Returns the error for a call that has waited for a read of `topic` until its deadline. If the stores are only slow, it
    /// makes the client retry here, because its calls to another datacenter would be forwarded over the WAN.
    pub(crate) fn timeout_error(&self, topic: TopicId) -> PopError {
        match self.archive_failure(topic) {
            Some(error) => PopError::Rpc(error),
            None if self.links.is_congested() => READS_QUEUED,
            None => PopError::StoresUnreadable,
        }
    }

    /// Returns the error of a store that has recently failed to read archived messages of any partition of `topic`. It names
    /// the object, and the error of each location.
    pub(crate) fn archive_failure(&self, topic: TopicId) -> Option<Status> {
        self.archive_failures.recent(self.topic_of(topic))
    }

    fn topic_of(&self, partition: TopicId) -> TopicId {
        self.peers.ctx().map().partition_layout().topic_of(partition)
    }

    /// Reads messages from `range.from` on, and waits up to `range.wait` for the first one. Returns an empty
    /// batch if none arrives.
    pub(crate) async fn read(&self, range: ReadRange<'_>) -> Result<ReadBatch, ReadError> {
        self.read_in(range, Form::Opened).await
    }

    async fn read_in(&self, range: ReadRange<'_>, form: Form) -> Result<ReadBatch, ReadError> {
        let until = Instant::now() + range.wait;
        let mut tried = TriedStores::default();
        let candidates = self.candidates(range.topic);
        for (index, candidate) in candidates.iter().enumerate() {
            let reserved = match tried.lagging {
                _ if candidate.is_local => Some(0),
                _ if tried.is_overloaded => None,
                Some((store, missing)) => self.reserve_remote_read(store, range.topic, missing),
                None => Some(0),
            };
            let Some(reserved) = reserved else {
                tried.is_deferred = true;
                continue;
            };
            // Only the nearest responding store is long-polled. The others are only checked for messages that
            // it lacks.
            let long_poll = tried.empty_batch.is_none() && tried.corrupt_count == 0;
            let sent_at = Instant::now();
            let outcome =
                self.read_from(candidate, range, form, if long_poll { until } else { sent_at }).await;
            self.count_read(candidate, reserved, sent_at.elapsed(), &outcome);
            match outcome {
                Ok(ReadOutcome::Batch(batch)) => return Ok(batch),
                Ok(ReadOutcome::Empty(batch)) => {
                    tried.empty_batch.get_or_insert(batch);
                    if long_poll {
                        break;
                    }
                }
                Ok(ReadOutcome::Lagging(batch)) => {
                    let missing =
                        (batch.indexed.saturating_since(range.from) + 1).min(range.messages_max.max(1));
                    tried.lagging = tried.lagging.or(candidate.is_local.then_some((candidate.node, missing)));
                    tried.empty_batch.get_or_insert(batch);
                }
                Ok(ReadOutcome::UnknownTopic) => {
                    // If no local store knows the topic yet, it was just created and counts as empty.
                    if !candidates[index + 1..].iter().any(|other| other.is_local && !other.is_fallback) {
                        let (partition, first_id) = (range.topic.partition(), range.from);
                        tried.empty_batch.get_or_insert(ReadBatch {
                            partition,
                            first_id,
                            ..ReadBatch::default()
                        });
                    }
                }
                Ok(ReadOutcome::Deleted) => return Err(ReadError::Deleted),
                Err(error) if error.code() == Code::DeadlineExceeded => {
                    // Before the deadline, the error comes from a store that has dropped the read from its queue.
                    let error = if Instant::now() < range.deadline {
                        READS_QUEUED
                    } else {
                        self.timeout_error(range.topic)
                    };
                    let deferred = tried.empty_batch.map(|batch| ReadBatch { is_deferred: true, ..batch });
                    return deferred
                        .filter(|_| tried.corrupt_count == 0)
                        .ok_or(ReadError::Unreachable(Some(error.into())));
                }
                Err(error) if is_archive_loading(&error) => return Err(ReadError::Unreachable(Some(error))),
                Ok(ReadOutcome::Corrupt(_)) | Err(_) if candidate.is_fallback => {}
                Ok(ReadOutcome::Corrupt(error)) => {
                    tried.corrupt_count += 1;
                    tried.corruption = tried.corruption.take().or(error);
                }
                Err(_) if tried.is_overloaded => {}
                Err(error) => {
                    tried.is_overloaded = candidate.is_local && error.code() == Code::ResourceExhausted;
                    tried.last_error = Some(error);
                }
            }
        }
        self.finish_without_messages(tried, &candidates, range, form, until).await
    }

    /// Returns the result of a read for which none of `candidates` has returned messages.
    async fn finish_without_messages(
        &self,
        tried: TriedStores,
        candidates: &[Candidate],
        range: ReadRange<'_>,
        form: Form,
        until: Instant,
    ) -> Result<ReadBatch, ReadError> {
        let TriedStores {
            empty_batch,
            corrupt_count,
            corruption,
            last_error,
            is_overloaded,
            is_deferred,
            ..
        } = tried;
        let replica_count = candidates.iter().filter(|candidate| !candidate.is_fallback).count();
        match empty_batch {
            Some(batch) if corrupt_count == 0 => {
                pause_after_empty(if is_deferred { LAGGING_PAUSE } else { PAUSE }, until).await;
                Ok(ReadBatch { is_deferred, ..batch })
            }
            None if corrupt_count == 0 && !is_overloaded => {
                Box::pin(self.read_from_other_stores(range, form, until))
                    .await
                    .ok_or(ReadError::Unreachable(last_error))
            }
            _ if corrupt_count == replica_count => {
                Err(ReadError::Corrupt(pack(range.topic.partition(), range.from), corruption))
            }
            _ => Err(ReadError::Unreachable(last_error)),
        }
    }

    /// Returns the bytes reserved for reading the `missing` messages of a lagging `store` from another datacenter, or `None`
    /// if the read must wait.
    fn reserve_remote_read(&self, store: NodeId, topic: TopicId, missing: u64) -> Option<u64> {
        let ctx = self.peers.ctx();
        // Under load, a short lag is a queue and not a broken link.
        if ctx.load.is_congested() && self.lag.lagging_for(store, topic) < ctx.process.failure_timeout() {
            return None;
        }
        self.remote_budget.reserve(missing)
    }

    /// Reads from the local stores that do not have the topic's bucket in this server's cluster map.
    async fn read_from_other_stores(
        &self,
        range: ReadRange<'_>,
        form: Form,
        until: Instant,
    ) -> Option<ReadBatch> {
        for store in self.peers.other_local_stores(range.topic.bucket()).iter() {
            match self.read_from(store, range, form, until).await {
                Ok(ReadOutcome::Batch(batch)) => return Some(batch),
                Ok(ReadOutcome::Empty(batch) | ReadOutcome::Lagging(batch)) => {
                    pause_after_empty(PAUSE, until).await;
                    return Some(batch);
                }
                Ok(ReadOutcome::UnknownTopic | ReadOutcome::Deleted | ReadOutcome::Corrupt(_)) | Err(_) => {}
            }
        }
        None
    }

    /// Returns the topic's watermark, earliest ID and compacted part.
    ///
    /// The values come from the nearest store that knows the topic and has all its ordered messages, or else
    /// from the least lagging local store. Both are 0 if no store knows the topic, or if it is still empty
    /// and no local store knows it.
    pub(crate) async fn bounds(&self, topic: TopicId, deadline: Instant) -> Result<Bounds, PopError> {
        let (mut last_error, mut responded) = (None, false);
        let mut behind: Option<Bounds> = None;
        for candidate in self.peers.stores(topic.bucket()).iter() {
            if !candidate.is_local
                && (behind.is_some() || (responded && self.is_empty(topic, deadline).await))
            {
                break;
            }
            let until = deadline.min(self.failure_deadline());
            match self.read_bounds(candidate, topic, until).await {
                Ok(response) if response.unknown_topic => responded = true,
                Ok(response) => {
                    let (watermark, earliest) = (MessageId(response.watermark), MessageId(response.earliest));
                    let compacted_below = MessageId(response.compacted_below);
                    let aborted_below = MessageId(response.aborted_below);
                    let open_from = MessageId(response.open_from);
                    let has_redrives = response.has_redrives;
                    let bounds = Bounds {
                        earliest,
                        watermark,
                        compacted_below,
                        aborted_below,
                        open_from,
                        has_redrives,
                    };
                    if watermark >= MessageId(response.indexed) {
                        return Ok(bounds);
                    }
                    // This store lacks records, for example after downtime or because it is new. Its sibling
                    // may have them.
                    if behind.as_ref().is_none_or(|other| other.watermark < watermark) {
                        behind = Some(bounds);
                    }
                }
                Err(error) => last_error = Some(error),
            }
        }
        if let Some(bounds) = behind {
            return Ok(bounds);
        }
        match last_error {
            Some(error) if !responded && retry::is_retryable_elsewhere(&error) => {
                Err(PopError::StoresUnreachable)
            }
            Some(error) if !responded => Err(error.into()),
            _ => Ok(Bounds::default()),
        }
    }

    /// Returns whether a voter of this datacenter has the topic without any message. The stores learn of a new topic
    /// just after that voter, and asking the other datacenters in the meantime would take WAN round trips.
    async fn is_empty(&self, topic: TopicId, deadline: Instant) -> bool {
        let ctx = self.peers.ctx();
        let voters = local(&self.peers.voters(ctx.map().ordering_group(topic.bucket())));
        let request =
            OrderFindTopicRequest { envelope: Some(ctx.envelope()), topic_id: topic.0, ..Default::default() };
        let until = deadline.min(Instant::now() + VOTER_TIMEOUT);
        let found = self.peers.call(&voters, FIND_TOPIC, &request, until).await;
        found.is_ok_and(|found| MessageId(found.next_id) == MessageId::FIRST)
    }

    /// Returns the highest watermark among all reachable stores of the topic, or 0 if there is none. Open transactions do
    /// not limit it.
    pub(crate) async fn watermark_highest(&self, topic: TopicId, deadline: Instant) -> MessageId {
        let until = deadline.min(self.failure_deadline());
        let candidates = self.peers.stores(topic.bucket());
        let requests = candidates.iter().map(|candidate| self.read_bounds(candidate, topic, until));
        let responses = futures::future::join_all(requests).await;
        responses
            .into_iter()
            .flatten()
            .map(|response| MessageId(response.watermark.max(response.open_watermark)))
            .max()
            .unwrap_or_default()
    }

    /// Returns the IDs from the first one whose commit time is `at_ms` or later, up to the end of a store's index.
    /// `at_ms` must not be 0. If there are none, looks for a store whose index has all IDs below `end_min`.
    pub(crate) async fn committed_since(
        &self,
        topic: TopicId,
        at_ms: u64,
        end_min: MessageId,
        deadline: Instant,
    ) -> Result<Range<MessageId>, PopError> {
        let is_complete =
            |found: &StoreFindTimeResponse| found.first_id < found.next_id || found.next_id >= end_min.0;
        let query = StoreFindTimeRequest { at_ms, ..Default::default() };
        let found = self.find_time(topic, query, is_complete, deadline).await?;
        Ok(MessageId(found.first_id.max(1))..MessageId(found.next_id.max(1)))
    }

    /// Returns the commit times of the IDs from `first` to `last`, inclusive, which may be at most 1,000. Each row
    /// applies up to the next one. The rows omit IDs that have expired.
    pub(crate) async fn commit_times(
        &self,
        topic: TopicId,
        first: MessageId,
        last: MessageId,
        deadline: Instant,
    ) -> Result<Vec<CommitTimeRow>, PopError> {
        let query = StoreFindTimeRequest { id: first.0, rows_until: last.0, ..Default::default() };
        Ok(self.find_time(topic, query, has_time, deadline).await?.rows)
    }

    /// Sends `query`, which needs no envelope and no topic ID. Tries the next store if one does not know the topic, or
    /// its response is not complete. If none is complete, returns the one that got furthest.
    async fn find_time(
        &self,
        topic: TopicId,
        query: StoreFindTimeRequest,
        is_complete: impl Fn(&StoreFindTimeResponse) -> bool,
        deadline: Instant,
    ) -> Result<StoreFindTimeResponse, PopError> {
        let candidates = self.peers.stores(topic.bucket());
        let envelope = Some(self.peers.ctx().envelope());
        let request = StoreFindTimeRequest { envelope, topic_id: topic.0, ..query };
        let mut fallback: Option<StoreFindTimeResponse> = None;
        for (index, candidate) in candidates.iter().enumerate() {
            let only_candidate = std::slice::from_ref(candidate);
            let is_last = index + 1 == candidates.len();
            // With a fallback, a store that does not respond must leave time for the rest of the call.
            let is_only_source = is_last && fallback.is_none();
            let until = || if is_only_source { deadline } else { deadline.min(self.failure_deadline()) };
            let call = || self.peers.call(only_candidate, FIND_TIME, &request, until());
            match repeat_while_loading(deadline, call).await {
                Ok(found) if found.topic_deleted => return Err(PopError::TopicDeleted),
                Ok(found) if !found.unknown_topic && is_complete(&found) => return Ok(found),
                Ok(found) => fallback = fallback.into_iter().chain([found]).max_by_key(|found| found.next_id),
                Err(error) if retry::is_retryable_elsewhere(&error) && !is_last => {}
                Err(error) => return fallback.ok_or(error.into()),
            }
        }
        fallback.ok_or(PopError::StoresUnreachable)
    }

    /// Returns the time at which a store that is called now counts as failed.
    fn failure_deadline(&self) -> Instant {
        Instant::now() + self.peers.ctx().process.failure_timeout()
    }

    /// Returns the stores in the order to try them. Local stores that lag on this topic come after the other
    /// local ones.
    fn candidates(&self, topic: TopicId) -> Arc<[Candidate]> {
        let candidates = self.peers.stores(topic.bucket());
        let is_lagging = |candidate: &Candidate| self.lag.is_lagging(candidate.node, topic);
        let local_count = candidates.iter().take_while(|candidate| candidate.is_local).count();
        if !candidates[..local_count].iter().any(is_lagging) {
            return candidates;
        }
        let mut candidates = candidates.to_vec();
        candidates[..local_count].sort_by_key(is_lagging);
        candidates.into()
    }

    /// Reads from one store. Waits until `until` for a first message, unless the store is lagging.
    async fn read_from(
        &self,
        candidate: &Candidate,
        range: ReadRange<'_>,
        form: Form,
        until: Instant,
    ) -> Result<ReadOutcome, Status> {
        let (store, topic) = (candidate.node, range.topic);
        // A store that was lagging first gets an immediate read, to check whether it has caught up.
        let mut may_wait = !self.lag.is_lagging(store, topic);
        loop {
            let wait =
                if may_wait { until.saturating_duration_since(Instant::now()) } else { Duration::ZERO };
            let (result, ended_wait) = self.send_read(candidate, range, wait).await;
            // The link itself detects a silent store, so a timeout shows only that the caller's deadline was too short.
            self.track_reachability(
                candidate,
                result.as_ref().err().filter(|error| error.code() != Code::DeadlineExceeded),
            );
            let shared = match result {
                // The store detected that the first batch is corrupt.
                Err(error) if error.code() == Code::DataLoss => {
                    return Ok(ReadOutcome::Corrupt(Some(error.message().to_owned())));
                }
                Err(error) if is_archive_unreadable(&error) => {
                    self.archive_failures.record(self.topic_of(topic), &error);
                    return Err(error);
                }
                result => result?,
            };
            let response = shared.response();
            self.lag.record_watermark(store, topic, MessageId(response.watermark));
            match self.decode(range, form, &shared, candidate) {
                ReadOutcome::Empty(batch) => {
                    // A store ends a long poll for an ordered but missing message only after the message is
                    // overdue.
                    let is_missing = MessageId(response.indexed) >= range.from;
                    if is_missing && self.lag.record_missing(store, topic, range.from, ended_wait) {
                        return Ok(ReadOutcome::Lagging(batch));
                    }
                    if may_wait || Instant::now() >= until {
                        return Ok(ReadOutcome::Empty(batch));
                    }
                    may_wait = true;
                }
                ReadOutcome::Batch(batch) if batch.has_unresolved_times => {
                    let resolved = Box::pin(self.resolve_times(topic, response, range.deadline)).await?;
                    return Ok(self.decode(range, form, &resolved, candidate));
                }
                outcome => return Ok(outcome),
            }
        }
    }

    /// Returns a copy of `response` whose records have their final due times and ends of TTLs.
    async fn resolve_times(
        &self,
        topic: TopicId,
        response: &ReadResponse,
        deadline: Instant,
    ) -> Result<SharedResponse, Status> {
        let (mut first, last) = (MessageId(response.first_id), MessageId(response.last_id()));
        let (mut rows, mut holds, mut covered) = (Vec::new(), Vec::new(), MessageId(0));
        // A call covers fewer IDs than a response can have, and only the first ID of each batch is needed.
        for selected in &response.batches {
            if covered < first && first <= last {
                covered = last.min(first.saturating_add(READ_MESSAGES_MAX as u64 - 1));
                // A store that lags behind the one that was read can lack a hold.
                let has_holds = |found: &StoreFindTimeResponse| {
                    found.held_below >= response.held_below.min(covered.0 + 1)
                };
                let query = StoreFindTimeRequest { id: first.0, rows_until: covered.0, ..Default::default() };
                let is_complete = |found: &StoreFindTimeResponse| has_time(found) && has_holds(found);
                let found = self.find_time(topic, query, is_complete, deadline).await;
                let found = found.map_err(|error| error.to_status())?;
                if !has_holds(&found) {
                    return Err(PopError::StoresUnreachable.to_status());
                }
                rows.extend(found.rows);
                holds.extend(found.holds);
            }
            first = first.saturating_add(selected.count());
        }
        let mut resolved = response.clone();
        // A batch that stays unchanged is corrupt, which `decode` detects, or has just expired.
        resolved.resolve_times(&rows, &holds);
        Ok(SharedResponse::new(resolved, 1))
    }

    /// Sends a read that waits up to `wait` for a first message. Also returns whether the store itself ended
    /// the long poll.
    async fn send_read(
        &self,
        to: &Candidate,
        range: ReadRange<'_>,
        wait: Duration,
    ) -> (SharedReadResult, bool) {
        let send = |long_poll, deadline| {
            let params = ReadParams {
                topic: range.topic,
                principal: range.principal,
                from: range.from.0,
                messages_max: u32::try_from(range.messages_max).unwrap_or(u32::MAX),
                bytes_max: range.bytes_max,
                long_poll,
                uncommitted: range.isolation.reads_uncommitted(),
                no_archive_wait: range.no_archive_wait && !long_poll,
                may_linger: range.may_linger,
                deadline,
                traceparent: trace::current(),
                ends: None,
                shares_after: None,
            };
            self.links.read(to.node, &to.peer, params)
        };
        if !wait.is_zero() {
            let result = send(true, Instant::now() + wait).await;
            if result.as_ref().err().is_none_or(|error| error.code() != Code::DeadlineExceeded) {
                return (result, true);
            }
        }
        // There was no wait, or it timed out. An immediate read returns the store's current bounds.
        (send(false, range.deadline).await, false)
    }

    /// Reads past the end of the topic, which returns its bounds and no messages.
    async fn read_bounds(
        &self,
        to: &Candidate,
        topic: TopicId,
        until: Instant,
    ) -> Result<ReadResponse, Status> {
        let ctx = self.peers.ctx();
        let request = ReadRequest {
            envelope: Some(ctx.envelope()),
            topic_id: topic.0,
            from: ID_PAST_END,
            max_messages: 1,
            max_bytes: 1,
            uncommitted: false,
        };
        let result = ctx.network.call(&to.peer, READ, &request, trace::call_options(until)).await;
        self.track_reachability(to, result.as_ref().err());
        result
    }

    /// Ranks store `to` last if `error` shows that it is unreachable.
    fn track_reachability(&self, to: &Candidate, error: Option<&Status>) {
        if error.is_some_and(retry::is_unreachable) {
            self.peers.avoid(to.node);
        }
    }

    /// Verifies and adds the batches of a store's response, up to the limits of `range` or the first corrupt batch.
    fn decode(
        &self,
        range: ReadRange<'_>,
        form: Form,
        shared: &SharedResponse,
        from: &Candidate,
    ) -> ReadOutcome {
        let response = shared.response();
        if response.topic_deleted {
            return ReadOutcome::Deleted;
        }
        if response.unknown_topic {
            return ReadOutcome::UnknownTopic;
        }
        let mut read = ReadBatch::new(range.topic.partition(), response);
        if form == Form::Opened && range.filter.is_none() {
            let count = response.count().min(range.messages_max.saturating_add(range.overrun_max));
            read.messages.reserve_exact(usize::try_from(count).unwrap_or(0));
        }
        for (index, selected) in response.batches.iter().enumerate() {
            // A shared response may exceed this caller's limits.
            if read.read_count() >= range.messages_max {
                break;
            }
            let added = match form {
                Form::Opened => shared.open(index, &self.decompressed).and_then(|batch| {
                    read.decompressed_bytes += batch.take_decompressed_bytes();
                    read.add_selected(&batch, selected, range)
                }),
                Form::Unopened => read.add_unopened(selected, range.includes_redriven).map(|()| true),
            };
            let Some(is_complete) = added else {
                let id = read.next_id();
                self.metrics.corrupt_records.inc();
                warn!(topic = %range.topic, %id, store = %from.node, "corrupt record, trying another replica");
                if id == read.first_id {
                    return ReadOutcome::Corrupt(None);
                }
                break;
            };
            if !is_complete {
                break;
            }
        }
        // The aborted IDs follow the store's last message, which a limit may have left out.
        if response.aborted > 0 && !read.lost && read.next_id().0 == response.first_id + response.count() {
            read.skip_to(read.next_id().saturating_add(response.aborted));
        }
        if read.is_empty(range.from) { ReadOutcome::Empty(read) } else { ReadOutcome::Batch(read) }
    }

    fn count_if_remote(&self, candidate: &Candidate) {
        if !candidate.is_local {
            self.metrics.remote_reads.inc();
        }
    }

    /// Updates the metric and the budget of remote reads, from which this read has `reserved` bytes.
    fn count_read(
        &self,
        from: &Candidate,
        reserved: u64,
        took: Duration,
        outcome: &Result<ReadOutcome, Status>,
    ) {
        let bytes = if let Ok(ReadOutcome::Batch(batch)) = outcome { Some(batch.read_bytes()) } else { None };
        match bytes {
            Some(bytes) if from.is_local => self.remote_budget.record_local_read(bytes),
            Some(_) => self.count_if_remote(from),
            None => {}
        }
        if reserved > 0 {
            self.remote_budget.settle(reserved, bytes.unwrap_or(0));
        }
        if reserved > 0 && bytes.is_some() {
            // The first read also opens a connection and a stream.
            self.remote_budget
                .record_delay(took.saturating_sub(self.peers.ctx().map().round_trip_worst() * 3));
        }
    }
}

/// Repeats `call` at one store while that is loading archived messages, at most until `deadline`.
async fn repeat_while_loading<T, F: Future<Output = Result<T, Status>>>(
    deadline: Instant,
    call: impl Fn() -> F,
) -> Result<T, Status> {
    loop {
        let earliest_retry = Instant::now() + PAUSE;
        match call().await {
            Err(error) if is_archive_loading(&error) && Instant::now() + PAUSE < deadline => {}
            result => return result,
        }
        tokio::time::sleep_until(earliest_retry).await;
    }
}

/// Sleeps for `pause`, but at most until `until`, so that early empty responses do not cause a busy loop.
async fn pause_after_empty(pause: Duration, until: Instant) {
    let now = Instant::now();
    // Even a sleep that is over can take a millisecond.
    if now < until {
        tokio::time::sleep_until(until.min(now + pause)).await;
    }
}

/// Returns whether the store knows the commit time of the requested ID.
fn has_time(found: &StoreFindTimeResponse) -> bool {
    found.commit_time_ms > 0 || !found.rows.is_empty()
}

impl From<ReadError> for PopError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Deleted => Self::TopicDeleted,
            ReadError::Corrupt(id, _) => Self::Corrupt(id),
            ReadError::Unreachable(Some(status))
                if status.code() == Code::ResourceExhausted || is_archive_unreadable(&status) =>
            {
                Self::Rpc(status)
            }
            ReadError::Unreachable(_) => Self::StoresUnreadable,
        }
    }
}
