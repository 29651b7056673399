//! The components that the handlers share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::v1::{AckLevel, ListTopicsResponse, Message};
use trunkline_cluster::peers::PeerSelector;
use trunkline_frontend::access::{Authorizer, QuotaTracker};
use trunkline_frontend::rounds::Rounds;
use trunkline_frontend::storage_quotas::StorageQuotas;
use trunkline_frontend::topics::{TopicInfo, TopicResolver};
use trunkline_ports::{NodeContext, Resource};
use trunkline_rpc::Caller;
use trunkline_rpc::data_access::Amount;
use trunkline_rpc::rejections::Rejections;
use trunkline_types::access::NamePattern;
use trunkline_types::limits::STRANDED_AFTER;
use trunkline_types::{NodeId, Partition, TopicId, TopicName};

use crate::drain::Drain;
use crate::error::{PushError, Rejection};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::overload::capacity::Capacity;
use crate::overload::throttle::Throttle;
use crate::request::encoder::PushTime;
use crate::request::sequences::{FirstBatches, Gaps};
use crate::stores::lanes::LaneBarriers;
use crate::stores::primary::{Primaries, Primary};
use crate::stores::replicas::Replicas;
use crate::stores::writers::Writers;

/// The time after its start in which a server normally learns the commit time.
const FIRST_TIME_REPORT: Duration = Duration::from_secs(2);
const TIME_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// A push with a shorter deadline still expires only after this time, because the commit time is not known more exactly.
const LIFETIME_MIN: Duration = Duration::from_millis(500);

/// The components of a push server. Each owns its state.
#[derive(Debug)]
pub(crate) struct PushContext {
    pub(crate) node: NodeContext,
    pub(crate) options: Options,
    pub(crate) capacity: Capacity,
    pub(crate) rejections: Rejections,
    pub(crate) drain: Drain,
    pub(crate) authorizer: Authorizer,
    pub(crate) quotas: QuotaTracker,
    /// The same counts as `quotas`, for PushStreams.
    pub(crate) stream_quotas: QuotaTracker,
    pub(crate) storage: StorageQuotas,
    pub(crate) topics: Arc<TopicResolver>,
    pub(crate) peers: PeerSelector,
    pub(crate) primaries: Primaries,
    pub(crate) writers: Writers,
    pub(crate) lanes: LaneBarriers,
    pub(crate) gaps: Gaps,
    pub(crate) first_batches: FirstBatches,
    pub(crate) replicas: Replicas,
    pub(crate) metrics: Metrics,
    pub(crate) started_at: Instant,
    /// The pages of `ListTopics`, by the topics that the caller may see and the encoded request.
    pub(crate) listings: Rounds<(Vec<NamePattern>, Vec<u8>), ListTopicsResponse>,
}

/// The way to retry after a failed append or upload.
#[derive(Debug)]
pub(crate) enum Recovery {
    /// Look up the topic and its primary again.
    Retry,
    /// Send the records to this store, which is now the bucket's primary.
    FailOver(Primary),
    /// Search for a store that is a replica of the bucket.
    FindReplica,
    /// The failure must not be retried.
    None,
}

impl Recovery {
    /// Returns whether later records go to another store, where they could overtake earlier ones.
    pub(crate) fn changes_primary(&self) -> bool {
        matches!(self, Self::FailOver(_) | Self::FindReplica)
    }
}

impl PushContext {
    /// Counts admitted messages in the metrics and the audit log. This precedes the append, because a push that is
    /// cancelled or fails may still be stored.
    pub(crate) fn record_push(&self, caller: &Caller, topic: &TopicName, messages: usize, bytes: usize) {
        self.metrics.record_bytes(bytes);
        self.node.data_access.push(
            caller,
            topic,
            [Amount { messages: messages as u64, bytes: bytes as u64 }],
        );
    }

    /// Returns the throttles of the stores that get `partitions` of `topic`. A partition can be listed many times.
    pub(crate) fn throttles(&self, topic: &TopicInfo, partitions: &[Partition]) -> Vec<Throttle> {
        let (layout, mut distinct) = (self.node.map().partition_layout(), BTreeSet::new());
        // `collect` would copy and sort one entry for each message.
        for partition in partitions {
            distinct.insert(*partition);
            if distinct.len() == topic.partitions.get() as usize {
                break;
            }
        }
        self.primaries.throttles(distinct.into_iter().map(|one| layout.partition_id(topic.id, one).bucket()))
    }

