//! The client for topic requests to the voters of the ordering groups. It tries the nearest voter first and
//! fails over to the next.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_placement::{voters_by_distance, voters_in};
use trunkline_ports::{NodeContext, Peer, TrafficClass};
use trunkline_runtime::metadata::{ChangeLog, Watcher};
use trunkline_types::{GroupId, Node, TopicId, TopicName};
use trunkline_wire::internal::{
    OrderCreateTopicRequest, OrderDeleteTopicRequest, OrderFindTopicRequest, OrderFindTopicResponse,
    OrderListTopicsRequest, OrderListTopicsResponse, OrderUpdateTopicRequest, order_service,
};
use trunkline_wire::method::Unary;
use trunkline_wire::retry::is_retryable_elsewhere;
use trunkline_wire::status::{is_not_stored, not_stored, reason, reason_of, unavailable};
use trunkline_wire::v1::{Topic, TopicOptions};
use trunkline_wire::{Code, Message, Status};

use crate::trace;

/// Time allowed for a voter's response in addition to the network round trips.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(1_000);

/// The errors of the voters that were tried for one request.
#[derive(Debug, Default)]
struct VoterFailures {
    /// The last error with a more specific reason than `UNREACHABLE`.
    specific: Option<Status>,
    /// Whether one of the voters may have applied the request despite its error.
    may_have_applied: bool,
}

impl VoterFailures {
    fn add(&mut self, error: Status) {
        self.may_have_applied |= !is_not_stored(&error);
        let reason_code = reason_of(&error);
        let has_reason = error.code() == Code::Unavailable || error.code() == Code::FailedPrecondition;
        if has_reason && reason_code.is_some_and(|reason_code| reason_code != reason::UNREACHABLE) {
            self.specific = Some(error);
        }
    }

    /// Returns one error for the client, which does not name individual voters.
    fn into_status(self, group: GroupId) -> Status {
        let (reason_code, message) = match &self.specific {
            Some(specific) => (reason_of(specific).unwrap_or_default(), specific.message().to_owned()),
            None => (reason::UNREACHABLE.to_owned(), format!("no voter of {group} answers")),
        };
        let status = unavailable(&reason_code, message);
        if self.may_have_applied { status } else { not_stored(&status) }
    }
}

/// Sends topic requests to voters, and watches the topic changes that they report. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct VoterClient {
    host: NodeContext,
    /// For each group, the index of the last change made through this server. Listings wait for it.
    changed: Arc<Mutex<BTreeMap<u32, u64>>>,
    /// Recent updates and deletions of topics, through any server.
    pub(crate) changes: Watcher,
}

impl VoterClient {
    pub(crate) fn new(host: &NodeContext) -> Self {
        let changes = Watcher::start(host, (0..host.map().ordering_groups).map(GroupId::ordering), |_| {});
        Self { host: host.clone(), changed: Arc::default(), changes }
    }

    /// Returns whether a voter has recently reported the deletion of this topic.
    pub(crate) fn is_deleted(&self, topic: TopicId) -> bool {
        self.changes.read(self.host.map().ordering_group(topic.bucket()), |log| log.is_deleted(topic))
    }

    /// Like [`Self::is_deleted`], but also finds deletions that are too old for the change log, by querying
    /// the voter of this datacenter. Returns `false` if that voter does not respond by `deadline`.
    pub(crate) async fn was_deleted(&self, topic: TopicId, deadline: Instant) -> bool {
        let group = self.host.map().ordering_group(topic.bucket());
        self.changes.fresh(group).await;
        if self.is_deleted(topic) {
            return true;
        }
        let envelope = Some(self.host.envelope());
        let request = OrderFindTopicRequest { envelope, topic_id: topic.0, ..Default::default() };
        self.changes.read(group, ChangeLog::floor) > 0
            && self.query_nearby(group, &request, deadline).await.is_some_and(|response| response.deleted)
    }

    /// Returns whether a voter has reported an update or the deletion of this topic after `index`.
    pub(crate) fn is_changed_after(&self, topic: TopicId, index: u64) -> bool {
        let group = self.host.map().ordering_group(topic.bucket());
        self.changes.read(group, |log| log.latest(topic, "").is_some_and(|change| change.index > index))
    }

