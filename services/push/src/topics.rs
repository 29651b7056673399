//! Resolves topic names. It tries the cache, a local voter and a local replica, and finally creates the
//! topic.
//!
//! Concurrent pushes to the same name share one lookup. Cache entries do not expire: each use checks them
//! against the changes that the voters report (see [`trunkline_runtime::metadata`]).

mod voters;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout, timeout_at};
use trunkline_placement::replicas_in;
use trunkline_ports::{NodeContext, Peer, TrafficClass};
use trunkline_runtime::Cache;
use trunkline_runtime::metadata::ChangeLog;
use trunkline_types::limits::{DEADLINE_DEFAULT, PAYLOAD_BYTES_MAX, TOPIC_CREATIONS_MAX, TOPIC_LOOKUPS_MAX};
use trunkline_types::{TopicId, TopicName};
use trunkline_wire::internal::{StoreFindTopicRequest, store_service};
use trunkline_wire::v1::{self, AckLevel, TopicOptions};
use trunkline_wire::{Code, Message as _, Status};

use crate::error;
use crate::options::Options;
use crate::trace;
pub(crate) use voters::VoterClient;

/// Time to wait for a replica or voter in this datacenter.
pub(crate) const LOCAL_TIMEOUT: Duration = Duration::from_millis(300);
/// Time after which replicas are queried in addition to the local voter, which may be unreachable.
const VOTER_HEDGE_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of deleted topic IDs that are remembered while the deletion propagates.
const DELETED_TOPICS_MAX: usize = 1_024;

/// The ID and the settings of a topic that the push path needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicInfo {
    pub(crate) id: TopicId,
    /// The ack level of pushes that do not specify one. Never `UNSPECIFIED`.
    pub(crate) default_level: AckLevel,
    pub(crate) message_bytes_max: u64,
}

impl TopicInfo {
    pub(crate) fn new(id: TopicId, options: &TopicOptions) -> Self {
        let default_level = match options.default_ack_level() {
            AckLevel::Unspecified => AckLevel::Local,
            level => level,
        };
        let message_bytes_max = match options.message_bytes_max {
            0 => PAYLOAD_BYTES_MAX,
            bytes => bytes.min(PAYLOAD_BYTES_MAX),
        };
        Self { id, default_level, message_bytes_max }
    }

    fn from_api(topic: &v1::Topic) -> Self {
        Self::new(TopicId(topic.topic_id), topic.options.as_ref().unwrap_or(&TopicOptions::default()))
    }
}

type LookupResult = Result<TopicInfo, Status>;
type Lookup = watch::Receiver<Option<LookupResult>>;

/// A cache entry.
#[derive(Clone, Copy, Debug)]
struct CachedTopic {
    topic: TopicInfo,
    /// The entry reflects all changes up to this index of the topic's group.
    index: u64,
}

#[derive(Debug)]
struct State {
    cache: Cache<TopicName, CachedTopic>,
    /// The lookups in flight, by name.
    lookups: BTreeMap<TopicName, Lookup>,
    /// Topics that a coordinator has reported as deleted, oldest first. A voter or replica that still returns
    /// one of them is ignored.
    deleted: VecDeque<TopicId>,
}

/// Resolves topic names to [`TopicInfo`], with a cache. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct TopicResolver {
    host: NodeContext,
    voters: VoterClient,
    state: Arc<Mutex<State>>,
    /// Limits the lookups in this datacenter.
    local_lookups: Arc<Semaphore>,
    /// Limits the lookups that need a quorum. They have their own limit because they can hang, and must not
    /// block local lookups.
    remote_lookups: Arc<Semaphore>,
    auto_create: bool,
}

impl TopicResolver {
    pub(crate) fn new(host: &NodeContext, voters: VoterClient, options: &Options) -> Self {
        let cache = Cache::new(options.topics_cached_max);
        let state = State { cache, lookups: BTreeMap::new(), deleted: VecDeque::new() };
        Self {
            host: host.clone(),
            voters,
            state: Arc::new(Mutex::new(state)),
            local_lookups: Arc::new(Semaphore::new(TOPIC_LOOKUPS_MAX)),
            remote_lookups: Arc::new(Semaphore::new(TOPIC_CREATIONS_MAX)),
            auto_create: options.auto_create_topics,
        }
    }

    /// Returns the topic with this name, creating it if that is enabled. Every error is marked "not stored".
    pub(crate) async fn find_or_create(&self, name: &TopicName, deadline: Instant) -> LookupResult {
        let topic = self.resolve(name, deadline).await?;
        // This call may have joined a lookup that started before the topic was deleted.
        if self.voters.is_deleted(topic.id) { self.resolve(name, deadline).await } else { Ok(topic) }
    }