    /// Updates the topic cache and the choice of the primary after an append or upload to `store` has failed with
    /// `error`. Returns how to retry.
    pub(crate) fn recover(
        &self,
        error: &PushError,
        name: &TopicName,
        topic: TopicId,
        store: NodeId,
    ) -> Recovery {
        match error {
            // The link's state already reflects these failures, so a retry selects another store.
            PushError::NotSent
            | PushError::PrimaryLost
            | PushError::Rejected(Rejection::Draining | Rejection::Unreachable, _) => Recovery::Retry,
            // A retry does not share its batch.
            PushError::Rejected(Rejection::SharedBatch, _) => Recovery::Retry,
            PushError::Rejected(Rejection::TopicDeleted, _) => {
                self.topics.mark_deleted(name, topic);
                Recovery::Retry
            }
            PushError::Rejected(Rejection::Unwritable, _) => {
                self.primaries.fail_over(store, topic.bucket()).map_or(Recovery::None, Recovery::FailOver)
            }
            PushError::Rejected(Rejection::NotReplica, _) => {
                self.primaries.record_not_replica(store, topic.bucket());
                Recovery::FindReplica
            }
            _ => Recovery::None,
        }
    }

    /// On a server that has just started, waits for the commit time if one of `messages` has a delay or a TTL. Without
    /// it, such a message could be due later than its successors. Uses at most half of the time until `deadline`.
    pub(crate) async fn await_commit_time(&self, topic: &TopicInfo, messages: &[Message], deadline: Instant) {
        let (now, reported_by) = (Instant::now(), self.started_at + FIRST_TIME_REPORT);
        let needs_time = |message: &Message| message.is_delayed() || topic.ttl_of(message).is_some();
        if now < reported_by && messages.iter().any(needs_time) {
            let until = reported_by.min(now + deadline.saturating_duration_since(now) / 2);
            while self.push_time(topic.id).is_relative && Instant::now() < until {
                sleep(TIME_CHECK_INTERVAL).await;
            }
        }
    }

    /// Fails if `level` needs another datacenter, and this one is known to be cut off. The push would only be stranded here,
    /// while the client can still fail over.
    pub(crate) fn check_connected(&self, name: &TopicName, level: AckLevel) -> Result<(), PushError> {
        if level >= AckLevel::Ordered && self.topics.client().is_cut_off(name) {
            return Err(PushError::CutOff("give messages their IDs; push to another datacenter"));
        }
        Ok(())
    }

    /// Returns the value of `TaggedBatch.expires_ms` for a push that is sent now (I13).
    pub(crate) fn expires_ms(&self, topic: &TopicInfo, level: AckLevel, deadline: Instant) -> u64 {
        // An acknowledged push must get an ID (I4), and a conditional one has a stricter condition.
        if level < AckLevel::Ordered
            || topic.has_conditional_pushes
            || !self.node.map().features.allows_version_2()
        {
            return 0;
        }
        let lifetime = deadline.saturating_duration_since(Instant::now()).clamp(LIFETIME_MIN, STRANDED_AFTER);
        self.push_time(topic.id).commit_ms + u64::try_from(lifetime.as_millis()).expect("it is a few seconds")
    }

    /// Waits for the `barriers` of a switch between lanes. Before feature version 2, they wait for IDs, so this fails if the
    /// datacenter is cut off.
    pub(crate) async fn await_lane_switch(
        &self,
        name: &TopicName,
        barriers: impl Future<Output = Result<(), PushError>>,
    ) -> Result<(), PushError> {
        /// The time in which a primary passes a barrier that has nothing to wait for.
        const RESPONSE_TIME: Duration = Duration::from_millis(200);
        let cut_off = async {
            sleep(RESPONSE_TIME).await;
            self.topics.client().wait_until_cut_off(name).await;
        };
        tokio::select! {
            biased;
            passed = barriers => passed,
            () = cut_off, if !self.primaries.have_dependencies() => Err(PushError::CutOff("keep small and large messages in order; retry later")),
        }
    }

    /// Records that a shortage of `resource` has rejected a push or paused a stream.
    pub(crate) fn record_throttled(&self, resource: Resource) {
        self.metrics.record_throttled(resource);
        self.node.load.record_throttled(resource);
    }

    /// Returns the time of a push to `topic` that arrives now.
    pub(crate) fn push_time(&self, topic: TopicId) -> PushTime {
        let wall_ms = self.node.process.wall_clock_ms();
        // A push must depend neither on the voters (I7) nor on this server's clock alone.
        let commit_ms = self.topics.client().estimated_commit_time(topic);
        PushTime { wall_ms, commit_ms: commit_ms.unwrap_or(wall_ms), is_relative: commit_ms.is_none() }
    }
}
