//! Creates, updates, deletes, trims, finds, lists and restores topics.

pub(crate) mod archive;
pub(crate) mod compaction;
pub(crate) mod releases;
pub(crate) mod restore;
pub(crate) mod transactions;
mod update;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout_at};
use trunkline_api::{Message as _, v1};
use trunkline_ordering::group::{ApplyResult, Entry, GroupState, ProducerTable, Topic, TopicTable};
use trunkline_placement::replicas;
use trunkline_ports::NodeContext;
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::limits::{PAGE_BYTES_MAX, PAGE_SIZE_MAX, POSITION_QUERIES_MAX, TOPIC_QUERIES_MAX};
use trunkline_types::{MessageId, PartitionCount, ProducerId, TopicId, TopicName};
use trunkline_wire::internal::store_service::DESCRIBE_TOPICS;
use trunkline_wire::internal::{
    DescribeTopicsRequest, OrderCreateTopicRequest, OrderCreateTopicResponse, OrderDeleteTopicRequest,
    OrderDeleteTopicResponse, OrderFindTopicRequest, OrderFindTopicResponse, OrderListTopicsRequest,
    OrderListTopicsResponse, OrderTrimPartitionRequest, OrderTrimPartitionResponse, OrderUpdateTopicRequest,
    OrderUpdateTopicResponse, PartitionRange, Range, TopicQuery,
};

use crate::convert::{options_bytes, partition_options_bytes, retention, topic, topic_message};
use crate::error::{GroupError, InvalidField, TopicError};
use crate::groups::member::Member;
use crate::leader::positions::{acknowledged, acknowledged_by};
use crate::voter::Voter;

/// Number of attempts at a deletion, which is retried if the topic was deleted concurrently and may have been
/// created again.
const DELETE_ATTEMPTS: usize = 3;
/// Number of attempts at an update, which is retried if it conflicts with another change.
const UPDATE_ATTEMPTS: usize = 5;
/// Maximum wait for this voter to apply a creation that the leader has committed.
const APPLY_WAIT: Duration = Duration::from_millis(200);

/// Serves the topic requests for the ordering groups of this node. A change that fails for lack of a quorum
/// may still take effect.
pub(crate) struct Topics {
    voter: Voter,
    topics_per_group_max: usize,
}

impl Topics {
    pub(crate) fn new(voter: Voter, topics_per_group_max: usize) -> Self {
        Self { voter, topics_per_group_max }
    }

    /// Creates a topic, or returns the existing one. Its options must match, unless the creation is automatic.
    ///
    /// The existing topic's restore may be incomplete. The caller must check this.
    pub(crate) async fn create(
        &self,
        deadline: Instant,
        request: OrderCreateTopicRequest,
    ) -> Result<OrderCreateTopicResponse, TopicError> {
        let member = self.member_for_topic(&request.name)?;
        let options =
            update::with_implied_retention(without_server_options(request.options.unwrap_or_default()));
        check_options(&options)?;
        let (name, retention) = (request.name.clone(), retention(&options));
        let entry = Entry::CreateTopic { name, options: partition_options_bytes(&options), retention };
        let response =
            self.find_or_commit(member, &request.name, &entry, options.partition_count(), deadline).await?;
        let existing = response.topic.as_ref().and_then(|topic| topic.options.clone()).unwrap_or_default();
        if !request.automatic && effective_bytes(without_server_options(existing)) != effective_bytes(options)
        {
            return Err(TopicError::ExistsWithOtherOptions(request.name));
        }
        Ok(response)
    }

