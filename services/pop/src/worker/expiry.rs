//! Detects that messages have expired while the dispatcher is not reading.
//!
//! Every read reports its partition's earliest ID. A dispatcher does not read while its delivery window is full or while
//! it delivers from memory, so it would go on delivering expired messages or waiting for them.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_delivery::dispatcher::pack;
use trunkline_types::limits::EXPIRY_CHECK_INTERVAL;
use trunkline_types::{MessageId, Partition};
use trunkline_wire::internal::TopicQuery;

use super::context::Dispatched;
use super::in_flight::InFlight;

const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for which a Pop waits for the request, so that delivery from memory continues while stores are down.
const POP_WAIT_MAX: Duration = Duration::from_millis(100);

/// A rate-limited request for the earliest IDs of partitions.
pub(super) struct ExpiryCheck {
    due: Instant,
    request: InFlight<Vec<MessageId>>,
}

impl ExpiryCheck {
    pub(super) fn new() -> Self {
        Self { due: Instant::now() + EXPIRY_CHECK_INTERVAL, request: InFlight::idle() }
    }

    /// Returns when the next request may start, or `None` while one is in flight.
    pub(super) fn due(&self) -> Option<Instant> {
        self.request.is_idle().then_some(self.due)
    }

    /// Postpones the next request, because the stores have just reported the earliest IDs.
    pub(super) fn postpone(&mut self) {
        self.due = Instant::now() + EXPIRY_CHECK_INTERVAL;
    }

    /// Starts the request for a topic with one partition.
    pub(super) fn start(&mut self, Dispatched { context, key, .. }: &Dispatched) {
        let (stores, topic, until) = (context.stores.clone(), key.topic, Instant::now() + TIMEOUT);
        self.request.start(async move {
            Vec::from_iter(stores.bounds(topic, until).await.ok().map(|bounds| bounds.earliest))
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
            let earliest = partitions
                .into_iter()
                .zip(described)
                .filter_map(|(partition, found)| Some(pack(partition, MessageId(found?.earliest))));
            Vec::from_iter(earliest)
        });
    }

    /// Like [`Self::earliest`], but waits only briefly. A slower request continues in the background.
    pub(super) async fn earliest_soon(&mut self) -> Vec<MessageId> {
        tokio::time::timeout(POP_WAIT_MAX, self.earliest()).await.unwrap_or_default()
    }

    /// Resolves with the packed earliest ID of each partition for which a store has responded. Pending while no request is
    /// in flight. Cancel safe.
    pub(super) async fn earliest(&mut self) -> Vec<MessageId> {
        let earliest = self.request.finished().await;
        self.postpone();
        earliest
    }
}
