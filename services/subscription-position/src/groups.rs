//! This node's members of the position groups that it is a voter of.

use std::cmp::Reverse;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_api::admin_v1::{NodeReport, OpenTransaction};
use trunkline_cluster::groups::{Member, Members, View, group_status};
use trunkline_cluster::metadata::Feed;
use trunkline_ports::consensus::EntryValidator;
use trunkline_ports::{Consensus, NodeContext, StateMachine};
use trunkline_position::{ApplyResult, DeleteIdle, Entry, Positions};
use trunkline_rpc::{CallContext, Process};
use trunkline_types::limits::TRANSACTION_LONG_MS;
use trunkline_types::stored::DecodeError;
use trunkline_types::{ConsumerName, GroupId, MutexExt as _, TopicId};
use trunkline_wire::internal::{Envelope, MetadataChange};

use crate::decoded::DecodedEntries;
use crate::error::{PositionError, StartError};
use crate::metrics::Metrics;

/// How long before the caller's deadline a handler gives up, so that its specific error arrives in time.
const RESPONSE_MARGIN: Duration = Duration::from_millis(20);
/// Maximum wait for this voter to reach the index that a read requires.
const CATCH_UP_WAIT: Duration = Duration::from_millis(100);
/// The most transactions that the status and the metrics name.
const LONG_TRANSACTIONS_MAX: usize = 20;

/// This node's member of one position group.
pub(crate) type GroupMember = Member<SharedState>;

/// Returns when `member` has applied `index`, or fails soon so that the caller tries the next voter.
pub(crate) async fn catch_up(member: &GroupMember, index: u64) -> Result<(), PositionError> {
    member.wait_applied(index, Instant::now() + CATCH_UP_WAIT).await
}

/// All of this node's members of position groups.
pub(crate) struct PositionGroups {
    pub(crate) members: Members<SharedState>,
    pub(crate) metrics: Metrics,
    /// The feed of subscription changes that pop servers watch.
    pub(crate) feed: Feed,
}

impl PositionGroups {
    /// Starts a member of each group that this node is a voter of, in either placement of the cluster map.
    pub(crate) async fn start(
        ctx: &NodeContext,
        consensus: &dyn Consensus,
        metrics: Metrics,
    ) -> Result<Self, StartError> {
        let (groups, feed) =
            ((0..ctx.map().position_groups).map(GroupId::position).collect(), Feed::default());
        let new_machine = |group: GroupId| {
            let state = SharedState::default();
            let machine = PositionStateMachine {
                state: state.clone(),
                decoded: DecodedEntries::default(),
                process: ctx.process.clone(),
                metrics: metrics.clone(),
                group,
                feed: feed.clone(),
            };
            (machine, state)
        };
        let started = Members::start(ctx, consensus, &feed, groups, new_machine).await;
        let members = started.map_err(|(group, source)| StartError::Group { group, source })?;
        Ok(Self { members, metrics, feed })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &GroupMember> + '_ {
        self.members.iter().map(Arc::as_ref)
    }

    /// Returns the member of group `id`. Fails if this node is not a voter of it or its state has diverged.
    pub(crate) fn get(&self, id: GroupId) -> Result<&GroupMember, PositionError> {
        self.members.healthy(id).map(Arc::as_ref)
    }

    /// Like [`Self::get`], for the group that stores the given subscription.
    pub(crate) fn for_subscription(
        &self,
        ctx: &NodeContext,
        topic: TopicId,
        consumer: &ConsumerName,
    ) -> Result<&GroupMember, PositionError> {
        self.get(ctx.map().position_group(topic, consumer.as_str()))
    }

    /// Commits an entry and returns the result of applying it. `call` is the metrics label.
    pub(crate) async fn propose(
        &self,
        member: &GroupMember,
        call: &'static str,
        entry: &Entry,
        deadline: Instant,
    ) -> Result<ApplyResult, PositionError> {
        Ok(self.propose_indexed(member, call, entry, deadline).await?.1)
    }

    /// Like [`Self::propose`], and also waits until this voter has applied the entry.
    pub(crate) async fn propose_and_apply(
        &self,
        member: &GroupMember,
        call: &'static str,
        entry: &Entry,
        deadline: Instant,
    ) -> Result<ApplyResult, PositionError> {
        let (index, result) = self.propose_indexed(member, call, entry, deadline).await?;
        member.wait_applied(index, deadline).await.map_err(|_| PositionError::Unfinished(member.id()))?;
        Ok(result)
    }

    /// Commits an entry, and returns its Raft index and its result.
    pub(crate) async fn propose_indexed(
        &self,
        member: &GroupMember,
        call: &'static str,
        entry: &Entry,
        deadline: Instant,
    ) -> Result<(u64, ApplyResult), PositionError> {
        member.commit(entry, deadline).await.inspect_err(|_| self.metrics.record_proposal(call, "failed"))
    }

