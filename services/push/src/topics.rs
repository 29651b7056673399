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
use trunkline_ports::{Class, Host, Peer};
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
pub(crate) use voters::Voters;

/// Time to wait for a replica or voter in this datacenter.
pub(crate) const LOCAL_ANSWER_MAX: Duration = Duration::from_millis(300);
/// Time after which replicas are queried in addition to the local voter, which may be unreachable.
const VOTER_ALONE_MAX: Duration = Duration::from_millis(50);
/// Maximum number of deleted topic IDs that are remembered while the deletion propagates.
const ENDED_MAX: usize = 1_024;

/// The ID and the settings of a topic that the push path needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Topic {
    pub(crate) id: TopicId,
    /// The ack level of pushes that do not specify one. Never `UNSPECIFIED`.
    pub(crate) default_level: AckLevel,
    pub(crate) message_bytes_max: u64,
}

impl Topic {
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

    fn of(topic: &v1::Topic) -> Self {
        Self::new(TopicId(topic.topic_id), topic.options.as_ref().unwrap_or(&TopicOptions::default()))
    }
}

type Found = Result<Topic, Status>;
type Lookup = watch::Receiver<Option<Found>>;

/// A cache entry.
#[derive(Clone, Copy, Debug)]
struct Known {
    topic: Topic,
    /// The entry reflects all changes up to this index of the topic's group.
    index: u64,
}

#[derive(Debug)]
struct State {
    cache: Cache<TopicName, Known>,
    /// The lookups in flight, by name.
    lookups: BTreeMap<TopicName, Lookup>,
    /// Topics that a coordinator has reported as deleted, oldest first. A voter or replica that still returns
    /// one of them is ignored.
    ended: VecDeque<TopicId>,
}

/// Resolves topic names to [`TopicInfo`], with a cache. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Topics {
    host: Host,
    voters: Voters,
    state: Arc<Mutex<State>>,
    /// Limits the lookups in this datacenter.
    nearby: Arc<Semaphore>,
    /// Limits the lookups that need a quorum. They have their own limit because they can hang, and must not
    /// block local lookups.
    afar: Arc<Semaphore>,
    auto_create: bool,
}

impl Topics {
    pub(crate) fn new(host: &Host, voters: Voters, options: &Options) -> Self {
        let cache = Cache::new(options.topics_cached_max);
        let state = State { cache, lookups: BTreeMap::new(), ended: VecDeque::new() };
        Self {
            host: host.clone(),
            voters,
            state: Arc::new(Mutex::new(state)),
            nearby: Arc::new(Semaphore::new(TOPIC_LOOKUPS_MAX)),
            afar: Arc::new(Semaphore::new(TOPIC_CREATIONS_MAX)),
            auto_create: options.auto_create_topics,
        }
    }

    /// Returns the topic with this name, creating it if that is enabled. Every error is marked "not stored".
    pub(crate) async fn find_or_create(&self, name: &TopicName, deadline: Instant) -> Found {
        let topic = self.resolve(name, deadline).await?;
        // This call may have joined a lookup that started before the topic was deleted.
        if self.voters.is_deleted(topic.id) { self.resolve(name, deadline).await } else { Ok(topic) }
    }

