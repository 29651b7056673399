//! Selects the primary of each bucket: the highest-ranked reachable replica in this datacenter.
//!
//! The choice is sticky. It changes when the store is lost or rejects an append, but not when a higher-ranked store
//! returns, because a switch ends the streams that push to the bucket. It also leaves a store with a slow disk, until that
//! has recovered. If that store has no sibling, the bucket has no primary meanwhile.
//!
//! Stores and push servers learn of a new cluster map at different times, so a store may reject an append because it
//! is not a replica in its own map. The search for a primary then widens in two steps:
//! 1. It includes the bucket's local learners or leavers at once.
//! 2. After [`SEARCH_ALL_AFTER`], it includes every local store, because this server may have missed a whole change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use trunkline_api::v1::AckLevel;
use trunkline_placement::{holders_in, is_replica, replicas_in};
use trunkline_ports::NodeContext;
use trunkline_rpc::Backoff;
use trunkline_types::{Bucket, ClusterMap, MutexExt as _, NodeId, Role};

use crate::error::PushError;
use crate::overload::throttle::Throttle;
use crate::stores::append::AppendStreamId;
use crate::stores::link::{Handover, Link, LinkState};

/// Maximum time that a push waits for a replica of its bucket to become reachable.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Time without a usable replica after which all stores of the datacenter are tried.
const SEARCH_ALL_AFTER: Duration = Duration::from_millis(500);
/// How long a store's rejection of a bucket influences the choice of its primary.
const REJECTION_KEPT: Duration = Duration::from_secs(2);
/// The pause of a push between two rounds of attempts at all candidates.
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));

type Links = Arc<BTreeMap<NodeId, Arc<Link>>>;

/// The links to all stores of this datacenter, and the primary of each bucket. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Primaries {
    ctx: NodeContext,
    /// The links to each worker of the stores, by the worker's number.
    links: Arc<[watch::Receiver<Links>]>,
    choices: Arc<Mutex<BTreeMap<Bucket, Choice>>>,
    last_stream_number: Arc<AtomicU64>,
}

/// The state from which one bucket's primary is selected.
#[derive(Debug, Default)]
struct Choice {
    /// The primary, and the version of the map under which it was last ranked.
    current: Option<(NodeId, u64)>,
    /// The store that was the primary until its disk became slow.
    left_slow: Option<NodeId>,
    /// The store that was the primary until the slow one returned. Open streams stay there.
    stand_in: Option<NodeId>,
    /// When each store last reported that it is not a replica. Entries expire after [`REJECTION_KEPT`].
    rejections: BTreeMap<NodeId, Instant>,
    /// The time since which `rejections` has not been empty.
    rejected_since: Option<Instant>,
}

impl Choice {
    fn expire_rejections(&mut self, now: Instant) {
        self.rejections.retain(|_, at| now < *at + REJECTION_KEPT);
        self.rejected_since = self.rejected_since.filter(|_| !self.rejections.is_empty());
    }
}

/// A bucket's primary, with the incarnation and stream that were current when it was chosen.
#[derive(Clone, Debug)]
pub(crate) struct Primary {
    pub(crate) link: Arc<Link>,
    pub(crate) stream: AppendStreamId,
}

impl Primaries {
    /// Opens a link to every store of this datacenter, and updates the links when the cluster map changes.
    pub(crate) fn start(ctx: &NodeContext) -> Self {
        let links = (0..ctx.map().store_worker_count()).map(|worker| follow_map(ctx, worker)).collect();
        Self { ctx: ctx.clone(), links, choices: Arc::default(), last_stream_number: Arc::default() }
    }

    /// Returns whether primaries order each batch after the stored records of their other logs. This needs feature version 2.
    pub(crate) fn have_dependencies(&self) -> bool {
        self.ctx.map().features.allows_version_2()
    }

    /// Returns whether any store is reachable and accepts records. One [slow](LinkState::Slow) worker excludes its store,
    /// because an idle worker does not detect the slow disk.
    pub(crate) fn any_reachable(&self) -> bool {
        let (mut open, mut slow) = (BTreeSet::new(), BTreeSet::new());
        for links in self.links.iter() {
            for link in links.borrow().values() {
                open.extend(link.stream().map(|stream| stream.node));
                slow.extend((link.state() == LinkState::Slow).then_some(link.node()));
            }
        }
        !open.is_subset(&slow)
    }

