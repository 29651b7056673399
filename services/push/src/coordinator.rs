//! Selects the coordinator of each bucket: the highest-ranked reachable replica in this datacenter.
//!
//! The choice is sticky. It changes only when the store is lost or rejects an append, not when a
//! higher-ranked store returns, because switching for load balance could reorder consecutive pushes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_all;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use trunkline_placement::replicas_in;
use trunkline_ports::NodeContext;
use trunkline_types::{Bucket, ClusterMap, NodeId, Role};

use crate::append::AppendStreamId;
use crate::error::PushError;
use crate::link::{Link, LinkState};

/// Maximum time that a push waits for a replica of its bucket to become reachable.
const WAIT_MAX: Duration = Duration::from_secs(2);

type Links = Arc<BTreeMap<NodeId, Arc<Link>>>;

/// The links to all stores of this datacenter, and the coordinator of each bucket. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Coordinators {
    ctx: NodeContext,
    links: watch::Receiver<Links>,
    /// Each bucket's coordinator, and the version of the map under which it was last ranked.
    chosen: Arc<Mutex<BTreeMap<Bucket, (NodeId, u64)>>>,
}

/// A bucket's coordinator, with the incarnation and stream that were current when it was chosen.
#[derive(Clone, Debug)]
pub(crate) struct Coordinator {
    pub(crate) link: Arc<Link>,
    pub(crate) stream: AppendStreamId,
}

impl Coordinators {
    /// Opens a link to every store of this datacenter, and updates the links when the cluster map changes.
    pub(crate) fn start(ctx: &NodeContext) -> Self {
        let mut map = ctx.map.clone();
        let first = Arc::new(update_links(ctx, &map.borrow_and_update(), &Links::default()));
        let (links_tx, links_rx) = watch::channel(first);
        let watcher = ctx.clone();
        ctx.process.spawn("stores", async move {
            while map.changed().await.is_ok() {
                let newest = map.borrow_and_update().clone();
                let previous = links_tx.borrow().clone();
                links_tx.send_replace(Arc::new(update_links(&watcher, &newest, &previous)));
            }
            links_tx.closed().await;
        });
        Self { ctx: ctx.clone(), links: links_rx, chosen: Arc::default() }
    }

    /// Returns whether any store is reachable and accepts records.
    pub(crate) fn any_reachable(&self) -> bool {
        self.links.borrow().values().any(|link| link.stream().is_some())
    }

    /// Returns the coordinator of `bucket`, waiting up to [`WAIT_MAX`] for a replica to become reachable.
    pub(crate) async fn for_bucket(
        &self,
        bucket: Bucket,
        deadline: Instant,
    ) -> Result<Coordinator, PushError> {
        if let Some(coordinator) = self.current(bucket) {
            return Ok(coordinator);
        }
        let until = deadline.min(Instant::now() + WAIT_MAX);
        let mut timed_out = false;
        loop {
            // Subscribe before reading the state, so that no change is missed.
            let mut links = self.links.clone();
            links.mark_unchanged();
            let map = self.ctx.map();
            let ranked = self.ranked(&map, bucket, None);
            let mut watches: Vec<_> = ranked.iter().map(|link| link.watch()).collect();
            watches.iter_mut().for_each(watch::Receiver::mark_unchanged);
            if let Some(coordinator) = self.choose(&map, bucket, &ranked, timed_out) {
                return Ok(coordinator);
            }
            if timed_out {
                return Err(PushError::NoCoordinator(bucket));
            }
            let mut changes = vec![async move { drop(links.changed().await) }.boxed()];
            changes.extend(
                watches.into_iter().map(|mut watch| async move { drop(watch.changed().await) }.boxed()),
            );
            timed_out = timeout_at(until, select_all(changes)).await.is_err();
        }
    }

    /// Moves `bucket` to another coordinator after the store `rejected` has rejected an append. Returns
    /// `None` if no other replica is reachable.
    pub(crate) fn fail_over(&self, rejected: NodeId, bucket: Bucket) -> Option<Coordinator> {
        let map = self.ctx.map();
        self.choose(&map, bucket, &self.ranked(&map, bucket, Some(rejected)), true)
    }

    /// Returns the previous choice if the map is unchanged and the store is reachable. This avoids ranking on
    /// every push.
    fn current(&self, bucket: Bucket) -> Option<Coordinator> {
        let (node, version) = *self.chosen.lock().unwrap_or_else(PoisonError::into_inner).get(&bucket)?;
        let link = self.links.borrow().get(&node).cloned().filter(|_| version == self.ctx.map().version)?;
        Some(Coordinator { stream: link.stream()?, link })
    }

    /// Returns the links to the bucket's replicas in this datacenter in rank order, without `avoid`.
    fn ranked(&self, map: &ClusterMap, bucket: Bucket, avoid: Option<NodeId>) -> Vec<Arc<Link>> {
        let links = self.links.borrow();
        let replicas = replicas_in(map, bucket, &self.ctx.identity.datacenter);
        let usable = replicas.into_iter().filter(|node| Some(node.id) != avoid);
        usable.filter_map(|node| links.get(&node.id).cloned()).collect()
    }

    /// Keeps the previous coordinator if it is reachable, and otherwise selects and records the first
    /// reachable link of `ranked`.
    fn choose(
        &self,
        map: &ClusterMap,
        bucket: Bucket,
        ranked: &[Arc<Link>],
        timed_out: bool,
    ) -> Option<Coordinator> {
        let mut chosen = self.chosen.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = chosen.get(&bucket).map(|(node, _)| *node);
        let coordinator =
            |link: &Arc<Link>| link.stream().map(|stream| Coordinator { link: link.clone(), stream });
        let kept = ranked.iter().find(|link| Some(link.node()) == previous).and_then(coordinator);
        let found = kept.or_else(|| {
            // Until the timeout, wait for a higher-ranked store whose first connection attempt is still
            // running. Skip stores that are down.
            let mut candidates =
                ranked.iter().take_while(|link| timed_out || link.state() != LinkState::Connecting);
            candidates.find_map(coordinator)
        })?;
        chosen.insert(bucket, (found.link.node(), map.version));
        Some(found)
    }
}

/// Returns a link for each store of this datacenter in `map`. Reuses the existing link if the store's address
/// is unchanged.
fn update_links(ctx: &NodeContext, map: &ClusterMap, previous: &Links) -> BTreeMap<NodeId, Arc<Link>> {
    let stores = map.nodes_of(Role::MessageStore).filter(|node| node.datacenter == ctx.identity.datacenter);
    stores
        .map(|store| {
            let kept = previous.get(&store.id).filter(|link| link.address() == store.address).cloned();
            (store.id, kept.unwrap_or_else(|| Arc::new(Link::start(ctx, store))))
        })
        .collect()
}
