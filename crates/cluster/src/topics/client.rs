//! Topic requests to the voters of the ordering groups.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;
use trunkline_ports::NodeContext;
use trunkline_types::{GroupId, TopicId, TopicName};
use trunkline_wire::Status;
use trunkline_wire::internal::order_service::{
    CREATE_TOPIC, DELETE_TOPIC, FIND_TOPIC, LIST_TOPICS, UPDATE_TOPIC,
};
use trunkline_wire::internal::{
    OrderCreateTopicRequest, OrderCreateTopicResponse, OrderDeleteTopicRequest, OrderDeleteTopicResponse,
    OrderFindTopicRequest, OrderFindTopicResponse, OrderListTopicsRequest, OrderListTopicsResponse,
    OrderUpdateTopicRequest, OrderUpdateTopicResponse,
};
use trunkline_wire::v1::TopicOptions;

use crate::metadata::{ChangeLog, Watcher};
use crate::peers::{PeerSelector, local};

/// Selects whether a topic lookup may call voters in other datacenters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Only those of this datacenter, so that the lookup never waits for the WAN.
    Datacenter,
    /// The nearest one that responds.
    Cluster,
}

/// Finds, creates, updates, deletes and lists topics by calling the nearest responsive voter of their ordering
/// group. All these requests are idempotent.
///
/// Unless noted otherwise, a method fails with the voter's error, or with `UNAVAILABLE` if no voter can serve it.
#[derive(Debug)]
pub struct TopicClient {
    peers: PeerSelector,
    changes: Watcher,
    /// For each group (packed ID), the index of the last change made through this client. Listings wait for it.
    last_written: Mutex<BTreeMap<u32, u64>>,
}

impl TopicClient {
    /// Creates a client that selects voters through `peers`. `changes` supplies the recent changes to topics, and
    /// must watch all ordering groups.
    pub fn new(peers: PeerSelector, changes: Watcher) -> Self {
        Self { peers, changes, last_written: Mutex::default() }
    }

    pub(super) fn peers(&self) -> &PeerSelector {
        &self.peers
    }

    fn ctx(&self) -> &NodeContext {
        self.peers.ctx()
    }

    fn group(&self, name: &TopicName) -> GroupId {
        let map = self.ctx().map();
        map.ordering_group(name.bucket(map.buckets))
    }

    fn group_of_id(&self, topic: TopicId) -> GroupId {
        self.ctx().map().ordering_group(topic.bucket())
    }

    /// Returns when [`Self::recent_changes`] may be used. See [`Watcher::fresh`].
    pub(super) async fn fresh(&self, topic: TopicId) {
        self.changes.fresh(self.group_of_id(topic)).await;
    }

    /// Calls `read` with the recent topic changes that this server has received from the ordering group of `topic`,
    /// and returns its result. Makes no network call.
    pub fn recent_changes<R>(&self, topic: TopicId, read: impl FnOnce(&ChangeLog) -> R) -> R {
        self.changes.read(self.group_of_id(topic), read)
    }

    /// Returns the index up to which the change log of the name's group has been discarded.
    pub(super) fn floor(&self, name: &TopicName) -> u64 {
        self.changes.read(self.group(name), ChangeLog::floor)
    }

    /// Returns whether a voter has recently reported the deletion of this topic. Makes no call.
    pub fn is_known_deleted(&self, topic: TopicId) -> bool {
        self.recent_changes(topic, |log| log.is_deleted(topic))
    }

    /// Returns `true` if the topic is known to be deleted, asking a voter within `reach` if necessary.
    ///
    /// `true` is final, because topic IDs are never reused. `false` is not certain: it is also returned if the
    /// voter has not yet applied the deletion, or if no voter responds.
    pub async fn is_deleted(&self, topic: TopicId, reach: Reach, deadline: Instant) -> bool {
        if reach == Reach::Datacenter {
            self.fresh(topic).await;
            // A complete change log has everything that the local voter has.
            if self.recent_changes(topic, ChangeLog::floor) == 0 {
                return self.is_known_deleted(topic);
            }
        }
        self.is_known_deleted(topic)
            || self.find_by_id(topic, reach, deadline).await.is_ok_and(|found| found.deleted)
    }

    /// Asks a voter of the topic's ordering group for the current *commit time*, the clock that timestamps messages
    /// when they get their IDs. Returns Unix milliseconds, or `None` if the request fails or the voter has no time
    /// yet.
    pub async fn commit_time(&self, topic: TopicId, deadline: Instant) -> Option<u64> {
        let response = self.find_by_id(topic, Reach::Cluster, deadline).await.ok()?;
        (response.commit_time_ms > 0).then_some(response.commit_time_ms)
    }

    async fn find_by_id(
        &self,
        topic: TopicId,
        reach: Reach,
        deadline: Instant,
    ) -> Result<OrderFindTopicResponse, Status> {
        let request = OrderFindTopicRequest { topic_id: topic.0, ..Default::default() };
        self.query(self.group_of_id(topic), request, reach, deadline).await
    }