    /// Returns the topic `name`. If it does not exist, commits `entry` to create it with this many `partitions`.
    async fn find_or_commit(
        &self,
        member: &Member,
        name: &str,
        entry: &Entry,
        partitions: PartitionCount,
        deadline: Instant,
    ) -> Result<OrderCreateTopicResponse, TopicError> {
        trunkline_api::check::new_topic_name(name).map_err(TopicError::InvalidOptions)?;
        // Returns the result that follows from this voter's state, or `None` if an entry must be committed.
        let without_entry = || {
            member.read(|state| match state.topics().find(name) {
                Some(topic) => {
                    let existing =
                        ApplyResult::Topic { id: topic.id, options: topic.options.to_vec(), created: false };
                    Some((state.applied(), existing))
                }
                None if !self.has_room(state.topics(), partitions.get()) => {
                    Some((state.applied(), ApplyResult::TooManyTopics))
                }
                None => None,
            })
        };
        let mut known = without_entry();
        if known.is_some() {
            // This voter may not have applied a deletion that has already been acknowledged.
            member.confirm(deadline).await?;
            known = without_entry();
        }
        let (index, result) = match known {
            Some(result) => result,
            None => member.commit(entry, deadline).await?,
        };
        // An automatic creation skips `AwaitVisible`, so wait here to let other servers list the topic. The topic exists
        // even if this voter is too far behind.
        let _ = member.wait_applied(index, deadline.min(Instant::now() + APPLY_WAIT)).await;
        match result {
            ApplyResult::Topic { id, options, created } => {
                let topic = Some(topic_message(id, name, &options));
                Ok(OrderCreateTopicResponse { topic, created, group: member.id().to_u32(), index })
            }
            ApplyResult::TooManyTopics => Err(TopicError::TooManyTopics),
            other => Err(GroupError::UnexpectedResult(format!("{other:?}")).into()),
        }
    }

    /// Returns whether a group with these `topics` may get `added` more partitions.
    fn has_room(&self, topics: &TopicTable, added: u32) -> bool {
        added == 0 || topics.len() + added as usize <= self.topics_per_group_max
    }

    /// Changes the options of a topic that the update mask lists.
    pub(crate) async fn update(
        &self,
        deadline: Instant,
        request: OrderUpdateTopicRequest,
    ) -> Result<OrderUpdateTopicResponse, TopicError> {
        let member = self.member_for_topic(&request.name)?;
        let requested = request.options.unwrap_or_default();
        let find = || {
            member.read(|state| {
                let found = state.topics().find(&request.name)?;
                Some((
                    found.id,
                    found.config_index,
                    v1::TopicOptions::decode(&found.options[..]).unwrap_or_default(),
                ))
            })
        };
        for _ in 0..UPDATE_ATTEMPTS {
            if find().is_none_or(|(_, _, options)| options.is_restoring()) {
                member.confirm(deadline).await?;
            }
            let Some((topic, config_index, current)) = find() else {
                return Err(TopicError::NotFound(request.name));
            };
            if current.is_restoring() {
                return Err(TopicError::Restoring(request.name));
            }
            check_seen(&request.name, config_index, request.index_seen)?;
            let (before, was_compacted) = (current.partition_count(), current.is_compacted());
            let merged = update::merge(current, &requested, &request.update_mask)?;
            check_options(&merged)?;
            let added = merged.partition_count().get() - before.get();
            if added > 0 && merged.is_compacted() && !request.confirm_moved_keys {
                return Err(TopicError::KeysWouldMove(request.name));
            }
            if merged.is_compacted() && !was_compacted {
                member.confirm(deadline).await?;
                member.read(|state| check_no_delayed_messages(state.topics(), topic))?;
                if !request.confirm_moved_keys
                    && member.read(|state| state.topics().may_have_uncovered_values(topic))
                {
                    return Err(TopicError::KeysCouldReturn(request.name));
                }
            }
            if !member.read(|state| self.has_room(state.topics(), added)) {
                return Err(TopicError::TooManyTopics);
            }
            let (retention, options) = (retention(&merged), partition_options_bytes(&merged));
            let entry = Entry::ConfigureTopic { topic, config_index, options, retention };
            let (index, result) = member.commit(&entry, deadline).await?;
            if result == ApplyResult::TooManyTopics {
                return Err(TopicError::TooManyTopics);
            }
            if let ApplyResult::Configured { id, options, accepted: true } = result {
                let topic = Some(topic_message(id, &request.name, &options));
                let (age_ms, now_ms) = (retention.max_age_ms(), member.retention_ms());
                let expired_below = member.read(|state| {
                    let partitions =
                        state.topics().partitions(id).filter(|_| update::sets_age(&request.update_mask));
                    partitions.map(|partition| partition.older_than(age_ms, now_ms).0).collect()
                });
                return Ok(OrderUpdateTopicResponse {
                    topic,
                    group: member.id().to_u32(),
                    index,
                    expired_below,
                });
            }
            // The topic was changed or deleted concurrently. Catch up with that before retrying.
            member.wait_applied(index, deadline).await?;
        }
        Err(TopicError::Conflict(request.name))
    }

