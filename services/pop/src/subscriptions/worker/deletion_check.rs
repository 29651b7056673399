//! Detects that the topic was deleted while the dispatcher delivers only from memory. Otherwise its reads do.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_cluster::topics::{Reach, TopicResolver};
use trunkline_types::TopicId;

use super::in_flight::InFlight;

/// How long cached messages are delivered without evidence that the topic still exists.
const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(5);

/// A rate-limited request that checks whether a topic is deleted.
pub(super) struct DeletionCheck {
    request: InFlight<bool>,
    /// When a read last succeeded or a check last completed.
    checked_at: Instant,
}

impl DeletionCheck {
    pub(super) fn new() -> Self {
        Self { request: InFlight::idle(), checked_at: Instant::now() }
    }

    /// Postpones the next check, because the topic has just been seen.
    pub(super) fn postpone(&mut self) {
        self.checked_at = Instant::now();
    }

    /// Starts a check if the last one is [`INTERVAL`] old, and the worker has served a call since.
    pub(super) fn start_if_due(&mut self, topics: &Arc<TopicResolver>, topic: TopicId, last_call: Instant) {
        if last_call > self.checked_at && self.request.is_idle() && self.checked_at.elapsed() >= INTERVAL {
            let (topics, until) = (topics.clone(), Instant::now() + TIMEOUT);
            self.request.start(async move { topics.client().is_deleted(topic, Reach::Cluster, until).await });
        }
    }

    /// Resolves with whether the topic is deleted. Pending while no check is in flight. Cancel safe.
    pub(super) async fn is_deleted(&mut self) -> bool {
        let is_deleted = self.request.finished().await;
        self.postpone();
        is_deleted
    }
}