    /// Returns when the change of `name` at `index` is visible through every server of this datacenter.
    pub(crate) async fn await_visible(
        &self,
        name: &TopicName,
        index: u64,
        deadline: Instant,
    ) -> Result<(), Status> {
        self.changes.await_visible(self.group(name), index, deadline).await
    }

    pub(super) fn group(&self, name: &TopicName) -> GroupId {
        let map = self.host.map();
        map.ordering_group(name.bucket(map.buckets))
    }

    /// Looks a topic up at a voter of this datacenter. Returns `None` if it is not found or no voter
    /// responds.
    pub(crate) async fn find_nearby(
        &self,
        name: &TopicName,
        deadline: Instant,
    ) -> Option<OrderFindTopicResponse> {
        self.query_nearby(self.group(name), &self.find_request(name, false), deadline)
            .await
            .filter(|response| response.found)
    }

    async fn query_nearby(
        &self,
        group: GroupId,
        request: &OrderFindTopicRequest,
        deadline: Instant,
    ) -> Option<OrderFindTopicResponse> {
        let map = self.host.map();
        for voter in voters_in(&map, group, &self.host.identity.datacenter) {
            let peer = Peer::new(voter.address.as_str(), TrafficClass::Calls);
            let options = trace::call_options(deadline);
            let response = self.host.network.call(&peer, order_service::FIND_TOPIC, request, options).await;
            if response.is_ok() {
                return response.ok();
            }
        }
        None
    }

    /// Returns the topic and its next message ID, confirmed by the group's leader.
    pub(crate) async fn find_confirmed(
        &self,
        name: &TopicName,
        deadline: Instant,
    ) -> Result<Option<(Topic, u64)>, Status> {
        let request = self.find_request(name, true);
        let response = self.call(self.group(name), order_service::FIND_TOPIC, &request, deadline).await?;
        Ok(response.topic.filter(|_| response.found).map(|topic| (topic, response.next_id)))
    }

    /// Returns the topic and its next message ID from the nearest voter, or from the leader if that voter
    /// lacks the topic or is behind.
    pub(crate) async fn find_anywhere(
        &self,
        name: &TopicName,
        deadline: Instant,
    ) -> Result<Option<(Topic, u64)>, Status> {
        let request = self.find_request(name, false);
        let response = self.call(self.group(name), order_service::FIND_TOPIC, &request, deadline).await?;
        let required = |id| self.changes.read(self.group(name), |log| log.required_index(TopicId(id), ""));
        match response.topic.filter(|topic| response.found && response.index >= required(topic.topic_id)) {
            Some(topic) => Ok(Some((topic, response.next_id))),
            None => self.find_confirmed(name, deadline).await,
        }
    }

    fn find_request(&self, name: &TopicName, confirmed: bool) -> OrderFindTopicRequest {
        let (envelope, name) = (Some(self.host.envelope()), name.as_str().to_owned());
        OrderFindTopicRequest { envelope, name, topic_id: 0, confirmed }
    }

    /// Creates a topic, and returns it with the index in its group. With `automatic`, an existing topic is
    /// returned even if its options differ.
    pub(crate) async fn create(
        &self,
        name: &TopicName,
        options: TopicOptions,
        automatic: bool,
        deadline: Instant,
    ) -> Result<(Topic, u64), Status> {
        let (envelope, text) = (Some(self.host.envelope()), name.as_str().to_owned());
        let request = OrderCreateTopicRequest { envelope, name: text, options: Some(options), automatic };
        let response = self.call(self.group(name), order_service::CREATE_TOPIC, &request, deadline).await?;
        self.record_change(response.group, response.index);
        let topic = response.topic;
        let topic = topic
            .ok_or_else(|| Status::internal("the voter's response does not contain the created topic"))?;
        Ok((topic, response.index))
    }

