//! Finds out that messages have expired while the dispatcher does not read.
//!
//! Every read reports the topic's earliest ID. A dispatcher does not read while its delivery window is full or while it
//! delivers from memory, so it would go on delivering expired messages or waiting for them.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::TopicId;

use crate::stores::Stores;
use crate::under_way::{UnderWay, finished};

/// Minimum time between a store's last report of the earliest ID and the next request for it.
const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);

/// A rate-limited background request for a topic's earliest ID. Deliveries do not wait for it.
pub(super) struct ExpiryCheck {
    due: Instant,
    request: Option<UnderWay<Option<u64>>>,
}

impl ExpiryCheck {
    pub(super) fn new() -> Self {
        Self { due: Instant::now() + INTERVAL, request: None }
    }

    /// When the next request may start; `None` while one is in flight.
    pub(super) fn due(&self) -> Option<Instant> {
        self.request.is_none().then_some(self.due)
    }

    /// Postpones the next request, because a store has just reported the earliest ID.
    pub(super) fn postpone(&mut self) {
        self.due = Instant::now() + INTERVAL;
    }

    pub(super) fn start_if_due(&mut self, stores: &Arc<Stores>, topic: TopicId) {
        let now = Instant::now();
        if self.due().is_some_and(|due| due <= now) {
            let stores = stores.clone();
            let request = async move { Some(stores.ends(topic, now + TIMEOUT).await.ok()?.earliest) };
            self.request = Some(UnderWay::new(0, request));
        }
    }

    /// Resolves with the earliest ID, or 0 if no store responded. Pending while no request is in flight. Cancel safe.
    pub(super) async fn earliest(&mut self) -> u64 {
        let (_, earliest) = finished(&mut self.request).await;
        self.postpone();
        earliest.unwrap_or(0)
    }
}
