//! Detects that messages have expired while the dispatcher is not reading.
//!
//! Every read reports the topic's earliest ID. A dispatcher does not read while its delivery window is full
//! or while it delivers from memory, so it would go on delivering expired messages or waiting for them.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::limits::EXPIRY_CHECK_INTERVAL;
use trunkline_types::{MessageId, TopicId};

use super::in_flight::InFlight;
use crate::stores::StoreClient;

const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for which a Pop waits for the request, so that delivery from memory continues while stores are down.
const POP_WAIT_MAX: Duration = Duration::from_millis(100);

/// A rate-limited request for a topic's earliest ID.
pub(super) struct ExpiryCheck {
    due: Instant,
    request: InFlight<Option<MessageId>>,
}

impl ExpiryCheck {
    pub(super) fn new() -> Self {
        Self { due: Instant::now() + EXPIRY_CHECK_INTERVAL, request: InFlight::idle() }
    }

    /// Returns when the next request may start, or `None` while one is in flight.
    pub(super) fn due(&self) -> Option<Instant> {
        self.request.is_idle().then_some(self.due)
    }

    /// Postpones the next request, because a store has just reported the earliest ID.
    pub(super) fn postpone(&mut self) {
        self.due = Instant::now() + EXPIRY_CHECK_INTERVAL;
    }

    pub(super) fn start_if_due(&mut self, stores: &Arc<StoreClient>, topic: TopicId) {
        let now = Instant::now();
        if self.due().is_some_and(|due| due <= now) {
            let stores = stores.clone();
            let request = async move { Some(stores.bounds(topic, now + TIMEOUT).await.ok()?.earliest) };
            self.request.start(request);
        }
    }

    /// Requests the earliest ID if that is due, and waits briefly for it. A slower request continues in the background.
    pub(super) async fn refresh(&mut self, stores: &Arc<StoreClient>, topic: TopicId) -> Option<MessageId> {
        self.due().filter(|due| *due <= Instant::now())?;
        self.start_if_due(stores, topic);
        tokio::time::timeout(POP_WAIT_MAX, self.earliest()).await.ok()
    }

    /// Resolves with the earliest ID, or 0 if no store responded. Pending while no request is in flight. Cancel safe.
    pub(super) async fn earliest(&mut self) -> MessageId {
        let earliest = self.request.finished().await;
        self.postpone();
        earliest.unwrap_or_default()
    }
}
