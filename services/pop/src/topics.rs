//! Topics by name. Cache entries do not expire: each use checks them against the changes that the voters report (see
//! [`trunkline_runtime::metadata`]).

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::select;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};
use trunkline_runtime::Cache;
use trunkline_runtime::metadata::{ChangeLog, Watcher};
use trunkline_types::{GroupId, TopicId, TopicName};
use trunkline_wire::Status;
use trunkline_wire::internal::order_service::{CREATE_TOPIC, FIND_TOPIC};
use trunkline_wire::internal::{
    OrderCreateTopicRequest, OrderFindTopicRequest, OrderFindTopicResponse, StoreFindTopicRequest,
    store_service,
};

use crate::error;
use crate::peer_selector::{Candidate, PeerSelector};

const CACHED_MAX: usize = 131_072;
/// Timeout for a lookup within this datacenter.
const LOCAL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a local voter before the local replicas are queried in parallel.
const VOTER_HEDGE_DELAY: Duration = Duration::from_millis(50);

/// A topic's ID, and a Raft index of its group at which the topic existed.
type CachedTopic = (TopicId, u64);

/// Resolves topic names to IDs, with a cache.
pub(crate) struct TopicResolver {
    peers: PeerSelector,
    changes: Watcher,
    entries: Mutex<Cache<TopicName, CachedTopic>>,
    auto_create: bool,
}

impl TopicResolver {
    pub(crate) fn new(peers: PeerSelector, changes: Watcher, auto_create: bool) -> Arc<Self> {
        Arc::new(Self { peers, changes, entries: Mutex::new(Cache::new(CACHED_MAX)), auto_create })
    }

    /// Returns the topic's ID if it is cached and the entry is still valid.
    pub(crate) async fn cached(&self, name: &TopicName) -> Option<TopicId> {
        let (id, index) = self.cache().get(name)?;
        let group = self.group(name);
        self.changes.fresh(group).await;
        self.changes.read(group, |log| index >= log.floor() && !log.is_deleted(id)).then_some(id)
    }

    /// Returns whether a voter has recently reported the deletion of this topic. Makes no call.
    pub(crate) fn is_known_deleted(&self, id: TopicId) -> bool {
        self.changes.read(self.peers.ctx().map().ordering_group(id.bucket()), |log| log.is_deleted(id))
    }

    pub(crate) fn evict(&self, name: &TopicName) {
        self.cache().remove(name);
    }

    /// Looks up a topic's ID, bypassing the cache. `None` is always confirmed by a linearizable read.
    pub(crate) async fn find(&self, name: &TopicName, deadline: Instant) -> Result<Option<TopicId>, Status> {
        match self.find_local(name, deadline).await {
            Some(entry) if !self.is_known_deleted(entry.0) => Ok(Some(self.insert(name, entry))),
            _ => self.confirm(name, deadline).await,
        }
    }

    /// Returns the cached ID, or else the result of [`Self::find`].
    pub(crate) async fn resolve(
        &self,
        name: &TopicName,
        deadline: Instant,
    ) -> Result<Option<TopicId>, Status> {
        match self.cached(name).await {
            Some(id) => Ok(Some(id)),
            None => self.find(name, deadline).await,
        }
    }

    /// Returns whether the topic is known to be deleted, which is final. Returns `false` if the nearest voter
    /// lags or no voter responds.
    pub(crate) async fn is_deleted(&self, id: TopicId, deadline: Instant) -> bool {
        self.is_known_deleted(id)
            || self.find_by_id(id, deadline).await.is_ok_and(|response| response.deleted)
    }

    /// Returns the current commit time of the topic's group in Unix milliseconds, from the nearest voter that
    /// responds.
    pub(crate) async fn commit_time(&self, id: TopicId, deadline: Instant) -> Option<u64> {
        let response = self.find_by_id(id, deadline).await.ok()?;
        (response.commit_time_ms > 0).then_some(response.commit_time_ms)
    }

    async fn find_by_id(&self, id: TopicId, deadline: Instant) -> Result<OrderFindTopicResponse, Status> {
        let request = OrderFindTopicRequest {
            envelope: Some(self.peers.ctx().envelope()),
            name: String::new(),
            topic_id: id.0,
            confirmed: false,
        };
        let voters = self.peers.voters(self.peers.ctx().map().ordering_group(id.bucket()));
        self.peers.call(&voters, FIND_TOPIC, &request, deadline).await
    }

    /// Returns the topic's ID and whether it was just created. A missing topic is created if auto-creation is
    /// on, and is `NOT_FOUND` otherwise.
    pub(crate) async fn find_or_create(
        &self,
        name: &TopicName,
        deadline: Instant,
    ) -> Result<(TopicId, bool), Status> {
        match self.find(name, deadline).await? {
            Some(id) => Ok((id, false)),
            None if self.auto_create => self.create(name, deadline).await,
            None => Err(error::PopError::NoTopic(name.clone()).into()),
        }
    }

