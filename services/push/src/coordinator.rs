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
use trunkline_ports::Host;
use trunkline_types::{Bucket, ClusterMap, NodeId, Role};
use trunkline_wire::Status;

use crate::error;
use crate::link::{Link, LinkState};
use crate::progress::Writer;

/// Maximum time that a push waits for a replica of its bucket to become reachable.
const WAIT_MAX: Duration = Duration::from_secs(2);

type Links = Arc<BTreeMap<NodeId, Arc<Link>>>;

/// The links to all stores of this datacenter, and the coordinator of each bucket. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Coordinators {
    host: Host,
    links: watch::Receiver<Links>,
    /// Each bucket's coordinator, and the version of the map under which it was last ranked.
    chosen: Arc<Mutex<BTreeMap<Bucket, (NodeId, u64)>>>,
}

/// A bucket's coordinator, with the incarnation and stream that were current when it was chosen.
#[derive(Clone, Debug)]
pub(crate) struct Coordinator {
    pub(crate) link: Arc<Link>,
    pub(crate) writer: Writer,
}

impl Coordinators {
    /// Opens a link to every store of this datacenter, and updates the links when the cluster map changes.
    pub(crate) fn start(host: &Host) -> Self {
        let mut map = host.map.clone();
        let first = Arc::new(links(host, &map.borrow_and_update(), &Links::default()));
        let (links_told, links_seen) = watch::channel(first);
        let watcher = host.clone();
        host.process.spawn("stores", async move {
            while map.changed().await.is_ok() {
                let newest = map.borrow_and_update().clone();
                let before = links_told.borrow().clone();
                links_told.send_replace(Arc::new(links(&watcher, &newest, &before)));
            }
            links_told.closed().await;
        });
        Self { host: host.clone(), links: links_seen, chosen: Arc::default() }
    }

    /// Returns whether any store is reachable and accepts records.
    pub(crate) fn any(&self) -> bool {
        self.links.borrow().values().any(|link| link.writer().is_some())
    }

    /// Returns the coordinator of `bucket`, waiting up to [`WAIT_MAX`] for a replica to become reachable.
    pub(crate) async fn of(&self, bucket: Bucket, deadline: Instant) -> Result<Coordinator, Status> {
        if let Some(coordinator) = self.current(bucket) {
            return Ok(coordinator);
        }
        let until = deadline.min(Instant::now() + WAIT_MAX);
        let mut late = false;
        loop {
            // Subscribe before reading the state, so that no change is missed.
            let mut links = self.links.clone();
            links.mark_unchanged();
            let map = self.host.map();
            let ranked = self.ranked(&map, bucket, None);
            let mut watches: Vec<_> = ranked.iter().map(|link| link.watch()).collect();
            watches.iter_mut().for_each(watch::Receiver::mark_unchanged);
            if let Some(coordinator) = self.choose(&map, bucket, &ranked, late) {
                return Ok(coordinator);
            }
            if late {
                return Err(error::no_coordinator(bucket));
            }
            let mut changes = vec![async move { drop(links.changed().await) }.boxed()];
            changes.extend(
                watches.into_iter().map(|mut watch| async move { drop(watch.changed().await) }.boxed()),
            );
            late = timeout_at(until, select_all(changes)).await.is_err();
        }
    }

    /// Moves `bucket` to another coordinator after the store `rejected` has rejected an append. Returns
    /// `None` if no other replica is reachable.
    pub(crate) fn instead_of(&self, refused: NodeId, bucket: Bucket) -> Option<Coordinator> {
        let map = self.host.map();
        self.choose(&map, bucket, &self.ranked(&map, bucket, Some(refused)), true)
    }

    /// Returns the previous choice if the map is unchanged and the store is reachable. This avoids ranking on
    /// every push.
    fn current(&self, bucket: Bucket) -> Option<Coordinator> {
        let (node, version) = *self.chosen.lock().unwrap_or_else(PoisonError::into_inner).get(&bucket)?;
        let link = self.links.borrow().get(&node).cloned().filter(|_| version == self.host.map().version)?;
        Some(Coordinator { writer: link.writer()?, link })
    }

    /// Returns the links to the bucket's replicas in this datacenter in rank order, without `avoid`.
    fn ranked(&self, map: &ClusterMap, bucket: Bucket, avoid: Option<NodeId>) -> Vec<Arc<Link>> {
        let links = self.links.borrow();
        let replicas = replicas_in(map, bucket, &self.host.identity.datacenter);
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
        late: bool,
    ) -> Option<Coordinator> {
        let mut chosen = self.chosen.lock().unwrap_or_else(PoisonError::into_inner);
        let before = chosen.get(&bucket).map(|(node, _)| *node);
        let coordinator =
            |link: &Arc<Link>| link.writer().map(|writer| Coordinator { link: link.clone(), writer });
        let kept = ranked.iter().find(|link| Some(link.node) == before).and_then(coordinator);
        let found = kept.or_else(|| {
            // Until the timeout, wait for a higher-ranked store whose first connection attempt is still
            // running. Skip stores that are down.
            let mut worth = ranked.iter().take_while(|link| late || link.state() != LinkState::Untried);
            worth.find_map(coordinator)
        })?;
        chosen.insert(bucket, (found.link.node, map.version));
        Some(found)
    }
}

/// Returns a link for each store of this datacenter in `map`. Reuses the existing link if the store's address
/// is unchanged.
fn links(host: &Host, map: &ClusterMap, before: &Links) -> BTreeMap<NodeId, Arc<Link>> {
    let stores = map.nodes_of(Role::MessageStore).filter(|node| node.datacenter == host.identity.datacenter);
    stores
        .map(|store| {
            let kept = before.get(&store.id).filter(|link| link.address == store.address).cloned();
            (store.id, kept.unwrap_or_else(|| Arc::new(Link::start(host, store))))
        })
        .collect()
}