    /// Deletes a topic. Succeeds with `deleted: false` if it does not exist.
    pub(crate) async fn delete(
        &self,
        deadline: Instant,
        request: OrderDeleteTopicRequest,
    ) -> Result<OrderDeleteTopicResponse, TopicError> {
        let member = self.member_for_topic(&request.name)?;
        let group = member.id().to_u32();
        let find = || {
            member
                .read(|state| state.topics().find(&request.name).map(|topic| (topic.id, topic.config_index)))
        };
        for _ in 0..DELETE_ATTEMPTS {
            let mut found = find();
            if found.is_none() {
                let index = member.confirm(deadline).await?;
                found = find();
                if found.is_none() {
                    return Ok(OrderDeleteTopicResponse { deleted: false, group, index });
                }
            }
            let Some((topic, config_index)) = found else { continue };
            check_seen(&request.name, config_index, request.index_seen)?;
            if request.if_drained {
                match Box::pin(has_backlog(&self.voter.ctx, member, topic, deadline)).await {
                    Some(false) => {}
                    Some(true) => return Err(TopicError::HasBacklog(request.name)),
                    None => return Err(TopicError::BacklogUnknown(request.name)),
                }
            }
            let (index, result) = member.commit(&Entry::DeleteTopic { topic }, deadline).await?;
            if result == ApplyResult::Deleted(true) {
                return Ok(OrderDeleteTopicResponse { deleted: true, group, index });
            }
            // The topic was deleted concurrently. Catch up, because it may have been created again.
            member.wait_applied(index, deadline).await?;
        }
        Err(TopicError::Conflict(request.name))
    }

    /// Commits the ID below which a partition's messages must expire, unless they already have.
    pub(crate) async fn request_trim(
        &self,
        deadline: Instant,
        request: OrderTrimPartitionRequest,
    ) -> Result<OrderTrimPartitionResponse, TopicError> {
        let id = TopicId(request.topic_id);
        let member = self.voter.member_for_id(id)?;
        member.confirm(deadline).await?;
        let found = member.read(|state| {
            let found = state.topics().get(id).filter(|_| !id.is_hidden())?;
            Some((topic(found), found.first_readable_id(), found.next_id))
        });
        let (found, earliest_id, next_id) = found.ok_or_else(|| TopicError::NotFound(id.to_string()))?;
        if found.options.is_some_and(|options| options.is_restoring()) {
            return Err(TopicError::Restoring(found.name));
        }
        let below = if request.below == 0 { next_id } else { MessageId(request.below) };
        if below > next_id {
            return Err(TopicError::BeyondEnd { below: below.0, next_id: next_id.0 });
        }
        if below > earliest_id {
            member.commit(&Entry::RequestTrim { topic: id, below }, deadline).await?;
        }
        Ok(OrderTrimPartitionResponse { below: below.0 })
    }

    /// Looks up a topic by name, or by ID if the name is empty. The read is linearizable if `request.confirmed`
    /// is set.
    pub(crate) async fn find(
        &self,
        deadline: Instant,
        request: OrderFindTopicRequest,
    ) -> Result<OrderFindTopicResponse, TopicError> {
        let id = TopicId(request.topic_id);
        let member = if request.name.is_empty() {
            self.voter.member_for_id(id)?
        } else {
            self.member_for_topic(&request.name)?
        };
        if request.confirmed {
            member.confirm(deadline).await?;
        }
        let found = |existing: Option<&Topic>| OrderFindTopicResponse {
            found: existing.is_some(),
            topic: existing.map(topic),
            next_id: existing.map_or(0, |existing| existing.next_id.0),
            earliest_id: existing.map_or(0, |existing| existing.first_readable_id().0),
            compaction: existing.and_then(Topic::compacted).map(Into::into),
            ..OrderFindTopicResponse::default()
        };
        let commit_time_ms = member.estimated_ms(&self.voter.clocks).unwrap_or(0);
        Ok(member.read(|state| {
            let response = match request.name.as_str() {
                "" => {
                    let deleted = state.topics().was_deleted(id);
                    let producer_sequences = producer_sequences(state.producers(), id, &request.producer_id);
                    OrderFindTopicResponse { deleted, producer_sequences, ..found(state.topics().get(id)) }
                }
                name => found(state.topics().find(name)),
            };
            let found_id = response.topic.as_ref().map(|topic| TopicId(topic.topic_id));
            let delayed_messages = found_id.map_or(0, |id| state.topics().delayed_messages(id));
            let whole = found_id
                .filter(|_| request.with_partitions)
                .map(|id| state.layout().partitions().topic_of(id));
            let partitions = whole.map_or(Vec::new(), |id| partition_ranges(state, id));
            OrderFindTopicResponse {
                commit_time_ms,
                delayed_messages,
                open_from: found_id
                    .and_then(|id| state.topics().get(id))
                    .map_or(0, |found| open_from(state, found)),
                index: state.applied(),
                partitions,
                ..response
            }
        }))
    }