    async fn resolve(&self, name: &TopicName, deadline: Instant) -> LookupResult {
        if self.state().cache.get(name).is_some() {
            self.voters.changes.fresh(self.voters.group(name)).await;
        }
        let mut lookup = match self.check_cache(name) {
            CacheState::Fresh(topic) => return Ok(topic),
            CacheState::Stale(topic, mut lookup) => {
                let wait_until = deadline.min(Instant::now() + LOCAL_TIMEOUT);
                let found = timeout_at(wait_until, lookup.wait_for(Option::is_some)).await;
                let found = found.ok().and_then(|found| found.ok()?.clone());
                return match found {
                    Some(Err(error)) if error.code() == Code::NotFound => {
                        self.forget(name, topic.id);
                        Err(error)
                    }
                    // Without a response in time, the push continues on the last known metadata (I7).
                    found => Ok(found.and_then(Result::ok).unwrap_or(topic)),
                };
            }
            CacheState::Overloaded => return Err(error::too_many_in_flight("topic lookups")),
            CacheState::Missing(lookup) => lookup,
        };
        let found = timeout_at(deadline, lookup.wait_for(Option::is_some)).await;
        let found = found.map_err(|_| error::topic_not_found_in_time(name))?;
        let found = found.ok().and_then(|found| found.clone());
        found.unwrap_or_else(|| Err(error::topic_not_found_in_time(name)))
    }

    /// Evicts a topic that a coordinator has reported as deleted, so that its name is looked up again.
    pub(crate) fn forget(&self, name: &TopicName, id: TopicId) {
        let mut state = self.state();
        if state.cache.get(name).is_some_and(|cached| cached.topic.id == id) {
            state.cache.remove(name);
        }
        if !state.deleted.contains(&id) {
            if state.deleted.len() >= DELETED_TOPICS_MAX {
                state.deleted.pop_front();
            }
            state.deleted.push_back(id);
        }
    }

    fn is_known_deleted(&self, id: TopicId) -> bool {
        self.state().deleted.contains(&id)
    }

