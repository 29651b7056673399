//! Acquires the subscriptions that have a webhook or dead letters to move, and no live dispatcher. No client may ever call them.
//!
//! Every pop server scans by itself, so none has to be elected. A scan lists these subscriptions at the
//! nearest voters, and pings each of their dispatchers once. If several servers find the same subscription, its fencing
//! token lets one of them win.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use trunkline_cluster::datacenter::is_in_service;
use trunkline_types::{GroupId, TopicId};
use trunkline_wire::internal::{Dispatcher, StoredSubscription};

use super::DispatchRouter;
use crate::error::PopError;
use crate::shared::calls::access::owners::holder_names;
use crate::shared::calls::validate;
use crate::shared::positions::{ListFilter, SubscriptionKey};
use crate::subscriptions::worker::registry::Lookup;

/// The time between two scans, unless a change requests one.
const INTERVAL: Duration = Duration::from_secs(5);
/// Replaces [`INTERVAL`] if webhooks are off.
const DEAD_LETTER_INTERVAL: Duration = Duration::from_secs(10);
/// The least time between two scans is the sum of these, so that no tenant can keep a server scanning.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_PER_SUBSCRIPTION: Duration = Duration::from_micros(200);
/// Timeout for the listing of a scan, and for its acquisitions.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const ACQUISITIONS_MAX: usize = 64;
/// How long a server refrains from taking the same subscription from the same unreachable server again. Two servers that
/// reach the voters but not each other would otherwise cancel each other's requests at every scan.
const TAKEOVER_PAUSE: Duration = Duration::from_secs(300);

/// A subscription with background work, as the nearest voter has it.
struct Listed {
    key: SubscriptionKey,
    stored: StoredSubscription,
}

/// Runs one scan at a time.
pub(crate) struct OrphanScanner {
    router: Arc<DispatchRouter>,
    /// The times at which this server has taken subscriptions from nodes that have not responded since.
    takeovers: BTreeMap<(u64, SubscriptionKey), Instant>,
}

impl OrphanScanner {
    /// Starts the task that scans until the server drains.
    pub(crate) fn start(router: &Arc<DispatchRouter>) {
        let scanner = Self { router: router.clone(), takeovers: BTreeMap::new() };
        router.context.ctx.process.spawn("orphan-scan", scanner.run());
    }

    async fn run(mut self) {
        let interval = if self.router.webhooks().is_on() { INTERVAL } else { DEAD_LETTER_INTERVAL };
        while !self.router.context.shutdown.is_draining() {
            let listed = self.list().await;
            let count = u32::try_from(listed.len()).unwrap_or(u32::MAX);
            let orphans = self.find_orphans(listed).await;
            self.acquire_all(orphans).await;
            sleep(PAUSE_MIN + PAUSE_PER_SUBSCRIPTION * count).await;
            // The timeout is the periodic scan.
            let _ = timeout(interval, self.router.webhooks().scan_wanted.notified()).await;
        }
    }

    /// Returns the subscriptions that have background work, in the groups that have a quorum which this server can reach.
    async fn list(&self) -> Vec<Listed> {
        let (context, until) = (&self.router.context, Instant::now() + STEP_TIMEOUT);
        let (filter, mut calls) =
            (ListFilter { with_background_work: true, ..ListFilter::default() }, Vec::new());
        for group in (0..context.ctx.map().position_groups).map(GroupId::position) {
            calls.push(context.positions.list(group, filter, Default::default(), usize::MAX, until));
        }
        let listings = join_all(calls).await.into_iter().flatten().filter(|listing| !listing.is_stale);
        let with_key = |stored: StoredSubscription| {
            let consumer = validate::consumer(&stored.consumer).ok()?;
            Some(Listed { key: SubscriptionKey { topic: TopicId(stored.topic_id), consumer }, stored })
        };
        listings.flat_map(|listing| listing.subscriptions).filter_map(with_key).collect()
    }