    /// Looks up a topic by name at one voter within `reach`. The result may be stale, because that voter may be
    /// behind its leader.
    ///
    /// # Errors
    /// See [`TopicClient`].
    pub async fn find(
        &self,
        name: &TopicName,
        reach: Reach,
        deadline: Instant,
    ) -> Result<OrderFindTopicResponse, Status> {
        let request = OrderFindTopicRequest { name: name.as_str().to_owned(), ..Default::default() };
        self.query(self.group(name), request, reach, deadline).await
    }

    /// Looks up a topic by name with a linearizable read, which needs a quorum of its ordering group.
    ///
    /// # Errors
    /// See [`TopicClient`].
    pub async fn find_confirmed(
        &self,
        name: &TopicName,
        deadline: Instant,
    ) -> Result<OrderFindTopicResponse, Status> {
        let request =
            OrderFindTopicRequest { name: name.as_str().to_owned(), confirmed: true, ..Default::default() };
        self.query(self.group(name), request, Reach::Cluster, deadline).await
    }

    async fn query(
        &self,
        group: GroupId,
        request: OrderFindTopicRequest,
        reach: Reach,
        deadline: Instant,
    ) -> Result<OrderFindTopicResponse, Status> {
        let request = OrderFindTopicRequest { envelope: Some(self.ctx().envelope()), ..request };
        match reach {
            Reach::Datacenter => {
                self.peers.call(&local(&self.peers.voters(group)), FIND_TOPIC, &request, deadline).await
            }
            Reach::Cluster => self.peers.call_voters(group, FIND_TOPIC, &request, deadline).await,
        }
    }

    /// Creates a topic unless it exists.
    ///
    /// If `options` is `None`, as for a topic that is created on first use, a new topic gets the default options,
    /// and an existing topic is accepted whatever its options are.
    ///
    /// # Errors
    /// `ALREADY_EXISTS` if the topic exists with other options.
    pub async fn create(
        &self,
        name: &TopicName,
        options: Option<TopicOptions>,
        deadline: Instant,
    ) -> Result<OrderCreateTopicResponse, Status> {
        let (envelope, automatic) = (Some(self.ctx().envelope()), options.is_none());
        let request =
            OrderCreateTopicRequest { envelope, name: name.as_str().to_owned(), options, automatic };
        let response = self.peers.call_voters(self.group(name), CREATE_TOPIC, &request, deadline).await?;
        self.record_write(response.group, response.index);
        Ok(response)
    }

    /// Changes a topic's options to the values in `options`. Changes only the fields that `update_mask` names, or
    /// all fields if the mask is empty.
    ///
    /// # Errors
    /// `NOT_FOUND` if the topic does not exist, or `INVALID_ARGUMENT`.
    pub async fn update(
        &self,
        name: &TopicName,
        options: TopicOptions,
        update_mask: Vec<String>,
        deadline: Instant,
    ) -> Result<OrderUpdateTopicResponse, Status> {
        let (envelope, options) = (Some(self.ctx().envelope()), Some(options));
        let request =
            OrderUpdateTopicRequest { envelope, name: name.as_str().to_owned(), options, update_mask };
        let response = self.peers.call_voters(self.group(name), UPDATE_TOPIC, &request, deadline).await?;
        self.record_write(response.group, response.index);
        Ok(response)
    }

    /// Deletes a topic if it exists.
    ///
    /// # Errors
    /// See [`TopicClient`].
    pub async fn delete(
        &self,
        name: &TopicName,
        deadline: Instant,
    ) -> Result<OrderDeleteTopicResponse, Status> {
        let request =
            OrderDeleteTopicRequest { envelope: Some(self.ctx().envelope()), name: name.as_str().to_owned() };
        let response = self.peers.call_voters(self.group(name), DELETE_TOPIC, &request, deadline).await?;
        self.record_write(response.group, response.index);
        Ok(response)
    }

    /// Waits until every push or pop server of this datacenter sees the change to the topic `name` that was
    /// committed at Raft `index`.
    ///
    /// # Errors
    /// The same as [`Watcher::await_visible`].
    pub async fn await_visible(&self, name: &TopicName, index: u64, deadline: Instant) -> Result<(), Status> {
        self.changes.await_visible(self.group(name), index, deadline).await
    }

    /// Returns up to `limit` topics of one group whose names have `prefix` and sort after `after`.
    ///
    /// # Errors
    /// See [`TopicClient`].
    pub async fn list(
        &self,
        group: GroupId,
        prefix: &str,
        after: &str,
        limit: u32,
        deadline: Instant,
    ) -> Result<OrderListTopicsResponse, Status> {
        let last_written = self.last_written().get(&group.to_u32()).copied().unwrap_or(0);
        let request = OrderListTopicsRequest {
            envelope: Some(self.ctx().envelope()),
            group: group.to_u32(),
            prefix: prefix.to_owned(),
            after: after.to_owned(),
            limit,
            at_least: last_written.max(self.changes.listing_index(group)),
        };
        self.peers.call_voters(group, LIST_TOPICS, &request, deadline).await
    }

    fn record_write(&self, group: u32, index: u64) {
        self.last_written().entry(group).and_modify(|last| *last = index.max(*last)).or_insert(index);
    }

    fn last_written(&self) -> MutexGuard<'_, BTreeMap<u32, u64>> {
        self.last_written.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