    /// Commits new options. Returns the topic, the index of the change, and the ID below which messages are older than
    /// a retention age that the update has set.
    pub(crate) async fn update(
        &self,
        name: &TopicName,
        options: TopicOptions,
        update_mask: Vec<String>,
        deadline: Instant,
    ) -> Result<(Topic, u64, u64), Status> {
        let (envelope, text) = (Some(self.host.envelope()), name.as_str().to_owned());
        let request = OrderUpdateTopicRequest { envelope, name: text, options: Some(options), update_mask };
        let response = self.call(self.group(name), order_service::UPDATE_TOPIC, &request, deadline).await?;
        self.record_change(response.group, response.index);
        let topic = response.topic;
        let topic = topic
            .ok_or_else(|| Status::internal("the voter's response does not contain the updated topic"))?;
        Ok((topic, response.index, response.expired_below))
    }

    /// Commits a deletion and waits until it is visible in this datacenter. Returns whether the topic existed.
    pub(crate) async fn delete(&self, name: &TopicName, deadline: Instant) -> Result<bool, Status> {
        let request =
            OrderDeleteTopicRequest { envelope: Some(self.host.envelope()), name: name.as_str().to_owned() };
        let response = self.call(self.group(name), order_service::DELETE_TOPIC, &request, deadline).await?;
        self.record_change(response.group, response.index);
        self.await_visible(name, response.index, deadline).await?;
        Ok(response.deleted)
    }

    /// Returns up to `limit` topics of one group whose names have `prefix` and sort after `after`.
    pub(crate) async fn list(
        &self,
        group: GroupId,
        prefix: &str,
        after: &str,
        limit: u32,
        deadline: Instant,
    ) -> Result<OrderListTopicsResponse, Status> {
        let packed = group.to_u32();
        let at_least = self.changed.lock().unwrap_or_else(PoisonError::into_inner).get(&packed).copied();
        let request = OrderListTopicsRequest {
            envelope: Some(self.host.envelope()),
            group: packed,
            prefix: prefix.to_owned(),
            after: after.to_owned(),
            limit,
            at_least: at_least.unwrap_or(0).max(self.changes.listing_index(group)),
        };
        self.call(group, order_service::LIST_TOPICS, &request, deadline).await
    }

    fn record_change(&self, group: u32, index: u64) {
        let mut changed = self.changed.lock().unwrap_or_else(PoisonError::into_inner);
        let newest = changed.entry(group).or_default();
        *newest = index.max(*newest);
    }

    /// Calls the voters in order of distance until one responds. All of these requests are idempotent.
    async fn call<Q: Message, A: Message + Default>(
        &self,
        group: GroupId,
        method: Unary<Q, A>,
        request: &Q,
        deadline: Instant,
    ) -> Result<A, Status> {
        let map = self.host.map();
        let voters = voters_by_distance(&map, group, &self.host.identity.datacenter);
        let mut failures = VoterFailures::default();
        for (index, voter) in voters.iter().enumerate() {
            let voters_left = voters.len() - index;
            let Some(until) = self.attempt_deadline(voter, voters_left, deadline) else { break };
            let peer = Peer::new(voter.address.as_str(), TrafficClass::Calls);
            match self.host.network.call(&peer, method, request, trace::call_options(until)).await {
                Err(error) if is_retryable_elsewhere(&error) => failures.add(error),
                response => return response,
            }
        }
        Err(failures.into_status(group))
    }

    /// Returns the deadline for one voter, which leaves time for the remaining ones. The last voter gets
    /// twice as long. Returns `None` if `deadline` has passed.
    fn attempt_deadline(&self, voter: &Node, voters_left: usize, deadline: Instant) -> Option<Instant> {
        let now = Instant::now();
        let remaining = deadline.checked_duration_since(now).filter(|remaining| !remaining.is_zero())?;
        let map = self.host.map();
        let round_trip = map.round_trip(&self.host.identity.datacenter, &voter.datacenter);
        // One round trip to the voter, and one each for forwarding to the leader, the commit and a preceding
        // lookup.
        let base_timeout = round_trip + map.round_trip_worst() * 3 + TIMEOUT_MARGIN;
        let timeout = if voters_left == 1 { base_timeout * 2 } else { base_timeout };
        Some(now + timeout.min(remaining))
    }
}