    /// Returns those of `listed` whose webhook, if any, may be sent, and that no server dispatches.
    async fn find_orphans(&mut self, mut listed: Vec<Listed>) -> Vec<Listed> {
        let router = &self.router;
        listed.retain(|Listed { key, stored }| match router.context.registry.find(key) {
            Lookup::Absent => {
                router.webhooks().check_stored(stored).is_ok()
                    && !router.context.topics.client().is_known_deleted(key.topic)
            }
            Lookup::Dispatched(handle) => {
                if stored.dispatcher.as_ref().is_some_and(|dispatcher| !router.is_this_server(dispatcher)) {
                    // An idle worker does not notice that it has been replaced.
                    handle.invalidate();
                }
                false
            }
            Lookup::Claimed(_) => false,
        });
        let live = self.live_dispatchers(&listed).await;
        self.takeovers.retain(|(node, _), at| !live.contains(node) && at.elapsed() < TAKEOVER_PAUSE);
        listed.retain(|Listed { key, stored }| {
            stored.dispatcher.as_ref().is_none_or(|Dispatcher { node, .. }| {
                !live.contains(node) && !self.takeovers.contains_key(&(*node, key.clone()))
            })
        });
        listed
    }

    /// Returns the node IDs of the other servers that dispatch any of `listed` and respond.
    async fn live_dispatchers(&self, listed: &[Listed]) -> BTreeSet<u64> {
        let (map, mut pings) = (self.router.context.ctx.map(), BTreeMap::new());
        for Listed { stored, .. } in listed {
            // A server whose datacenter was removed still responds, but has released its subscriptions.
            if let Some(to) = &stored.dispatcher
                && !self.router.is_this_server(to)
                && map.datacenter(&to.datacenter.as_str().into()).is_some()
            {
                pings.entry(to.node).or_insert_with(|| self.router.peers.responds(to));
            }
        }
        let (nodes, pings): (Vec<u64>, Vec<_>) = pings.into_iter().unzip();
        let responses = join_all(pings).await;
        nodes
            .into_iter()
            .zip(responses)
            .filter_map(|(node, has_responded)| has_responded.then_some(node))
            .collect()
    }

    async fn acquire_all(&mut self, mut orphans: Vec<Listed>) {
        // The owners take turns, so that one with many subscriptions does not delay the others.
        let mut turns = BTreeMap::<String, usize>::new();
        orphans.sort_by_cached_key(|orphan| {
            let turn = turns.entry(holder_names(owner(&orphan.stored)).0).or_default();
            *turn += 1;
            *turn
        });
        let (until, mut calls) = (Instant::now() + STEP_TIMEOUT, Vec::new());
        for orphan in &orphans {
            calls.push(acquire(&self.router, orphan, until));
        }
        let results: Vec<_> = futures::stream::iter(calls).buffered(ACQUISITIONS_MAX).collect().await;
        for (Listed { key, stored }, result) in orphans.into_iter().zip(results) {
            match (result, stored.dispatcher) {
                (Ok(true), Some(previous)) if !self.router.is_this_server(&previous) => {
                    self.takeovers.insert((previous.node, key), Instant::now());
                }
                (Ok(_), _) => {}
                (Err(error), _) => {
                    tracing::debug!(topic = stored.topic, consumer = stored.consumer, %error, "cannot start a dispatcher");
                }
            }
        }
    }
}

/// Returns the authority of the principal toward whose shares the dispatcher counts.
fn owner(stored: &StoredSubscription) -> &str {
    if stored.webhook_owner.is_empty() { &stored.dead_letter_owner } else { &stored.webhook_owner }
}

/// Tries to make this server the dispatcher, and returns whether it is.
async fn acquire(
    router: &DispatchRouter,
    Listed { key, stored }: &Listed,
    until: Instant,
) -> Result<bool, PopError> {
    let (context, topic) = (&router.context, validate::topic(&stored.topic)?);
    if Instant::now() >= until || context.shutdown.is_draining() || !is_in_service(&context.ctx) {
        return Ok(false);
    }
    // The lookup fails while the topic is being restored, when the subscription may still lack its acknowledgements.
    if context.topics.resolve(&topic, until).await? != Some(key.topic) {
        return Ok(false);
    }
    let principal = context.webhooks.access.owner(owner(stored)).principal_tag();
    Ok(router.acquire(key, &topic, stored.fencing_token, principal, until).await?.is_none())
}