    /// Caches a topic that another call has returned, as of the group's `index`.
    pub(crate) fn remember(&self, name: &TopicName, topic: &v1::Topic, index: u64) {
        let cached = CachedTopic { topic: TopicInfo::from_api(topic), index };
        self.state().cache.insert(name.clone(), cached);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks the cache, and starts or joins a lookup if the entry is missing or may be stale.
    fn check_cache(&self, name: &TopicName) -> CacheState {
        let mut state = self.state();
        let cached = state.cache.get(name).filter(|cached| !self.voters.is_deleted(cached.topic.id));
        let cached = cached.map(|cached| self.updated(name, cached));
        if let Some(cached) = cached.filter(|cached| cached.index >= self.floor(name)) {
            return CacheState::Fresh(cached.topic);
        }
        let in_flight = state.lookups.get(name).cloned();
        match (cached, in_flight.or_else(|| self.spawn_look_up(&mut state, name))) {
            (Some(cached), Some(lookup)) => CacheState::Stale(cached.topic, lookup),
            (Some(cached), None) => CacheState::Fresh(cached.topic),
            (None, Some(lookup)) => CacheState::Missing(lookup),
            (None, None) => CacheState::Overloaded,
        }
    }

    /// Applies the topic's latest update to a cache entry, so that an update needs no lookup.
    fn updated(&self, name: &TopicName, cached: CachedTopic) -> CachedTopic {
        self.voters.changes.read(self.voters.group(name), |log| match log.latest(cached.topic.id, "") {
            Some(change) if change.index > cached.index && !change.topic_deleted => {
                let (default_ack_level, message_bytes_max) =
                    (change.default_ack_level, change.message_bytes_max);
                let options =
                    TopicOptions { default_ack_level, message_bytes_max, ..TopicOptions::default() };
                CachedTopic { topic: TopicInfo::new(cached.topic.id, &options), index: change.index }
            }
            _ => cached,
        })
    }

    /// Starts a lookup task. Returns `None` if too many are in flight.
    fn spawn_look_up(&self, state: &mut State, name: &TopicName) -> Option<Lookup> {
        let permit = self.local_lookups.clone().try_acquire_owned().ok()?;
        let (result_tx, lookup) = watch::channel(None);
        state.lookups.insert(name.clone(), lookup.clone());
        let (topics, name, traceparent) = (self.clone(), name.clone(), trace::current());
        self.host.process.spawn("find-topic", async move {
            let resolving = topics.look_up(&name, permit, Instant::now() + DEADLINE_DEFAULT);
            let found = trace::with_traceparent(traceparent, resolving).await;
            let mut state = topics.state();
            state.lookups.remove(&name);
            let found = found.map(|(topic, index)| topics.updated(&name, CachedTopic { topic, index }));
            if let Ok(cached) = found {
                state.cache.insert(name, cached);
            }
            drop(state);
            result_tx.send_replace(Some(found.map(|cached| cached.topic)));
        });
        Some(lookup)
    }

    /// Returns the topic and an index of its group up to which the result is known to be correct.
    async fn look_up(
        &self,
        name: &TopicName,
        permit: OwnedSemaphorePermit,
        deadline: Instant,
    ) -> Result<(TopicInfo, u64), Status> {
        let nearby = self.find_nearby(name).await;
        let is_stale_id = nearby
            .is_some_and(|(topic, _)| self.is_known_deleted(topic.id) || self.voters.is_deleted(topic.id));
        if let Some(found) = nearby.filter(|_| !is_stale_id) {
            return Ok(found);
        }
        let remote_permit = self.remote_lookups.try_acquire();
        let _remote_permit =
            remote_permit.map_err(|_| error::too_many_in_flight("lookups of unknown topics"))?;
        drop(permit);
        if self.auto_create && !is_stale_id {
            return self.create(name, deadline).await;
        }
        let floor = self.floor(name);
        match self.voters.find_confirmed(name, deadline).await {
            Ok(Some((topic, _))) => Ok((TopicInfo::from_api(&topic), floor)),
            Ok(None) if self.auto_create => self.create(name, deadline).await,
            Ok(None) => Err(error::no_such_topic(name)),
            Err(error) => Err(error::before_storing(&error)),
        }
    }

    async fn create(&self, name: &TopicName, deadline: Instant) -> Result<(TopicInfo, u64), Status> {
        let created = self.voters.create(name, TopicOptions::default(), true, deadline).await;
        created
            .map(|(topic, index)| (TopicInfo::from_api(&topic), index))
            .map_err(|error| error::before_storing(&error))
    }

    /// Looks a topic up in this datacenter. The voter is preferred because its data is the most recent.
    /// Replicas learn topics from order events, so they can also respond in a partitioned datacenter without
    /// a voter.
    async fn find_nearby(&self, name: &TopicName) -> Option<(TopicInfo, u64)> {
        let mut voter_request = std::pin::pin!(self.find_at_voter(name));
        let at_voter = timeout(VOTER_HEDGE_DELAY, &mut voter_request).await;
        if let Ok(Some(found)) = at_voter {
            return Some(found);
        }
        // A replica reports no index. Assume that it has applied the updates that are too old for the change log.
        let floor = self.floor(name);
        match self.find_at_replica(name).await {
            None if at_voter.is_err() => voter_request.await,
            // The voter does not have the topic. Either it is behind, or the replica is.
            Some(topic) if at_voter.is_ok() && floor > 0 => {
                let is_deleted = self.voters.was_deleted(topic.id, Instant::now() + LOCAL_TIMEOUT).await;
                (!is_deleted).then_some((topic, floor))
            }
            found => found.map(|topic| (topic, floor)),
        }
    }

    async fn find_at_voter(&self, name: &TopicName) -> Option<(TopicInfo, u64)> {
        let response = self.voters.find_nearby(name, Instant::now() + LOCAL_TIMEOUT).await?;
        let topic = response.topic.as_ref().filter(|_| response.index >= self.floor(name))?;
        Some((TopicInfo::from_api(topic), response.index))
    }

    /// Returns the index below which the change log of the name's group is incomplete.
    fn floor(&self, name: &TopicName) -> u64 {
        self.voters.changes.read(self.voters.group(name), ChangeLog::floor)
    }

    async fn find_at_replica(&self, name: &TopicName) -> Option<TopicInfo> {
        let map = self.host.map();
        for store in replicas_in(&map, name.bucket(map.buckets), &self.host.identity.datacenter) {
            let peer = Peer::new(store.address.as_str(), TrafficClass::Calls);
            let request = StoreFindTopicRequest {
                envelope: Some(self.host.envelope()),
                name: name.as_str().to_owned(),
            };
            let options = trace::call_options(Instant::now() + LOCAL_TIMEOUT);
            // Try the next replica, whether this one failed or does not have the topic.
            let response = self.host.network.call(&peer, store_service::FIND_TOPIC, &request, options).await;
            if let Some(response) = response.ok().filter(|response| response.found) {
                let options = TopicOptions::decode(response.options).unwrap_or_default();
                return Some(TopicInfo::new(TopicId(response.topic_id), &options));
            }
        }
        None
    }
}

/// The result of checking the cache for a name.
enum CacheState {
    Fresh(TopicInfo),
    /// The cache entry is older than the change log, so it may be stale.
    Stale(TopicInfo, Lookup),
    Missing(Lookup),
    /// The name is not cached, and too many lookups are in flight.
    Overloaded,
}