    /// Returns one page of a group's topics, once this voter has applied index `request.at_least`. The read is
    /// linearizable if `request.confirmed` is set.
    pub(crate) async fn list(
        &self,
        deadline: Instant,
        request: OrderListTopicsRequest,
    ) -> Result<OrderListTopicsResponse, TopicError> {
        let member = self.voter.members.healthy_packed(request.group)?;
        if request.confirmed {
            member.confirm(deadline).await?;
        }
        member.wait_applied(request.at_least, deadline).await?;
        let limit = match usize::try_from(request.limit) {
            Ok(0) | Err(_) => PAGE_SIZE_MAX,
            Ok(limit) => limit.min(PAGE_SIZE_MAX),
        };
        let as_of = self.as_of_ms(member);
        let (topics, more) = member.read(|state| {
            let (mut topics, mut bytes) = (Vec::new(), 0);
            for topic in state.topics().list(&request.prefix, &request.after).map(topic) {
                bytes += topic.encoded_len();
                if topics.len() == limit || (bytes > PAGE_BYTES_MAX && !topics.is_empty()) {
                    return (topics, true);
                }
                topics.push(topic);
            }
            (topics, false)
        });
        Ok(OrderListTopicsResponse { topics, more, as_of: Some(timestamp(as_of)) })
    }

    /// Returns a wall clock time, in milliseconds, up to which this voter's state is current.
    ///
    /// A voter that has a leader lags by at most the failure timeout. That includes the leader, because a follower can apply
    /// an entry first. For a voter without a leader, only the time of its last applied entry is known.
    fn as_of_ms(&self, member: &Member) -> u64 {
        let applied_at = member.applied_at_ms();
        let now = self.voter.ctx.process.wall_clock_ms();
        if member.leadership().leader.is_some() {
            applied_at.max(now.saturating_sub(
                u64::try_from(self.voter.ctx.process.failure_timeout().as_millis()).unwrap_or(u64::MAX),
            ))
        } else {
            applied_at
        }
    }

    /// Returns the member of the ordering group that owns the topic `name`.
    fn member_for_topic(&self, name: &str) -> Result<&Arc<Member>, TopicError> {
        let name = TopicName::new(name).map_err(|invalid| InvalidField::new("topic", invalid.to_string()))?;
        let map = self.voter.ctx.map();
        Ok(self.voter.members.healthy(map.ordering_group(name.bucket(map.buckets)))?)
    }
}

/// Removes the options that only the server sets.
fn without_server_options(options: v1::TopicOptions) -> v1::TopicOptions {
    v1::TopicOptions { restore: None, restored_partitions: Vec::new(), partitions_added: false, ..options }
}

/// Encodes options so that an unspecified ack level or cleanup policy equals its default. They are committed as requested,
/// because the default level changes with the policy.
fn effective_bytes(mut options: v1::TopicOptions) -> Vec<u8> {
    options.set_default_ack_level(options.default_level());
    if !options.is_compacted() {
        options.set_cleanup_policy(v1::CleanupPolicy::Delete);
    }
    options_bytes(&options)
}

fn open_from(state: &GroupState, partition: &Topic) -> u64 {
    let stable_end = state.transactions().stable_end(partition);
    if stable_end < partition.next_id { stable_end.0 } else { 0 }
}