    /// Adds the datacenters that `EVERYWHERE` pushes are waiting for to `error`, if it is that of such a push.
    pub(crate) fn name_missing_datacenters(&self, error: &mut PushError) {
        if let PushError::LevelNotReached { reached: AckLevel::Ordered, missing, .. } = error {
            let mut names = BTreeSet::new();
            for links in self.links.iter() {
                names.extend(links.borrow().values().flat_map(|link| link.missing_datacenters()));
            }
            *missing = names.into_iter().collect();
        }
    }

    /// Returns the link that carries `bucket` to `store`, if that is in this datacenter.
    pub(crate) fn link(&self, store: NodeId, bucket: Bucket) -> Option<Arc<Link>> {
        self.links_of(bucket).borrow().get(&store).cloned()
    }

    fn links_of(&self, bucket: Bucket) -> &watch::Receiver<Links> {
        &self.links[usize::from(self.ctx.map.borrow().store_worker(bucket))]
    }

    /// Returns the throttle of each link that has last carried one of `buckets`.
    pub(crate) fn throttles(&self, buckets: impl Iterator<Item = Bucket>) -> Vec<Throttle> {
        let (map, choices) = (self.ctx.map(), self.choices.locked());
        let used: BTreeSet<(NodeId, u8)> = buckets
            .filter_map(|bucket| Some((choices.get(&bucket)?.current?.0, map.store_worker(bucket))))
            .collect();
        drop(choices);
        let mut throttles = Vec::new();
        for (store, worker) in used {
            throttles.extend(
                self.links[usize::from(worker)].borrow().get(&store).map(|link| link.throttle().clone()),
            );
        }
        throttles
    }

    /// Returns the primary of `bucket`, waiting up to [`WAIT_MAX`] for a replica to become reachable.
    pub(crate) async fn for_bucket(&self, bucket: Bucket, deadline: Instant) -> Result<Primary, PushError> {
        if let Some(primary) = self.current(bucket) {
            return Ok(primary);
        }
        let started = Instant::now();
        let until = deadline.min(started + WAIT_MAX);
        loop {
            // Subscribe before reading the state, so that no change is missed.
            let mut links = self.links_of(bucket).clone();
            let mut watches: Vec<_> = links.borrow_and_update().values().map(|link| link.watch()).collect();
            watches.iter_mut().for_each(watch::Receiver::mark_unchanged);
            let (map, now) = (self.ctx.map(), Instant::now());
            let search_all = now >= started + SEARCH_ALL_AFTER;
            let candidates = self.candidates(&map, bucket, search_all);
            if let Some(primary) = self.choose(&map, bucket, &candidates, now >= until) {
                return Ok(primary);
            }
            if now >= until {
                return Err(PushError::NoPrimary(bucket));
            }
            let mut changes = vec![async move { drop(links.changed().await) }.boxed()];
            changes.extend(
                watches.into_iter().map(|mut watch| async move { drop(watch.changed().await) }.boxed()),
            );
            let wake_at = if search_all { until } else { until.min(started + SEARCH_ALL_AFTER) };
            let _ = timeout_at(wake_at, select_all(changes)).await;
        }
    }

    /// Like [`Self::for_bucket`], for a PushStream that has last used `previous`. The return of a store whose disk was slow
    /// does not move it, because that would end it.
    pub(crate) async fn for_stream(
        &self,
        bucket: Bucket,
        previous: Option<AppendStreamId>,
        deadline: Instant,
    ) -> Result<Primary, PushError> {
        let primary = self.for_bucket(bucket, deadline).await?;
        let Some(stream) = previous.filter(|previous| *previous != primary.stream) else {
            return Ok(primary);
        };
        let stand_in = self.choices.locked().get(&bucket).and_then(|choice| choice.stand_in);
        let link = stand_in.and_then(|store| self.link(store, bucket));
        let link = link.filter(|link| link.stream() == Some(stream) && !link.is_slow());
        Ok(link.map_or(primary, |link| Primary { link, stream }))
    }

    /// Moves `bucket` to another primary after the store `rejected` has rejected an append. Returns
    /// `None` if no other replica is reachable.
    pub(crate) fn fail_over(&self, rejected: NodeId, bucket: Bucket) -> Option<Primary> {
        let map = self.ctx.map();
        let mut candidates = self.candidates(&map, bucket, false);
        candidates.retain(|store| *store != rejected);
        self.choose(&map, bucket, &candidates, true)
    }