    pub(crate) fn status(&self, now_ms: u64) -> NodeReport {
        NodeReport {
            groups: self.iter().map(|member| group_status(member.raft())).collect(),
            long_transactions: self.long_transactions(now_ms),
            ..NodeReport::default()
        }
    }

    /// Returns the oldest long transactions that have only offsets, in the groups that this node leads. They have no topic, so no
    /// ordering group reports them.
    pub(crate) fn long_transactions(&self, now_ms: u64) -> Vec<OpenTransaction> {
        let mut long = Vec::new();
        for member in self.iter().filter(|member| member.leadership().is_leader) {
            let positions = member.read();
            long.extend(positions.transactions().active().filter_map(|producer| {
                let age_ms = now_ms.saturating_sub(producer.without_topics_since_ms()?);
                (age_ms >= TRANSACTION_LONG_MS).then(|| OpenTransaction {
                    transactional_id: producer.name().to_owned(),
                    age_ms,
                    ..Default::default()
                })
            }));
        }
        long.sort_by_key(|one| Reverse(one.age_ms));
        long.truncate(LONG_TRANSACTIONS_MAX);
        long
    }
}

/// One group's applied state. Only the state machine writes it; request handlers read it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedState(Arc<Mutex<Positions>>);

impl SharedState {
    pub(crate) fn read(&self) -> MutexGuard<'_, Positions> {
        self.0.locked()
    }
}

impl View for SharedState {
    type Entry = Entry;
    type Outcome = ApplyResult;
    type Error = PositionError;

    fn encode(entry: &Entry) -> Vec<u8> {
        entry.encode()
    }

    fn decode(result: &[u8]) -> Result<ApplyResult, DecodeError> {
        ApplyResult::decode(result)
    }
}

/// The Raft state machine of one position group.
pub(crate) struct PositionStateMachine {
    state: SharedState,
    decoded: DecodedEntries,
    process: Process,
    metrics: Metrics,
    group: GroupId,
    feed: Feed,
}

impl PositionStateMachine {
    /// Runs `change` on the state and updates the gauges.
    fn change(&self, change: impl FnOnce(&mut Positions) -> Bytes) -> Bytes {
        let mut positions = self.state.read();
        let sizes = |positions: &Positions| {
            let groups = positions.consumer_groups();
            [positions.len(), groups.len(), groups.counted_bytes(), positions.transactions().count()]
                .map(|size| i64::try_from(size).unwrap_or(i64::MAX))
        };
        let before = sizes(&positions);
        let result = change(&mut positions);
        let after = sizes(&positions);
        self.metrics.subscriptions.inc_by(after[0] - before[0]);
        self.metrics.consumer_groups.inc_by(after[1] - before[1]);
        self.metrics.consumer_group_bytes.inc_by(after[2] - before[2]);
        self.metrics.transactional_ids.inc_by(after[3] - before[3]);
        result
    }
}

impl StateMachine for PositionStateMachine {
    fn validator(&self) -> EntryValidator {
        let decoded = self.decoded.clone();
        Box::new(move |entry| decoded.validate(entry).map_err(|error| error.to_string()))
    }

    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        match self.decoded.take(entry) {
            Ok(entry) => {
                let change = subscription_change(index, &entry);
                let result = self.change(|positions| positions.apply(index, entry).encode().into());
                if let Some(change) = change {
                    self.feed.record(self.group, change);
                }
                result
            }
            Err(error) => {
                // Skipping the entry would make this voter's state diverge from the others.
                self.process.refuse(&error.to_string());
                Bytes::new()
            }
        }
    }

    fn snapshot(&self) -> Bytes {
        self.state.read().snapshot().into()
    }

    fn restore(&mut self, index: u64, bytes: &[u8]) -> Result<(), String> {
        let mut outcome = Ok(());
        self.change(|positions| {
            outcome = positions.restore(bytes).map_err(|error| error.to_string());
            Bytes::new()
        });
        self.feed.restored(self.group, index);
        outcome
    }
}

/// Returns the change that the subscription's dispatcher must check, if the entry can cause one.
fn subscription_change(index: u64, entry: &Entry) -> Option<MetadataChange> {
    let (topic, consumer) = match entry {
        Entry::Seek(seek) => (seek.topic_id, &seek.consumer),
        Entry::Update(update) => (update.topic_id, &update.consumer),
        Entry::Delete(delete) | Entry::DeleteIdle(DeleteIdle { delete, .. }) => {
            (delete.topic_id, &delete.consumer)
        }
        _ => return None,
    };
    Some(MetadataChange {
        index,
        topic_id: topic.0,
        consumer: consumer.as_str().to_owned(),
        ..Default::default()
    })
}

/// Checks the caller's envelope, and returns the time by which the handler must respond.
pub(crate) fn admit(
    ctx: &NodeContext,
    context: &CallContext,
    envelope: Option<&Envelope>,
) -> Result<Instant, PositionError> {
    ctx.check_sender(envelope).map(drop).map_err(PositionError::Envelope)?;
    Ok(context.deadline - RESPONSE_MARGIN)
}
