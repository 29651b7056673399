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
use crate::nearest::{Candidate, Nearest};

const CACHED_MAX: usize = 131_072;
/// Timeout for a lookup within this datacenter.
const LOCAL_PATIENCE: Duration = Duration::from_millis(500);
/// How long to wait for a local voter before the local replicas are queried in parallel.
const VOTER_PATIENCE: Duration = Duration::from_millis(50);

/// A topic's ID, and a Raft index of its group at which the topic existed.
type Known = (TopicId, u64);

/// Resolves topic names to IDs, with a cache.
pub(crate) struct Topics {
    nearest: Nearest,
    changes: Watcher,
    known: Mutex<Cache<TopicName, Known>>,
    auto_create: bool,
}

impl Topics {
    pub(crate) fn new(nearest: Nearest, changes: Watcher, auto_create: bool) -> Arc<Self> {
        Arc::new(Self { nearest, changes, known: Mutex::new(Cache::new(CACHED_MAX)), auto_create })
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
        self.changes.read(self.nearest.host().map().ordering_group(id.bucket()), |log| log.is_deleted(id))
    }

    pub(crate) fn forget(&self, name: &TopicName) {
        self.cache().remove(name);
    }

    /// Looks up a topic's ID, bypassing the cache. `None` is always confirmed by a linearizable read.
    pub(crate) async fn find(&self, name: &TopicName, deadline: Instant) -> Result<Option<TopicId>, Status> {
        match self.find_here(name, deadline).await {
            Some(known) if !self.is_known_deleted(known.0) => Ok(Some(self.remember(name, known))),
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
        self.is_known_deleted(id) || self.ask_by_id(id, deadline).await.is_ok_and(|answer| answer.deleted)
    }

    /// Returns the current commit time of the topic's group in Unix milliseconds, from the nearest voter that
    /// responds.
    pub(crate) async fn order_time(&self, id: TopicId, deadline: Instant) -> Option<u64> {
        let answer = self.ask_by_id(id, deadline).await.ok()?;
        (answer.order_time_ms > 0).then_some(answer.order_time_ms)
    }

    async fn ask_by_id(&self, id: TopicId, deadline: Instant) -> Result<OrderFindTopicResponse, Status> {
        let request = OrderFindTopicRequest {
            envelope: Some(self.nearest.host().envelope()),
            name: String::new(),
            topic_id: id.0,
            confirmed: false,
        };
        let voters = self.nearest.voters(self.nearest.host().map().ordering_group(id.bucket()));
        self.nearest.ask(&voters, FIND_TOPIC, &request, deadline).await
    }

    /// Returns the topic's ID and whether it was just created. A missing topic is created if auto-creation is
    /// on, and is `NOT_FOUND` otherwise.
    pub(crate) async fn wanted(
        &self,
        name: &TopicName,
        deadline: Instant,
    ) -> Result<(TopicId, bool), Status> {
        match self.find(name, deadline).await? {
            Some(id) => Ok((id, false)),
            None if self.auto_create => self.create(name, deadline).await,
            None => Err(error::no_topic(name)),
        }
    }

    /// Creates the topic with default options unless it exists. Returns its ID and whether it is new.
    async fn create(&self, name: &TopicName, deadline: Instant) -> Result<(TopicId, bool), Status> {
        let request = OrderCreateTopicRequest {
            envelope: Some(self.nearest.host().envelope()),
            name: name.as_str().to_owned(),
            options: None,
            automatic: true,
        };
        let voters = self.voters(name);
        let created = self.nearest.ask(&voters, CREATE_TOPIC, &request, deadline).await?;
        let topic = created.topic.ok_or_else(|| Status::internal("malformed message: topic"))?;
        Ok((self.remember(name, (TopicId(topic.topic_id), created.index)), created.created))
    }

    /// Looks the topic up at the voters and replicas of this datacenter. `None` does not prove that the topic
    /// is absent. An unresponsive voter does not delay the replicas beyond [`VOTER_HEDGE_DELAY`].
    async fn find_here(&self, name: &TopicName, deadline: Instant) -> Option<Known> {
        let until = deadline.min(Instant::now() + LOCAL_PATIENCE);
        let mut voter = pin!(self.find_at_voters(name, until));
        let found = timeout(VOTER_PATIENCE, &mut voter).await;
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

    async fn find_at_voters(&self, name: &TopicName, until: Instant) -> Option<Known> {
        let voters = local(&self.voters(name));
        let answer = self.nearest.ask(&voters, FIND_TOPIC, &self.question(name, false), until).await.ok()?;
        let topic = answer.topic.filter(|_| answer.found && answer.index >= self.floor(name))?;
        Some((TopicId(topic.topic_id), answer.index))
    }

    async fn find_at_replicas(&self, name: &TopicName, until: Instant) -> Option<Known> {
        // A replica reports no index. Assume that it has applied the changes that are too old for the change log.
        let floor = self.floor(name);
        let replicas = local(&self.nearest.stores(name.bucket(self.nearest.host().map().buckets)));
        let envelope = Some(self.nearest.host().envelope());
        let request = StoreFindTopicRequest { envelope, name: name.as_str().to_owned() };
        // Query all replicas in parallel, so that an unresponsive one does not block the others.
        let ask = |replica| {
            self.nearest.ask(std::slice::from_ref(replica), store_service::FIND_TOPIC, &request, until)
        };
        let mut answers: FuturesUnordered<_> = replicas.iter().map(ask).collect();
        while let Some(answer) = answers.next().await {
            if let Some(answer) = answer.ok().filter(|answer| answer.found) {
                return Some((TopicId(answer.topic_id), floor));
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
        let answer = self.nearest.ask(&voters, FIND_TOPIC, &self.question(name, true), deadline).await?;
        let Some(topic) = answer.topic.filter(|_| answer.found) else {
            self.forget(name);
            return Ok(None);
        };
        Ok(Some(self.remember(name, (TopicId(topic.topic_id), answer.index))))
    }

    fn question(&self, name: &TopicName, confirmed: bool) -> OrderFindTopicRequest {
        let envelope = Some(self.nearest.host().envelope());
        OrderFindTopicRequest { envelope, name: name.as_str().to_owned(), topic_id: 0, confirmed }
    }

    fn group(&self, name: &TopicName) -> GroupId {
        let map = self.nearest.host().map();
        map.ordering_group(name.bucket(map.buckets))
    }

    fn voters(&self, name: &TopicName) -> Arc<[Candidate]> {
        self.nearest.voters(self.group(name))
    }

    /// Returns the index up to which the change log of the topic's group has been discarded.
    fn floor(&self, name: &TopicName) -> u64 {
        self.changes.read(self.group(name), ChangeLog::floor)
    }

    fn remember(&self, name: &TopicName, known: Known) -> TopicId {
        self.cache().insert(name.clone(), known);
        known.0
    }

    fn cache(&self) -> MutexGuard<'_, Cache<TopicName, Known>> {
        self.known.lock().expect("the lock is not poisoned")
    }
}

/// Returns the candidates in this datacenter.
fn local(candidates: &[Candidate]) -> Vec<Candidate> {
    candidates.iter().filter(|candidate| candidate.is_local).cloned().collect()
}
