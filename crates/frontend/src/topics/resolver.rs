//! Resolves topic names. Cache entries do not expire: each use checks them against the changes that the voters report (see
//! [`trunkline_cluster::metadata`]).

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{Either, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use lru::LruCache;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use trunkline_api::v1::{AckLevel, Compression, Message, Topic, TopicOptions};
use trunkline_api::{Message as _, Status, partitions, status};
use trunkline_cluster::metadata::ChangeLog;
use trunkline_cluster::peers::local;
use trunkline_ports::TopicNames;
use trunkline_rpc::{Authentication, Budget, Caller, Reservation, trace};
use trunkline_types::access::Permission;
use trunkline_types::limits::{DEADLINE_DEFAULT, RETENTION_AGE_MAX, TOPIC_CREATIONS_MAX};
use trunkline_types::{Bucket, MutexExt as _, PartitionCount, TopicId, TopicName};
use trunkline_wire::convert::duration::to_std;
use trunkline_wire::internal::{StoreFindTopicRequest, StoreFindTopicResponse, store_service};

use super::client::{Reach, TopicClient};
use super::editor::TopicEditor;
use crate::access::{Authorizer, QuotaTracker, topic_denial};

/// Maximum number of topic lookups that one push server sends concurrently to nodes of its own datacenter.
const TOPIC_LOOKUPS_MAX: usize = 1_024;
/// Timeout for a lookup within this datacenter.
const LOCAL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a local voter before the local replicas are queried in parallel.
const VOTER_HEDGE_DELAY: Duration = Duration::from_millis(50);
/// How long a slow voter gets to check a replica's response. After that the response is used unchecked (I7).
const SLOW_VOTER_CHECK_WAIT: Duration = Duration::from_millis(150);
/// How long a push waits for the refresh of a cache entry that may be stale.
const REFRESH_WAIT: Duration = Duration::from_millis(300);
/// Maximum number of deleted topic IDs that are remembered while the deletion propagates.
const TOMBSTONES_MAX: NonZeroUsize = NonZeroUsize::new(1_024).expect("not zero");
/// The action in the audit record of an automatic creation.
const AUTOMATIC_CREATION: &str = "TopicService/CreateTopic (automatic)";

/// Writes the audit record of an automatic creation when it is dropped, so that a caller cannot avoid the record by
/// cancelling its call.
struct CreationRecord<'a> {
    name: &'a TopicName,
    caller: &'a Caller,
    /// `None` if the call has certainly not created the topic.
    outcome: Option<Result<(), Status>>,
}

impl Drop for CreationRecord<'_> {
    fn drop(&mut self) {
        if let Some(outcome) = &self.outcome {
            self.caller.audit(
                AUTOMATIC_CREATION,
                &format!("topic={}", self.name),
                outcome.as_ref().map(drop),
            );
        }
    }
}

/// The ID of a topic, and the options that a push needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopicInfo {
    /// The topic's ID. A topic that is deleted and created again gets a new one.
    pub id: TopicId,
    /// The ack level of pushes that do not specify one. Never `UNSPECIFIED`.
    pub default_level: AckLevel,
    /// Maximum size of a payload, in bytes.
    pub message_bytes_max: u64,
    /// The time to live of messages that do not specify one.
    pub default_ttl: Option<Duration>,
    /// The age at which messages expire, which is also the longest delay. [`RETENTION_AGE_MAX`] if they never do.
    pub retention_age: Duration,
    /// The compression of batches that their producer has not compressed.
    pub compression: Compression,
    /// The number of partitions. It can be too low for a short time after partitions were added.
    pub partitions: PartitionCount,
    /// Whether the cleanup policy includes compaction.
    pub is_compacted: bool,
    /// Whether pushes are conditional (I13).
    pub has_conditional_pushes: bool,
}