fn partition_ranges(state: &GroupState, topic: TopicId) -> Vec<PartitionRange> {
    let topics = state.topics();
    let ranges = topics.partitions(topic).map(|partition| PartitionRange {
        earliest_id: partition.first_readable_id().0,
        compaction: partition.compacted().map(Into::into),
        next_id: partition.next_id.0,
        open_from: open_from(state, partition),
        archived_below: partition.archive().first().map_or(0, |_| partition.earliest_id.0),
        delayed_messages: topics.delayed_messages(partition.id),
    });
    ranges.collect()
}

fn timestamp(ms: u64) -> prost_types::Timestamp {
    let nanos = Duration::from_millis(ms % 1_000).subsec_nanos();
    prost_types::Timestamp {
        seconds: i64::try_from(ms / 1_000).unwrap_or(i64::MAX),
        nanos: i32::try_from(nanos).unwrap_or(0),
    }
}

/// Validates options again before they are committed, although the push server has already done so.
fn check_options(options: &v1::TopicOptions) -> Result<(), TopicError> {
    // The check accepts 0 partitions as the unknown number of an update. Here it means 1.
    let options = v1::TopicOptions { partitions: options.partitions.max(1), ..options.clone() };
    trunkline_api::check::topic_options(&options).map_err(TopicError::InvalidOptions)
}

/// Fails if the topic was created or updated after the Raft index that the sender of a change has seen.
fn check_seen(name: &str, config_index: u64, index_seen: Option<u64>) -> Result<(), TopicError> {
    if index_seen.is_some_and(|seen| seen < config_index) {
        return Err(TopicError::Outdated(name.to_owned()));
    }
    Ok(())
}

/// Checks that compaction can be turned on. A delayed message gets its ID when it is due, and would then replace the newer
/// values and tombstones of its key.
fn check_no_delayed_messages(topics: &TopicTable, topic: TopicId) -> Result<(), InvalidField> {
    let waiting: u64 = topics.partitions(topic).map(|partition| topics.delayed_messages(partition.id)).sum();
    if waiting == 0 {
        return Ok(());
    }
    let problem = format!(
        "cannot include compaction while the topic has delayed messages ({waiting}), because they would replace newer \
         values; wait until they are due, or cancel them with `trunkline delayed cancel`"
    );
    Err(InvalidField::new("options.cleanup_policy", problem))
}

/// Returns the sequence numbers of producer `id` that have a message ID in `topic`. Returns none if `id` is empty.
fn producer_sequences(producers: &ProducerTable, topic: TopicId, id: &[u8]) -> Vec<Range> {
    let number = id.try_into().ok().and_then(|id| producers.number(topic, &ProducerId(id)));
    let Some(producer) = number.and_then(|number| producers.get(topic, number)) else { return Vec::new() };
    producer.sequences.iter().map(|range| Range { from: range.start, to: range.end }).collect()
}

/// The first unacknowledged ID of a partition without a subscription or a committed offset.
const NO_CONSUMER: MessageId = MessageId(u64::MAX);
/// Timeout of a call to a store, in addition to the round trip.
const STORE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns whether `topic` has messages that a consumer has yet to acknowledge,
/// or `None` if too few nodes respond. Every push that was acknowledged at LOCAL or
/// above before the call counts.
async fn has_backlog(ctx: &NodeContext, member: &Member, topic: TopicId, deadline: Instant) -> Option<bool> {
    let partitions: Vec<_> =
        member.read(|state| state.topics().partitions(topic).map(|one| (one.id, NO_CONSUMER)).collect());
    let mut unread = BTreeMap::<TopicId, MessageId>::new();
    for some in partitions.chunks(POSITION_QUERIES_MAX) {
        unread.extend(timeout_at(deadline, acknowledged(ctx.clone(), some.to_vec())).await.ok()?);
    }
    // The stores come first, so that a message that gets its ID meanwhile is found in one of the two places.
    let has_unordered = loop {
        let mut copies = TrailingCopies::new();
        let has_unordered = ask_stores(ctx, &mut unread, &mut copies, deadline).await;
        let pass = pass_copies(ctx, &mut unread, copies);
        if has_unordered != Some(false) || !timeout_at(deadline, pass).await.ok()? {
            break has_unordered;
        }
    };
    member.confirm(deadline).await.ok()?;
    member.read(|state| {
        for partition in state.topics().partitions(topic) {
            let first = *unread.get(&partition.id)?;
            let awaits_delayed = first != NO_CONSUMER && state.topics().delayed_messages(partition.id) > 0;
            if awaits_delayed || first.max(partition.first_readable_id()) < partition.next_id {
                return Some(true);
            }
        }
        has_unordered
    })
}