    async fn resolve(&self, name: &TopicName, deadline: Instant) -> Found {
        if self.state().cache.get(name).is_some() {
            self.voters.changes.fresh(self.voters.group(name)).await;
        }
        let mut lookup = match self.begin(name) {
            Begun::Known(topic) => return Ok(topic),
            Begun::Old(topic, mut lookup) => {
                let patience = deadline.min(Instant::now() + LOCAL_ANSWER_MAX);
                let found = timeout_at(patience, lookup.wait_for(Option::is_some)).await;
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
            Begun::Full => return Err(error::too_much_under_way("topic lookups")),
            Begun::Lookup(lookup) => lookup,
        };
        let found = timeout_at(deadline, lookup.wait_for(Option::is_some)).await;
        let found = found.map_err(|_| error::topic_not_found_in_time(name))?;
        let found = found.ok().and_then(|found| found.clone());
        found.unwrap_or_else(|| Err(error::topic_not_found_in_time(name)))
    }

    /// Evicts a topic that a coordinator has reported as deleted, so that its name is looked up again.
    pub(crate) fn forget(&self, name: &TopicName, id: TopicId) {
        let mut state = self.state();
        if state.cache.get(name).is_some_and(|known| known.topic.id == id) {
            state.cache.remove(name);
        }
        if !state.ended.contains(&id) {
            if state.ended.len() >= ENDED_MAX {
                state.ended.pop_front();
            }
            state.ended.push_back(id);
        }
    }

    fn has_ended(&self, id: TopicId) -> bool {
        self.state().ended.contains(&id)
    }

    /// Caches a topic that another call has returned, as of the group's `index`.
    pub(crate) fn remember(&self, name: &TopicName, topic: &v1::Topic, index: u64) {
        let known = Known { topic: Topic::of(topic), index };
        self.state().cache.insert(name.clone(), known);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks the cache, and starts or joins a lookup if the entry is missing or may be stale.
    fn begin(&self, name: &TopicName) -> Begun {
        let mut state = self.state();
        let known = state.cache.get(name).filter(|known| !self.voters.is_deleted(known.topic.id));
        let known = known.map(|known| self.updated(name, known));
        if let Some(known) = known.filter(|known| known.index >= self.floor(name)) {
            return Begun::Known(known.topic);
        }
        let under_way = state.lookups.get(name).cloned();
        match (known, under_way.or_else(|| self.spawn_look_up(&mut state, name))) {
            (Some(known), Some(lookup)) => Begun::Old(known.topic, lookup),
            (Some(known), None) => Begun::Known(known.topic),
            (None, Some(lookup)) => Begun::Lookup(lookup),
            (None, None) => Begun::Full,
        }
    }

    /// Applies the topic's latest update to a cache entry, so that an update needs no lookup.
    fn updated(&self, name: &TopicName, known: Known) -> Known {
        self.voters.changes.read(self.voters.group(name), |log| match log.latest(known.topic.id, "") {
            Some(change) if change.index > known.index && !change.topic_deleted => {
                let (default_ack_level, message_bytes_max) =
                    (change.default_ack_level, change.message_bytes_max);
                let options =
                    TopicOptions { default_ack_level, message_bytes_max, ..TopicOptions::default() };
                Known { topic: Topic::new(known.topic.id, &options), index: change.index }
            }
            _ => known,
        })
    }

    /// Starts a lookup task. Returns `None` if too many are in flight.
    fn spawn_look_up(&self, state: &mut State, name: &TopicName) -> Option<Lookup> {
        let turn = self.nearby.clone().try_acquire_owned().ok()?;
        let (told, lookup) = watch::channel(None);
        state.lookups.insert(name.clone(), lookup.clone());
        let (topics, name, traced) = (self.clone(), name.clone(), trace::current());
        self.host.process.spawn("find-topic", async move {
            let looking = topics.look_up(&name, turn, Instant::now() + DEADLINE_DEFAULT);
            let found = trace::under(traced, looking).await;
            let mut state = topics.state();
            state.lookups.remove(&name);
            let found = found.map(|(topic, index)| topics.updated(&name, Known { topic, index }));
            if let Ok(known) = found {
                state.cache.insert(name, known);
            }
            drop(state);
            told.send_replace(Some(found.map(|known| known.topic)));
        });
        Some(lookup)
    }

    /// Returns the topic and an index of its group up to which the result is known to be correct.
    async fn look_up(
        &self,
        name: &TopicName,
        turn: OwnedSemaphorePermit,
        deadline: Instant,
    ) -> Result<(Topic, u64), Status> {
        let nearby = self.find_nearby(name).await;
        let ended =
            nearby.is_some_and(|(topic, _)| self.has_ended(topic.id) || self.voters.is_deleted(topic.id));
        if let Some(found) = nearby.filter(|_| !ended) {
            return Ok(found);
        }
        let afar = self.afar.try_acquire();
        let _afar = afar.map_err(|_| error::too_much_under_way("lookups of unknown topics"))?;
        drop(turn);
        if self.auto_create && !ended {
            return self.create(name, deadline).await;
        }
        let floor = self.floor(name);
        match self.voters.find_confirmed(name, deadline).await {
            Ok(Some((topic, _))) => Ok((Topic::of(&topic), floor)),
            Ok(None) if self.auto_create => self.create(name, deadline).await,
            Ok(None) => Err(error::no_such_topic(name)),
            Err(error) => Err(error::before_storing(&error)),
        }
    }

    async fn create(&self, name: &TopicName, deadline: Instant) -> Result<(Topic, u64), Status> {
        let created = self.voters.create(name, TopicOptions::default(), true, deadline).await;
        created
            .map(|(topic, index)| (Topic::of(&topic), index))
            .map_err(|error| error::before_storing(&error))
    }

    /// Looks a topic up in this datacenter. The voter is preferred because its data is the most recent.
    /// Replicas learn topics from order events, so they can also respond in a partitioned datacenter without
    /// a voter.
    async fn find_nearby(&self, name: &TopicName) -> Option<(Topic, u64)> {
        let mut asking = std::pin::pin!(self.find_at_voter(name));
        let at_voter = timeout(VOTER_ALONE_MAX, &mut asking).await;
        if let Ok(Some(found)) = at_voter {
            return Some(found);
        }
        // A replica reports no index. Assume that it has applied the updates that are too old for the change log.
        let floor = self.floor(name);
        match self.find_at_replica(name).await {
            None if at_voter.is_err() => asking.await,
            // The voter does not have the topic. Either it is behind, or the replica is.
            Some(topic) if at_voter.is_ok() && floor > 0 => {
                let is_deleted = self.voters.was_deleted(topic.id, Instant::now() + LOCAL_ANSWER_MAX).await;
                (!is_deleted).then_some((topic, floor))
            }
            found => found.map(|topic| (topic, floor)),
        }
    }

    async fn find_at_voter(&self, name: &TopicName) -> Option<(Topic, u64)> {
        let answer = self.voters.find_nearby(name, Instant::now() + LOCAL_ANSWER_MAX).await?;
        let topic = answer.topic.as_ref().filter(|_| answer.index >= self.floor(name))?;
        Some((Topic::of(topic), answer.index))
    }

    /// Returns the index below which the change log of the name's group is incomplete.
    fn floor(&self, name: &TopicName) -> u64 {
        self.voters.changes.read(self.voters.group(name), ChangeLog::floor)
    }

    async fn find_at_replica(&self, name: &TopicName) -> Option<Topic> {
        let map = self.host.map();
        for store in replicas_in(&map, name.bucket(map.buckets), &self.host.identity.datacenter) {
            let peer = Peer::new(store.address.as_str(), Class::Calls);
            let request = StoreFindTopicRequest {
                envelope: Some(self.host.envelope()),
                name: name.as_str().to_owned(),
            };
            let options = trace::until(Instant::now() + LOCAL_ANSWER_MAX);
            // Try the next replica, whether this one failed or does not have the topic.
            let answer = self.host.network.call(&peer, store_service::FIND_TOPIC, &request, options).await;
            if let Some(answer) = answer.ok().filter(|answer| answer.found) {
                let options = TopicOptions::decode(answer.options).unwrap_or_default();
                return Some(Topic::new(TopicId(answer.topic_id), &options));
            }
        }
        None
    }
}

/// The result of checking the cache for a name.
enum Begun {
    Known(Topic),
    /// The cache entry is older than the change log, so it may be stale.
    Old(Topic, Lookup),
    Lookup(Lookup),
    /// The name is not cached, and too many lookups are in flight.
    Full,
}