    /// Records that `store` has rejected an append because it is not a replica of `bucket` in its own cluster map.
    /// The next push prefers other stores.
    pub(crate) fn record_not_replica(&self, store: NodeId, bucket: Bucket) {
        let (mut choices, now) = (self.choices.locked(), Instant::now());
        let choice = choices.entry(bucket).or_default();
        choice.expire_rejections(now);
        choice.rejections.insert(store, now);
        choice.rejected_since.get_or_insert(now);
        choice.current.take_if(|(current, _)| *current == store);
    }

    /// Returns the number under which a PushStream sends its records of one bucket. Numbers start at 1 and increase.
    ///
    /// A store that rejects a record because it is not a replica yet also rejects the later records with this or a
    /// lower number. They would otherwise overtake the rejected one (I8).
    pub(crate) fn next_stream_number(&self) -> u64 {
        self.last_stream_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns the previous choice if the map is unchanged and the store is reachable and healthy. This avoids ranking on
    /// every push.
    fn current(&self, bucket: Bucket) -> Option<Primary> {
        let (current, left_slow) =
            self.choices.locked().get(&bucket).map(|choice| (choice.current, choice.left_slow))?;
        let ((node, version), links) = (current?, self.links_of(bucket).borrow());
        let link = links.get(&node).filter(|link| !link.is_slow() && !has_recovered(&links, left_slow));
        let link = link.cloned().filter(|_| version == self.ctx.map().version)?;
        Some(Primary { stream: link.stream()?, link })
    }

    /// Returns the local stores to try for `bucket`: the replicas in rank order with slow ones last, followed by other stores if the search
    /// has widened. Stores that have recently rejected the bucket come last, the earliest rejection first.
    fn candidates(&self, map: &ClusterMap, bucket: Bucket, search_all: bool) -> Vec<NodeId> {
        let (mut choices, now) = (self.choices.locked(), Instant::now());
        let choice = choices.entry(bucket).or_default();
        choice.expire_rejections(now);
        let datacenter = &self.ctx.identity.datacenter;
        if !search_all && choice.rejected_since.is_none() {
            let mut stores: Vec<NodeId> =
                replicas_in(map, bucket, datacenter).iter().map(|node| node.id).collect();
            stores.sort_by_key(|store| self.link(*store, bucket).is_some_and(|link| link.is_slow()));
            return stores;
        }
        let mut stores: Vec<NodeId> =
            holders_in(map, bucket, datacenter).iter().map(|(node, _)| node.id).collect();
        if search_all || choice.rejected_since.is_some_and(|since| now >= since + SEARCH_ALL_AFTER) {
            let others: Vec<NodeId> = self
                .links_of(bucket)
                .borrow()
                .keys()
                .copied()
                .filter(|store| !stores.contains(store))
                .collect();
            stores.extend(others);
        }
        stores.sort_by_key(|store| choice.rejections.get(store).copied());
        stores
    }

    /// Keeps the previous primary if it is a reachable and healthy candidate, and otherwise selects and records the first
    /// reachable one of `candidates`.
    fn choose(
        &self,
        map: &ClusterMap,
        bucket: Bucket,
        candidates: &[NodeId],
        timed_out: bool,
    ) -> Option<Primary> {
        let links = self.links_of(bucket).borrow().clone();
        let ranked = || candidates.iter().filter_map(|store| links.get(store));
        let mut choices = self.choices.locked();
        let choice = choices.entry(bucket).or_default();
        let previous = choice.current.map(|(node, _)| node);
        let primary = |link: &Arc<Link>| link.stream().map(|stream| Primary { link: link.clone(), stream });
        let kept = ranked().find(|link| Some(link.node()) == previous).and_then(primary);
        let is_returning = choice.left_slow.take_if(|store| has_recovered(&links, Some(*store))).is_some();
        // Until the timeout, wait for a higher-ranked store whose first connection attempt is still
        // running. Skip stores that are down.
        let first = || {
            ranked().take_while(|link| timed_out || link.state() != LinkState::Connecting).find_map(primary)
        };
        let found = match kept {
            Some(kept) if is_returning || kept.link.is_slow() => {
                let healthy = first().filter(|first| !first.link.is_slow());
                if healthy.is_some() && kept.link.is_slow() {
                    choice.left_slow = previous;
                }
                healthy.unwrap_or(kept)
            }
            Some(kept) => kept,
            None => first()?,
        };
        let chosen = Some(found.link.node());
        let stand_in = if is_returning { previous } else { choice.stand_in.filter(|_| chosen == previous) };
        choice.stand_in = stand_in.filter(|store| candidates.contains(store));
        choice.current = Some((found.link.node(), map.version));
        Some(found)
    }
}

/// Returns whether the store that was left for its slow disk, if there is one, can be the primary again.
fn has_recovered(links: &Links, left_slow: Option<NodeId>) -> bool {
    left_slow
        .and_then(|store| links.get(&store))
        .is_some_and(|link| !link.is_slow() && link.stream().is_some())
}

/// Paces the attempts of one push while stores reject it because they are not replicas.
#[derive(Debug)]
pub(crate) struct ReplicaSearch<'a> {
    ctx: &'a NodeContext,
    /// The push's deadline, or [`WAIT_MAX`] after the first rejection if that is earlier.
    until: Instant,
    /// The stores that have rejected the push since its last pause.
    rejected_by: BTreeSet<NodeId>,
    backoff: Backoff,
}

