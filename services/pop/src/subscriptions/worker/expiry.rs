//! Detects that messages have expired while the dispatcher is not reading, or were compacted after it has read them.
//!
//! Every read reports its partition's earliest ID. A dispatcher does not read while its delivery window is full or while
//! it delivers from memory, so it would go on delivering expired messages or waiting for them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_delivery::dispatcher::{Event, pack};
use trunkline_types::limits::EXPIRY_CHECK_INTERVAL;
use trunkline_types::{MessageId, Partition};
use trunkline_wire::internal::TopicQuery;

use super::context::Dispatched;
use super::in_flight::InFlight;
use crate::shared::stores::memory::CachedMessage;

const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for which a Pop waits for the request, so that delivery from memory continues while stores are down.
const POP_WAIT_MAX: Duration = Duration::from_millis(100);

/// A rate-limited request for the earliest IDs of partitions.
pub(super) struct ExpiryCheck {
    due: Instant,
    /// Returns each partition with its earliest ID and its `compacted_below`.
    request: InFlight<Vec<(Partition, MessageId, MessageId)>>,
    /// For each compacted partition, a `compacted_below` that no cached message predates.
    compacted_below: BTreeMap<Partition, MessageId>,
}

impl ExpiryCheck {
    pub(super) fn new() -> Self {
        Self {
            due: Instant::now() + EXPIRY_CHECK_INTERVAL,
            request: InFlight::idle(),
            compacted_below: BTreeMap::new(),
        }
    }

    /// Returns when the next request may start, or `None` while one is in flight.
    pub(super) fn due(&self) -> Option<Instant> {
        self.request.is_idle().then_some(self.due)
    }

    /// Postpones the next request, because the stores have just reported the earliest IDs.
    pub(super) fn postpone(&mut self) {
        self.due = Instant::now() + EXPIRY_CHECK_INTERVAL;
    }

    /// Records the `compacted_below` of a read whose messages the dispatcher receives. If the read predates a known
    /// compaction, the next request reports that compaction again.
    pub(super) fn record_read(&mut self, partition: Partition, compacted_below: MessageId) {
        if let Some(known) = self.compacted_below.get_mut(&partition) {
            *known = compacted_below.min(*known);
        }
    }

    /// Starts the request for a topic with one partition.
    pub(super) fn start(&mut self, Dispatched { context, key, .. }: &Dispatched) {
        let (stores, topic, until) = (context.stores.clone(), key.topic, Instant::now() + TIMEOUT);
        self.request.start(async move {
            let bounds = stores.bounds(topic, until).await.ok();
            Vec::from_iter(bounds.map(|found| (Partition::FIRST, found.earliest, found.compacted_below)))
        });
    }

    /// Starts the request for some partitions of a topic that has several.
    pub(super) fn start_for(
        &mut self,
        Dispatched { context, key, .. }: &Dispatched,
        partitions: BTreeSet<Partition>,
    ) {
        let (topics, until) = (context.topics.clone(), Instant::now() + TIMEOUT);
        let layout = topics.client().layout();
        let query = |partition: &Partition| TopicQuery {
            topic_id: layout.partition_id(key.topic, *partition).0,
            message_id: 0,
        };
        let queries = Vec::from_iter(partitions.iter().map(query));
        self.request.start(async move {
            let described = topics.client().describe(&queries, until).await;
            let bounds = partitions.into_iter().zip(described).filter_map(|(partition, found)| {
                found.map(|found| (partition, MessageId(found.earliest), MessageId(found.compacted_below)))
            });
            Vec::from_iter(bounds)
        });
    }

    /// Like [`Self::events`], but waits only briefly. A slower request continues in the background.
    pub(super) async fn events_soon(&mut self) -> Vec<Event<CachedMessage>> {
        tokio::time::timeout(POP_WAIT_MAX, self.events()).await.unwrap_or_default()
    }

    /// Resolves with the events for each partition for which a store has responded. Pending while no request is
    /// in flight. Cancel safe.
    pub(super) async fn events(&mut self) -> Vec<Event<CachedMessage>> {
        let mut events = Vec::new();
        for (partition, earliest, below) in self.request.finished().await {
            events.push(Event::Trimmed { earliest: pack(partition, earliest) });
            if below > self.compacted_below.get(&partition).copied().unwrap_or_default() {
                self.compacted_below.insert(partition, below);
                events.push(Event::Compacted { below: pack(partition, below) });
            }
        }
        self.postpone();
        events
    }
}