/// For each partition in which only redriven copies are unread: the filter of their recipients, and the ID after them.
type TrailingCopies = BTreeMap<TopicId, (u64, MessageId)>;

/// Moves the IDs in `unread` past the copies that all of their possible recipients have acknowledged. Returns whether one has
/// moved. The remaining copies may then have fewer recipients.
async fn pass_copies(
    ctx: &NodeContext,
    unread: &mut BTreeMap<TopicId, MessageId>,
    copies: TrailingCopies,
) -> bool {
    let mut by_recipients = BTreeMap::<u64, Vec<(TopicId, MessageId)>>::new();
    for (id, (recipients, end)) in copies {
        by_recipients.entry(recipients).or_default().push((id, end));
    }
    let mut has_moved = false;
    for (recipients, partitions) in by_recipients {
        for some in partitions.chunks(POSITION_QUERIES_MAX) {
            for (id, below) in acknowledged_by(ctx.clone(), some.to_vec(), recipients).await {
                if let Some(first) = unread.get_mut(&id).filter(|first| **first < below) {
                    *first = below;
                    has_moved = true;
                }
            }
        }
    }
    has_moved
}

/// Returns whether a store has messages without an ID in a partition that has a consumer. An acknowledged message is on two
/// stores (I1), so one replica of each partition need not respond.
///
/// `unread` has the first unacknowledged ID of each partition. If only aborted IDs follow it, it is moved past them. If only
/// redriven copies do, they are added to `copies`.
async fn ask_stores(
    ctx: &NodeContext,
    unread: &mut BTreeMap<TopicId, MessageId>,
    copies: &mut TrailingCopies,
    deadline: Instant,
) -> Option<bool> {
    let map = ctx.map();
    let (mut by_store, mut needed) =
        (BTreeMap::<&str, Vec<TopicQuery>>::new(), BTreeMap::<u64, usize>::new());
    for (id, first) in unread.iter().filter(|(_, first)| **first != NO_CONSUMER) {
        let mut stores = replicas(&map, id.bucket());
        stores.retain(|store| map.datacenter(&store.datacenter).is_some_and(|datacenter| !datacenter.lost));
        needed.insert(id.0, stores.len().max(2) - 1);
        for store in stores {
            by_store.entry(store.address.as_str()).or_default().push(TopicQuery {
                topic_id: id.0,
                message_id: first.0.max(1),
                recipient: 0,
            });
        }
    }
    let (until, mut calls) =
        (deadline.min(Instant::now() + STORE_TIMEOUT + map.round_trip_worst()), Vec::new());
    for (address, queries) in by_store {
        for some in queries.chunks(TOPIC_QUERIES_MAX) {
            let peer = Peer::new(address, TrafficClass::Calls);
            let request = DescribeTopicsRequest {
                envelope: Some(ctx.envelope()),
                queries: some.to_vec(),
                with_unordered: true,
            };
            calls.push(async move {
                let response =
                    ctx.network.call(&peer, DESCRIBE_TOPICS, &request, CallOptions::until(until)).await;
                request.queries.into_iter().zip(response.unwrap_or_default().topics)
            });
        }
    }
    for (query, found) in join_all(calls).await.into_iter().flatten() {
        if found.has_unordered {
            return Some(true);
        }
        let end = found.watermark.saturating_add(1);
        let readable = end.saturating_sub(query.message_id.max(found.earliest));
        if !found.unavailable && (found.only_aborted || found.compacted_after >= readable) {
            unread.entry(TopicId(query.topic_id)).and_modify(|first| *first = MessageId(end).max(*first));
        }
        if found.redriven_to != 0 {
            let latest = copies.entry(TopicId(query.topic_id)).or_default();
            if latest.1.0 < end {
                *latest = (found.redriven_to, MessageId(end));
            }
        }
        needed
            .entry(query.topic_id)
            .and_modify(|count| *count = count.saturating_sub(usize::from(!found.unavailable)));
    }
    needed.values().all(|count| *count == 0).then_some(false)
}