impl<'a> ReplicaSearch<'a> {
    pub(crate) fn new(ctx: &'a NodeContext, deadline: Instant) -> Self {
        Self { ctx, until: deadline, rejected_by: BTreeSet::new(), backoff: SEARCH_BACKOFF }
    }

    /// Records that `store` has rejected the push with `cause`, and returns when the next attempt is due. It is due at
    /// once, unless this store has already rejected the push since its last pause.
    ///
    /// # Errors
    /// Fails if the search has taken too long. The error is `cause` if `store` is a replica in this server's map.
    pub(crate) async fn rejected(
        &mut self,
        store: NodeId,
        bucket: Bucket,
        cause: PushError,
    ) -> Result<(), PushError> {
        let (ctx, now) = (self.ctx, Instant::now());
        self.until = self.until.min(now + WAIT_MAX);
        let mut pause = Duration::ZERO;
        if !self.rejected_by.insert(store) {
            self.rejected_by = BTreeSet::from([store]);
            pause = self.backoff.next(&ctx.process);
        }
        // Leave time for the response, without which it would be unknown whether the messages were stored.
        if now + pause * 2 >= self.until {
            let is_replica = is_replica(&ctx.map(), store, bucket);
            return Err(if is_replica { cause } else { PushError::NoPrimary(bucket) });
        }
        if !pause.is_zero() {
            sleep(pause).await;
        }
        Ok(())
    }
}

/// Returns the links to `worker` of all local stores, which a task updates when the cluster map changes.
fn follow_map(ctx: &NodeContext, worker: u8) -> watch::Receiver<Links> {
    let (mut map, handover) = (ctx.map.clone(), Handover::default());
    let first = Arc::new(update_links(ctx, &map.borrow_and_update(), worker, &Links::default(), &handover));
    let (links_tx, links_rx) = watch::channel(first);
    let watcher = ctx.clone();
    ctx.process.spawn("stores", async move {
        while map.changed().await.is_ok() {
            let newest = map.borrow_and_update().clone();
            let previous = links_tx.borrow().clone();
            links_tx.send_replace(Arc::new(update_links(&watcher, &newest, worker, &previous, &handover)));
        }
        links_tx.closed().await;
    });
    links_rx
}

/// Returns a link for each store of this datacenter in either placement of `map`. Reuses the existing link if the store's address
/// is unchanged.
fn update_links(
    ctx: &NodeContext,
    map: &ClusterMap,
    worker: u8,
    previous: &Links,
    handover: &Handover,
) -> BTreeMap<NodeId, Arc<Link>> {
    let stores = map.members_of(Role::MessageStore).filter(|node| node.datacenter == ctx.identity.datacenter);
    stores
        .map(|store| {
            let kept = previous.get(&store.id).filter(|link| link.address() == store.address).cloned();
            (store.id, kept.unwrap_or_else(|| Arc::new(Link::start(ctx, store, worker, handover.clone()))))
        })
        .collect()
}
