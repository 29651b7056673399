//! The worker's part in dead-lettering.
//!
//! A dead letter's deduplication key is stored by the commit that marks the message as out of attempts. The
//! push starts only after that commit. A new dispatcher therefore finds the key of every dead letter that may
//! have been pushed.

use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;
use trunkline_delivery::dispatcher::{Event, ExhaustedMessage};
use trunkline_delivery::position::DeadLetterDedupKeys;
use trunkline_types::limits::DEADLINE_MAX;
use trunkline_wire::Status;

use super::{Worker, delay_ms};
use crate::dead_letters::DeadLetterMessage;
use crate::memory::CachedMessage;

/// Timeout of one push of a dead letter without a large payload. After it, the push is retried.
const PUSH_TIMEOUT: Duration = Duration::from_secs(10);

impl Worker {
    /// Returns the deduplication keys for the next commit, one per dead letter that waits for it. Allocates
    /// missing keys.
    pub(super) fn assign_dead_letter_keys(&mut self) -> DeadLetterDedupKeys {
        let (position, waiting) =
            (self.dispatcher.position(), Vec::from_iter(self.dispatcher.pending_dead_letters()));
        // The position can pass a waiting message if that message expires.
        self.dead_letter_keys.retain(|id, _| *id > position || waiting.contains(id));
        if let Some(to) = &self.dead_letter_topic {
            for &id in &waiting {
                self.dead_letter_keys
                    .entry(id)
                    .or_insert_with(|| self.context.dead_letters.next_dedup_key(to));
            }
        }
        waiting.into_iter().filter_map(|id| Some((id, *self.dead_letter_keys.get(&id)?))).collect()
    }

    /// Starts pushing a dead letter. Returns a failure event if the push cannot start.
    pub(super) fn start_dead_letter_push(
        &mut self,
        dead: ExhaustedMessage<CachedMessage>,
    ) -> Option<Event<CachedMessage>> {
        let ExhaustedMessage { id, counts, message } = dead;
        let (Some(to), Some(&dedup_key)) = (self.dead_letter_topic.clone(), self.dead_letter_keys.get(&id))
        else {
            // The options have changed since the message ran out of attempts. The state machine decides again
            // with the current ones.
            return Some(Event::DeadLetterFailed { id, retry_ms: 0 });
        };
        let dead_letter = DeadLetterMessage {
            to,
            dedup_key,
            key: self.key.clone(),
            topic: self.topic.clone(),
            id,
            counts,
            message,
        };
        // A large payload must be copied first, which takes longer.
        let timeout =
            if dead_letter.message.received().large.is_some() { DEADLINE_MAX } else { PUSH_TIMEOUT };
        let (dead_letters, until) = (self.context.dead_letters.clone(), Instant::now() + timeout);
        self.dead_letter_pushes
            .push(Box::pin(async move { (id, dead_letters.push(&dead_letter, until).await) }));
        None
    }

    pub(super) fn on_dead_letter_pushed(&mut self, id: u64, outcome: Result<(), Status>) {
        let event = match outcome {
            Ok(()) => {
                self.dead_letter_backoff.reset();
                self.context.metrics.record_dead_letter("moved");
                Event::DeadLettered { id }
            }
            Err(error) => {
                debug!(topic = %self.key.topic, id, %error, "dead letter push failed, retrying");
                self.context.metrics.record_dead_letter("failed");
                Event::DeadLetterFailed {
                    id,
                    retry_ms: delay_ms(&mut self.dead_letter_backoff, &self.context.ctx),
                }
            }
        };
        self.step(event);
    }
}