    /// Creates the topic with default options unless it exists. Returns its ID and whether it is new.
    async fn create(&self, name: &TopicName, deadline: Instant) -> Result<(TopicId, bool), Status> {
        let request = OrderCreateTopicRequest {
            envelope: Some(self.peers.ctx().envelope()),
            name: name.as_str().to_owned(),
            options: None,
            automatic: true,
        };
        let voters = self.voters(name);
        let created = self.peers.call(&voters, CREATE_TOPIC, &request, deadline).await?;
        let topic = created.topic.ok_or_else(|| Status::internal("malformed message: topic"))?;
        Ok((self.insert(name, (TopicId(topic.topic_id), created.index)), created.created))
    }

    /// Looks the topic up at the voters and replicas of this datacenter. `None` does not prove that the topic
    /// is absent. An unresponsive voter does not delay the replicas beyond [`VOTER_HEDGE_DELAY`].
    async fn find_local(&self, name: &TopicName, deadline: Instant) -> Option<CachedTopic> {
        let until = deadline.min(Instant::now() + LOCAL_TIMEOUT);
        let mut voter = pin!(self.find_at_voters(name, until));
        let found = timeout(VOTER_HEDGE_DELAY, &mut voter).await;
        if let Ok(Some(id)) = found {
            return Some(id);
        }
        let replica = pin!(self.find_at_replicas(name, until));
        if found.is_ok() {
            // The voter does not have the topic. The replica may have missed a deletion that is not in the change log.
            let (id, index) = replica.await?;
            return (index == 0 || !self.is_deleted(id, until).await).then_some((id, index));
        }
        let (first, other) = select(voter, replica).await.factor_first();
        match first {
            Some(id) => Some(id),
            None => other.await,
        }
    }

    async fn find_at_voters(&self, name: &TopicName, until: Instant) -> Option<CachedTopic> {
        let voters = local(&self.voters(name));
        let response =
            self.peers.call(&voters, FIND_TOPIC, &self.find_request(name, false), until).await.ok()?;
        let topic = response.topic.filter(|_| response.found && response.index >= self.floor(name))?;
        Some((TopicId(topic.topic_id), response.index))
    }

    async fn find_at_replicas(&self, name: &TopicName, until: Instant) -> Option<CachedTopic> {
        // A replica reports no index. Assume that it has applied the changes that are too old for the change log.
        let floor = self.floor(name);
        let replicas = local(&self.peers.stores(name.bucket(self.peers.ctx().map().buckets)));
        let envelope = Some(self.peers.ctx().envelope());
        let request = StoreFindTopicRequest { envelope, name: name.as_str().to_owned() };
        // Query all replicas in parallel, so that an unresponsive one does not block the others.
        let query = |replica| {
            self.peers.call(std::slice::from_ref(replica), store_service::FIND_TOPIC, &request, until)
        };
        let mut responses: FuturesUnordered<_> = replicas.iter().map(query).collect();
        while let Some(response) = responses.next().await {
            if let Some(response) = response.ok().filter(|response| response.found) {
                return Some((TopicId(response.topic_id), floor));
            }
        }
        None
    }

    /// Looks up a topic's ID with a linearizable read, through the nearest voter that can reach the leader.
    pub(crate) async fn confirm(
        &self,
        name: &TopicName,
        deadline: Instant,
    ) -> Result<Option<TopicId>, Status> {
        let voters = self.voters(name);
        let response = self.peers.call(&voters, FIND_TOPIC, &self.find_request(name, true), deadline).await?;
        let Some(topic) = response.topic.filter(|_| response.found) else {
            self.evict(name);
            return Ok(None);
        };
        Ok(Some(self.insert(name, (TopicId(topic.topic_id), response.index))))
    }

    fn find_request(&self, name: &TopicName, confirmed: bool) -> OrderFindTopicRequest {
        let envelope = Some(self.peers.ctx().envelope());
        OrderFindTopicRequest { envelope, name: name.as_str().to_owned(), topic_id: 0, confirmed }
    }

    fn group(&self, name: &TopicName) -> GroupId {
        let map = self.peers.ctx().map();
        map.ordering_group(name.bucket(map.buckets))
    }

    fn voters(&self, name: &TopicName) -> Arc<[Candidate]> {
        self.peers.voters(self.group(name))
    }

    /// Returns the index up to which the change log of the topic's group has been discarded.
    fn floor(&self, name: &TopicName) -> u64 {
        self.changes.read(self.group(name), ChangeLog::floor)
    }

    fn insert(&self, name: &TopicName, entry: CachedTopic) -> TopicId {
        self.cache().insert(name.clone(), entry);
        entry.0
    }

    fn cache(&self) -> MutexGuard<'_, Cache<TopicName, CachedTopic>> {
        self.entries.lock().expect("the lock is not poisoned")
    }
}

/// Returns the candidates in this datacenter.
fn local(candidates: &[Candidate]) -> Vec<Candidate> {
    candidates.iter().filter(|candidate| candidate.is_local).cloned().collect()
}