impl TopicInfo {
    fn new(id: TopicId, options: &TopicOptions) -> Self {
        let (is_compacted, has_conditional_pushes) =
            (options.is_compacted(), options.has_conditional_pushes());
        let retention_age = options.expiry_age().unwrap_or(RETENTION_AGE_MAX);
        let default_ttl = options.default_ttl.and_then(to_std);
        let (compression, partitions) = (options.compression(), options.partition_count());
        Self {
            id,
            default_level: options.default_level(),
            message_bytes_max: options.payload_bytes_max(),
            default_ttl,
            retention_age,
            compression,
            partitions,
            is_compacted,
            has_conditional_pushes,
        }
    }

    /// Returns the TTL that applies to a validated message: its own, or else the topic's default.
    pub fn ttl_of(&self, message: &Message) -> Option<Duration> {
        message.ttl.and_then(to_std).or(self.default_ttl)
    }

    /// Returns the ack level that applies to a push to this topic: `level`, or the topic's default if `level` is
    /// unspecified.
    pub fn effective_level(&self, level: AckLevel) -> AckLevel {
        if level == AckLevel::Unspecified { self.default_level } else { level }
    }
}

/// The reason why [`TopicResolver::for_push`] could not find or create a topic.
#[derive(Clone, Debug, Error)]
pub enum LookupError {
    /// The topic does not exist, and automatic creation is off or was not requested.
    #[error("there is no topic {0}")]
    NotFound(TopicName),
    /// The topic does not exist, and the caller may not create it.
    #[error(
        "topic {topic} does not exist, and creating it needs the manage permission or the create permission, which {caller} \
         does not have; see `trunkline acl grant`"
    )]
    CreationDenied {
        /// The identity of the caller.
        caller: Authentication,
        /// The missing topic.
        topic: TopicName,
    },
    /// The topic does not exist, and a quota does not allow its creation.
    #[error(transparent)]
    OverQuota(Status),
    /// The deadline has passed. The lookup continues in the background.
    #[error("topic {0} could not be found or created before the deadline")]
    TimedOut(TopicName),
    /// Too many lookups are in flight. Holds a description of their kind.
    #[error("too many {0} are in flight")]
    Overloaded(&'static str),
    /// The voters have rejected the request or are unreachable.
    #[error(transparent)]
    Failed(#[from] Status),
}

#[derive(Clone, Copy, Debug)]
struct CachedTopic {
    topic: TopicInfo,
    /// The entry reflects all changes up to this Raft index of the topic's group.
    index: u64,
}

impl CachedTopic {
    fn new(topic: &Topic, index: u64) -> Self {
        let options = topic.options.clone().unwrap_or_default();
        Self { topic: TopicInfo::new(TopicId(topic.topic_id), &options), index }
    }

    /// Applies the topic's latest update in `log`, so that an update needs no lookup.
    fn updated(self, log: &ChangeLog) -> Self {
        let update =
            log.latest(self.topic.id, "").filter(|change| change.index > self.index && !change.topic_deleted);
        let Some(update) = update else { return self };
        let mut topic = TopicInfo::new(self.topic.id, &update.options());
        // The entry of a replica can be newer than its index.
        topic.partitions = topic.partitions.max(self.topic.partitions);
        Self { topic, index: update.index }
    }
}

/// The result of checking the cache for a name.
enum CacheState {
    Fresh(TopicInfo),
    /// The entry is older than the change log, so it may have missed a change.
    Stale(TopicInfo),
    Missing,
}

/// A lookup that several pushes wait for.
type SharedLookup = watch::Receiver<Option<Result<TopicInfo, LookupError>>>;

#[derive(Debug)]
struct State {
    cache: LruCache<TopicName, CachedTopic>,
    /// The names of the topics that were looked up by ID. They may have been deleted since.
    names: LruCache<TopicId, TopicName>,
    /// The lookups in flight, by name and by the principal for which they may create the topic. Callers share a lookup
    /// only if they agree in both, so that one caller's permission or quota never decides another's result.
    lookups: BTreeMap<(TopicName, Option<u64>), SharedLookup>,
    /// Topics that a store has reported as deleted. A voter or replica that still returns one of them is ignored.
    tombstones: LruCache<TopicId, ()>,
}

/// Resolves topic names to IDs and options. It tries its cache first, then the nodes of this datacenter, and
/// finally a quorum of the topic's ordering group.
///
/// The quorum is needed only for a topic that this datacenter does not know. If that last step fails, methods that
/// return a [`Status`] fail with the voter's error, or with `UNAVAILABLE` if no voter can serve the request.
///
/// A topic whose restore is incomplete is never cached or returned. Its lookup fails with `UNAVAILABLE` and reason
/// `TOPIC_RESTORING`. A restore completes only once, so a stale node can only hide a topic for longer.
#[derive(Debug)]
pub struct TopicResolver {
    client: Arc<TopicClient>,
    editor: TopicEditor,
    authorizer: Authorizer,
    auto_create: bool,
    /// Counts each automatic creation as a message. The push that causes it may have none, or get them refunded.
    creations: QuotaTracker,
    state: Mutex<State>,
    /// Limits the shared lookups in this datacenter. The owners of both budgets are principals.
    local_lookups: Budget,
    /// Limits the shared lookups that need a quorum. They can hang, and must not block local lookups.
    remote_lookups: Budget,
}

impl TopicNames for TopicResolver {
    fn cached_name(&self, id: TopicId) -> Option<TopicName> {
        let name = self.state.locked().names.get(&id)?.clone();
        let current = self.cached(&name).now_or_never()??;
        (current == id).then_some(name)
    }
}

impl TopicResolver {
    /// Creates a resolver that caches up to `cached_max` topics. If `auto_create` is set, [`Self::for_push`] and
    /// [`Self::find_or_create`] create topics that do not exist, for callers that have the manage permission.
    pub fn new(client: TopicClient, cached_max: usize, auto_create: bool) -> Arc<Self> {
        let client = Arc::new(client);
        let cache = LruCache::sparse(NonZeroUsize::new(cached_max).unwrap_or(NonZeroUsize::MIN));
        let names = LruCache::sparse(cache.cap());
        let state =
            State { cache, names, lookups: BTreeMap::new(), tombstones: LruCache::sparse(TOMBSTONES_MAX) };
        Arc::new(Self {
            authorizer: Authorizer::new(client.peers().ctx().map.clone()),
            creations: QuotaTracker::new(client.peers().ctx().map.clone()),
            editor: TopicEditor::new(client.clone()),
            client,
            auto_create,
            state: Mutex::new(state),
            local_lookups: Budget::new(TOPIC_LOOKUPS_MAX),
            remote_lookups: Budget::new(TOPIC_CREATIONS_MAX),
        })
    }

    /// Returns the client for requests that bypass the cache.
    pub fn client(&self) -> &TopicClient {
        &self.client
    }

    /// Returns the editor through which this server changes topics.
    pub fn editor(&self) -> &TopicEditor {
        &self.editor
    }

    /// Returns the topic's ID if it is cached and the entry is still valid.
    pub async fn cached(&self, name: &TopicName) -> Option<TopicId> {
        match self.check_cache(name).await {
            CacheState::Fresh(topic) => Some(topic.id),
            CacheState::Stale(_) | CacheState::Missing => None,
        }
    }

    /// Returns the ID of the topic `name` from the cache, or else looks it up with [`Self::find`]. Returns `None`
    /// if the topic does not exist.
    ///
    /// # Errors
    /// See [`TopicResolver`].
    pub async fn resolve(&self, name: &TopicName, deadline: Instant) -> Result<Option<TopicId>, Status> {
        match self.cached(name).await {
            Some(id) => Ok(Some(id)),
            None => Box::pin(self.find(name, deadline)).await,
        }
    }

    /// Looks up a topic's ID, bypassing the cache. Returns `None` only after a linearizable read has confirmed that
    /// the topic does not exist.
    ///
    /// # Errors
    /// See [`TopicResolver`].
    pub async fn find(&self, name: &TopicName, deadline: Instant) -> Result<Option<TopicId>, Status> {
        match self.find_unconfirmed(name, deadline).await {
            Some(id) => Ok(Some(id)),
            None => self.confirm(name, deadline).await,
        }
    }

    /// Looks up and caches a topic that this datacenter knows. `None` does not prove that the topic is absent.
    pub async fn find_unconfirmed(&self, name: &TopicName, deadline: Instant) -> Option<TopicId> {
        let entry = self.find_local(name, Reach::Cluster, deadline).await?;
        (!self.is_tombstoned(entry.topic.id)).then(|| self.insert(name, entry).id)
    }

    /// Returns the name of the topic `id`, also during its restore, or `None` if no such topic exists. The read is
    /// linearizable if `confirmed` is set. Otherwise it makes no call for a cached topic.
    ///
    /// # Errors
    /// See [`TopicResolver`].
    pub async fn resolve_id(
        &self,
        id: TopicId,
        confirmed: bool,
        deadline: Instant,
    ) -> Result<Option<TopicName>, Status> {
        let known = self.state.locked().names.get(&id).cloned();
        if let Some(name) = known.filter(|_| !confirmed)
            && (self.cached(&name).await == Some(id)
                || Box::pin(self.find_unconfirmed(&name, deadline)).await == Some(id))
        {
            return Ok(Some(name));
        }
        if id.is_hidden() || id.partition().index() > 0 || self.client.is_known_deleted(id) {
            return Ok(None);
        }
        let found = if confirmed {
            self.client.confirm_id(id, deadline).await?
        } else {
            self.client.find_by_id(id, Reach::Cluster, deadline).await?
        };
        let name = found.topic.and_then(|topic| TopicName::new(topic.name.as_str()).ok());
        if let Some(name) = &name {
            self.state.locked().names.put(id, name.clone());
        }
        Ok(name)
    }

    /// Looks up a topic's ID with a linearizable read. Returns `None` if the topic does not exist.
    ///
    /// # Errors
    /// `UNAVAILABLE` without a quorum.
    pub async fn confirm(&self, name: &TopicName, deadline: Instant) -> Result<Option<TopicId>, Status> {
        Ok(self.find_confirmed(name, deadline).await?.map(|topic| topic.id))
    }

    /// Looks up a topic's ID, bypassing the cache, and creates the topic if it is missing and automatic creation is
    /// on. Returns the ID, and whether this call created the topic.
    ///
    /// # Errors
    /// If the topic is missing:
    /// - `NOT_FOUND` if automatic creation is off.
    /// - `PERMISSION_DENIED` if `caller` does not have the manage permission on it.
    /// - `RESOURCE_EXHAUSTED` if a quota does not allow it.
    pub async fn find_or_create(
        &self,
        name: &TopicName,
        caller: &Caller,
        deadline: Instant,
    ) -> Result<(TopicId, bool), Status> {
        if let Some(id) = self.find_unconfirmed(name, deadline).await {
            return Ok((id, false));
        }
        if self.may_create(name, caller) {
            // A creation returns the topic if it exists, so no linearizable read is needed before it.
            return self.create(name, caller, deadline).await.map(|(topic, is_new)| (topic.id, is_new));
        }
        match self.confirm(name, deadline).await? {
            Some(id) => Ok((id, false)),
            None => Err(match self.not_created(name, caller) {
                denied @ LookupError::CreationDenied { .. } => topic_denial(name, denied.to_string()),
                missing => status::not_found(missing.to_string()),
            }),
        }
    }

    /// Returns the name of the topic `id`, or `None` if it has never existed or its name was forgotten after its
    /// deletion. Calls no other datacenter for a topic that this datacenter knows.
    ///
    /// # Errors
    /// See [`TopicResolver`].
    pub async fn name_of(&self, id: TopicId, deadline: Instant) -> Result<Option<TopicName>, Status> {
        let until = deadline.min(Instant::now() + LOCAL_TIMEOUT);
        let at_voter = pin!(async {
            let response = self.client.find_by_id(id, Reach::Datacenter, until).await.ok()?;
            TopicName::new(response.topic?.name).ok()
        });
        let at_replicas = pin!(async {
            let request = StoreFindTopicRequest { topic_id: id.0, ..Default::default() };
            TopicName::new(self.query_replicas(id.bucket(), request, until).await?.name).ok()
        });
        let nearby = match select(at_voter, at_replicas).await {
            Either::Left((None, other)) => other.await,
            Either::Right((None, other)) => other.await,
            Either::Left((name, _)) | Either::Right((name, _)) => name,
        };
        if nearby.is_some() || self.client.is_known_deleted(id) {
            return Ok(nearby);
        }
        let topic = self.client.confirm_id(id, deadline).await?.topic;
        Ok(topic.and_then(|topic| TopicName::new(topic.name).ok()))
    }

    /// Returns the ID and options of the topic `name` for a push. Creates the topic if it is missing, automatic
    /// creation is on, and `caller` has the manage permission on it. With `require_topic`, the topic must exist.
    /// Concurrent calls for one name share a lookup.
    ///
    /// Pushes to existing topics must work during a network cut (invariant I7). This method therefore calls no other
    /// datacenter for a topic that this datacenter knows. If a cache entry is stale and cannot be refreshed in
    /// time, it returns the stale entry.
    ///
    /// # Errors
    /// See [`LookupError`].
    pub async fn for_push(
        self: &Arc<Self>,
        name: &TopicName,
        caller: &Caller,
        require_topic: bool,
        deadline: Instant,
    ) -> Result<TopicInfo, LookupError> {
        let (owner, caller) =
            (caller.principal_tag().map_or(0, u64::from), (!require_topic).then_some(caller));
        let mut is_retry = false;
        loop {
            let topic = match self.check_cache(name).await {
                CacheState::Fresh(topic) => return Ok(topic),
                CacheState::Missing => self.join_lookup(name, caller, owner, deadline).await?,
                CacheState::Stale(last_known) => {
                    let until = deadline.min(Instant::now() + REFRESH_WAIT);
                    match self.join_lookup(name, caller, owner, until).await {
                        Err(
                            error @ (LookupError::NotFound(_)
                            | LookupError::CreationDenied { .. }
                            | LookupError::OverQuota(_)),
                        ) => return Err(error),
                        refreshed => refreshed.unwrap_or(last_known),
                    }
                }
            };
            // The lookup may have started before the topic was deleted.
            if is_retry || !self.client.is_known_deleted(topic.id) {
                return Ok(topic);
            }
            is_retry = true;
        }
    }

    /// Returns the number of partitions of the topic `name`, or `None` if that name no longer has the ID `topic`. Like
    /// [`Self::for_push`], it uses the cache if possible, and calls no other datacenter for a topic that this one knows.
    ///
    /// # Errors
    /// See [`TopicResolver`].
    pub async fn partition_count(
        &self,
        name: &TopicName,
        topic: TopicId,
        deadline: Instant,
    ) -> Result<Option<PartitionCount>, Status> {
        match self.check_cache(name).await {
            CacheState::Fresh(cached) if cached.id == topic => Ok(Some(cached.partitions)),
            CacheState::Stale(cached) if cached.id == topic => {
                let until = deadline.min(Instant::now() + REFRESH_WAIT);
                let refreshed = Box::pin(self.find_partitions(name, topic, 0, until)).await;
                Ok(refreshed.unwrap_or(Some(cached.partitions)))
            }
            _ => Box::pin(self.find_partitions(name, topic, 0, deadline)).await,
        }
    }

    /// Returns the topic ID of the partition `number` of `topic`, which a request names in `field`. See
    /// [`partitions::named`].
    ///
    /// # Errors
    /// - `FAILED_PRECONDITION` with reason `WRONG_PARTITION`. That a partition does not exist is confirmed by a
    ///   linearizable read, because the caller may have learned of it in another datacenter.
    /// - `NOT_FOUND` if `name` no longer has the ID `topic`. Also see [`TopicResolver`].
    pub async fn partition_id(
        &self,
        name: &TopicName,
        topic: TopicId,
        field: &str,
        number: Option<u32>,
        deadline: Instant,
    ) -> Result<TopicId, Status> {
        let mut count = self.partition_count(name, topic, deadline).await?;
        if let Some(number) = number
            && count.is_some_and(|count| number >= count.get())
        {
            count = Box::pin(self.find_partitions(name, topic, number, deadline)).await?;
        }
        let count = count.ok_or_else(|| status::not_found(format!("topic {name} has been deleted")))?;
        Ok(self.client.layout().partition_id(topic, partitions::named(field, number, count)?))
    }

    /// Like [`Self::partition_count`], but bypasses the cache. The read is linearizable unless this datacenter knows the
    /// partition `wanted`.
    async fn find_partitions(
        &self,
        name: &TopicName,
        topic: TopicId,
        wanted: u32,
        deadline: Instant,
    ) -> Result<Option<PartitionCount>, Status> {
        if self.is_tombstoned(topic) {
            return Ok(None);
        }
        let nearby = self.find_local(name, Reach::Datacenter, deadline).await;
        let found =
            match nearby.filter(|entry| entry.topic.id == topic && wanted < entry.topic.partitions.get()) {
                Some(entry) => Some(self.insert(name, entry)),
                None => self.find_confirmed(name, deadline).await?,
            };
        Ok(found.filter(|found| found.id == topic).map(|found| found.partitions))
    }

    /// Caches a topic that the caller has obtained in another way, for example by creating it. `index` is the Raft
    /// index of its ordering group at which `topic` was read.
    pub fn remember(&self, name: &TopicName, topic: &Topic, index: u64) {
        if !topic.is_restoring() {
            self.insert(name, CachedTopic::new(topic, index));
        }
    }

    /// Removes a name from the cache, so that it is looked up again.
    pub fn evict(&self, name: &TopicName) {
        self.state.locked().cache.pop(name);
    }

    /// Records that a store has reported the topic or partition `id` as deleted, and removes the topic from the cache.
    ///
    /// A lagging voter or replica may still return that topic for `name`. Later lookups ignore such a response and ask
    /// a quorum instead.
    pub fn mark_deleted(&self, name: &TopicName, id: TopicId) {
        let id = self.client.layout().topic_of(id);
        let mut state = self.state.locked();
        if state.cache.peek(name).is_some_and(|cached| cached.topic.id == id) {
            state.cache.pop(name);
        }
        state.tombstones.put(id, ());
    }

    /// Returns whether a push by `caller` creates the topic `name` if it is missing.
    pub fn may_create(&self, name: &TopicName, caller: &Caller) -> bool {
        self.auto_create && self.authorizer.check(caller, Permission::Create, name).is_ok()
    }

    /// Returns the error for a missing topic that `caller` may not create.
    fn not_created(&self, name: &TopicName, caller: &Caller) -> LookupError {
        if self.auto_create {
            LookupError::CreationDenied { caller: caller.authentication.clone(), topic: name.clone() }
        } else {
            LookupError::NotFound(name.clone())
        }
    }

    fn is_tombstoned(&self, id: TopicId) -> bool {
        let is_marked = self.state.locked().tombstones.contains(&id);
        is_marked || self.client.is_known_deleted(id)
    }

    async fn check_cache(&self, name: &TopicName) -> CacheState {
        let Some(cached) = self.state.locked().cache.get(name).copied() else { return CacheState::Missing };
        self.client.fresh(cached.topic.id).await;
        self.client.recent_changes(cached.topic.id, |log| {
            let cached = cached.updated(log);
            if log.is_deleted(cached.topic.id) {
                CacheState::Missing
            } else if cached.index >= log.floor() {
                CacheState::Fresh(cached.topic)
            } else {
                CacheState::Stale(cached.topic)
            }
        })
    }

    /// Caches `entry` with the topic's latest known update applied, and returns the result.
    fn insert(&self, name: &TopicName, entry: CachedTopic) -> TopicInfo {
        let mut entry = self.client.recent_changes(entry.topic.id, |log| entry.updated(log));
        let mut state = self.state.locked();
        if let Some(cached) = state.cache.peek(name).filter(|cached| cached.topic.id == entry.topic.id) {
            // Partitions are never removed, so a lower number comes from a node that lags.
            entry.topic.partitions = entry.topic.partitions.max(cached.topic.partitions);
        }
        state.cache.put(name.clone(), entry);
        entry.topic
    }

    /// Waits for the shared lookup of `name`, and starts it if there is none. A new lookup counts for `owner`.
    async fn join_lookup(
        self: &Arc<Self>,
        name: &TopicName,
        caller: Option<&Caller>,
        owner: u64,
        deadline: Instant,
    ) -> Result<TopicInfo, LookupError> {
        let mut lookup = self.start_lookup(name, caller, owner)?;
        let result = timeout_at(deadline, lookup.wait_for(Option::is_some)).await;
        match result.ok().and_then(|result| result.ok()?.clone()) {
            Some(Err(LookupError::NotFound(_))) if let Some(caller) = caller => {
                Err(self.not_created(name, caller))
            }
            Some(result) => result,
            None => Err(LookupError::TimedOut(name.clone())),
        }
    }

    fn start_lookup(
        self: &Arc<Self>,
        name: &TopicName,
        caller: Option<&Caller>,
        owner: u64,
    ) -> Result<SharedLookup, LookupError> {
        let creator = caller.filter(|caller| self.may_create(name, caller)).cloned();
        let key = (name.clone(), creator.is_some().then_some(owner));
        let mut state = self.state.locked();
        if let Some(lookup) = state.lookups.get(&key) {
            return Ok(lookup.clone());
        }
        let permit =
            self.local_lookups.try_reserve(owner, 1).ok_or(LookupError::Overloaded("topic lookups"))?;
        let (result_tx, lookup) = watch::channel(None);
        state.lookups.insert(key.clone(), lookup.clone());
        drop(state);
        let resolver = self.clone();
        let task = async move {
            let result =
                resolver.run_lookup(&key.0, creator, owner, permit, Instant::now() + DEADLINE_DEFAULT).await;
            resolver.state.locked().lookups.remove(&key);
            result_tx.send_replace(Some(result));
        };
        self.client.peers().ctx().process.spawn("find-topic", trace::scope(trace::current(), task));
        Ok(lookup)
    }

    /// Looks the topic up. If it is missing and there is a `creator`, creates it for that caller.
    async fn run_lookup(
        &self,
        name: &TopicName,
        creator: Option<Caller>,
        owner: u64,
        local_permit: Reservation,
        deadline: Instant,
    ) -> Result<TopicInfo, LookupError> {
        let nearby = self.find_local(name, Reach::Datacenter, deadline).await;
        if let Some(entry) = nearby.filter(|entry| !self.is_tombstoned(entry.topic.id)) {
            return Ok(self.insert(name, entry));
        }
        let remote_permit = self.remote_lookups.try_reserve(owner, 1);
        let _remote_permit = remote_permit.ok_or(LookupError::Overloaded("lookups of unknown topics"))?;
        drop(local_permit);
        if let Some(creator) = creator {
            // A voter confirms with a quorum that a topic exists, so this cannot return a deleted one.
            return match self.create(name, &creator, deadline).await {
                Err(error)
                    if status::reason_of(&error).as_deref() == Some(status::reason::QUOTA_EXCEEDED) =>
                {
                    Err(LookupError::OverQuota(error))
                }
                created => Ok(created?.0),
            };
        }
        self.find_confirmed(name, deadline).await?.ok_or_else(|| LookupError::NotFound(name.clone()))
    }

    async fn find_confirmed(&self, name: &TopicName, deadline: Instant) -> Result<Option<TopicInfo>, Status> {
        let response = self.client.find_confirmed(name, deadline).await?;
        let Some(topic) = response.topic else {
            self.evict(name);
            return Ok(None);
        };
        if topic.is_restoring() {
            self.evict(name);
            return Err(status::topic_restoring(name.as_str()));
        }
        Ok(Some(self.insert(name, CachedTopic::new(&topic, response.index))))
    }

    /// Creates the topic with default options unless it exists. Also returns whether it is new.
    ///
    /// Writes an audit record if a principal has, or may have, created the topic.
    async fn create(
        &self,
        name: &TopicName,
        caller: &Caller,
        deadline: Instant,
    ) -> Result<(TopicInfo, bool), Status> {
        self.creations.admit(caller, [0])?;
        let mut record = CreationRecord { name, caller, outcome: Some(Err(status::cancelled())) };
        let result = self.editor.create(name, None, deadline).await;
        record.outcome = match &result {
            Ok(response) => response.created.then_some(Ok(())),
            Err(error) => (!status::is_not_stored(error)).then(|| Err(error.clone())),
        };
        drop(record);
        let response = result?;
        let topic = response.topic.ok_or_else(|| Status::internal("malformed message: topic"))?;
        Ok((self.insert(name, CachedTopic::new(&topic, response.index)), response.created))
    }

    /// Looks the topic up in this datacenter. `None` does not prove that the topic is absent.
    ///
    /// A voter is preferred because its data is the most recent. Replicas learn topics from order events, so they can also
    /// respond in a cut-off datacenter without a voter. `reach` selects the voters that check a replica's response.
    async fn find_local(&self, name: &TopicName, reach: Reach, deadline: Instant) -> Option<CachedTopic> {
        let until = deadline.min(Instant::now() + LOCAL_TIMEOUT);
        let mut at_voter = pin!(self.find_at_voter(name, until));
        match timeout(VOTER_HEDGE_DELAY, &mut at_voter).await {
            Ok(Some(entry)) => Some(entry),
            Ok(None) => self.unless_deleted(self.find_at_replicas(name, until).await?, reach, until).await,
            Err(_) => match select(at_voter, pin!(self.find_at_replicas(name, until))).await {
                Either::Left((Some(entry), _)) => Some(entry),
                Either::Left((None, at_replicas)) => {
                    self.unless_deleted(at_replicas.await?, reach, until).await
                }
                Either::Right((Some(entry), _)) => {
                    self.unless_deleted(entry, reach, until.min(Instant::now() + SLOW_VOTER_CHECK_WAIT)).await
                }
                Either::Right((None, at_voter)) => at_voter.await,
            },
        }
    }

    /// Returns a replica's `entry`, unless a voter reports by `until` that its topic is deleted. The replica may have
    /// missed a deletion that is too old for the change log. Index 0 means that the change log is complete.
    async fn unless_deleted(&self, entry: CachedTopic, reach: Reach, until: Instant) -> Option<CachedTopic> {
        (entry.index == 0 || !self.client.is_deleted(entry.topic.id, reach, until).await).then_some(entry)
    }

    async fn find_at_voter(&self, name: &TopicName, until: Instant) -> Option<CachedTopic> {
        let response = self.client.find(name, Reach::Datacenter, until).await.ok()?;
        let topic = response
            .topic
            .filter(|topic| !topic.is_restoring() && response.index >= self.client.floor(name))?;
        Some(CachedTopic::new(&topic, response.index))
    }

    async fn find_at_replicas(&self, name: &TopicName, until: Instant) -> Option<CachedTopic> {
        // A replica reports no index. Assume that it has applied the changes that are too old for the change log.
        let (index, bucket) = (self.client.floor(name), name.bucket(self.client.peers().ctx().map().buckets));
        let request = StoreFindTopicRequest { name: name.as_str().to_owned(), ..Default::default() };
        let response = self.query_replicas(bucket, request, until).await?;
        let options = TopicOptions::decode(response.options).unwrap_or_default();
        let topic = TopicInfo::new(TopicId(response.topic_id), &options);
        (!options.is_restoring()).then_some(CachedTopic { topic, index })
    }

    /// Returns the first response of a replica in this datacenter that has the topic.
    async fn query_replicas(
        &self,
        bucket: Bucket,
        request: StoreFindTopicRequest,
        until: Instant,
    ) -> Option<StoreFindTopicResponse> {
        let peers = self.client.peers();
        let replicas = local(&peers.stores(bucket));
        let request = StoreFindTopicRequest { envelope: Some(peers.ctx().envelope()), ..request };
        // Query all replicas in parallel, so that an unresponsive one does not block the others.
        let query =
            |replica| peers.call(std::slice::from_ref(replica), store_service::FIND_TOPIC, &request, until);
        let mut responses: FuturesUnordered<_> = replicas.iter().map(query).collect();
        while let Some(response) = responses.next().await {
            if let Some(response) = response.ok().filter(|response| response.found) {
                return Some(response);
            }
        }
        None
    }
}
