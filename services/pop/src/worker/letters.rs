//! The worker's part in dead-lettering.
//!
//! A dead letter's deduplication key is stored by the commit that marks the message as out of attempts. The
//! push starts only after that commit. A new dispatcher therefore finds the key of every dead letter that may
//! have been pushed.

use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;
use trunkline_delivery::dispatcher::{Dead, Event};
use trunkline_delivery::position::LetterNames;
use trunkline_types::limits::DEADLINE_MAX;
use trunkline_wire::Status;

use super::{Worker, delay_ms};
use crate::dead_letters::Letter;
use crate::memory::Held;

/// Timeout of one push of a dead letter without a large payload. After it, the push is retried.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);

impl Worker {
    /// Returns the deduplication keys for the next commit, one per dead letter that waits for it. Allocates
    /// missing keys.
    pub(super) fn name_letters(&mut self) -> LetterNames {
        let (position, waiting) =
            (self.dispatcher.position(), Vec::from_iter(self.dispatcher.about_to_move()));
        // The position can pass a waiting message if that message expires.
        self.letter_names.retain(|id, _| *id > position || waiting.contains(id));
        if let Some(to) = &self.dead_letter_topic {
            for &id in &waiting {
                self.letter_names.entry(id).or_insert_with(|| self.tools.dead_letters.name(to));
            }
        }
        waiting.into_iter().filter_map(|id| Some((id, *self.letter_names.get(&id)?))).collect()
    }

    /// Starts pushing a dead letter. Returns a failure event if the push cannot start.
    pub(super) fn begin_move(&mut self, dead: Dead<Held>) -> Option<Event<Held>> {
        let Dead { id, counts, message } = dead;
        let (Some(to), Some(&name)) = (self.dead_letter_topic.clone(), self.letter_names.get(&id)) else {
            // The options have changed since the message ran out of attempts. The state machine decides again
            // with the current ones.
            return Some(Event::MoveFailed { id, retry_ms: 0 });
        };
        let letter =
            Letter { to, name, key: self.key.clone(), topic: self.topic.clone(), id, counts, message };
        // A large payload must be copied first, which takes longer.
        let within = if letter.message.received().large.is_some() { DEADLINE_MAX } else { MOVE_TIMEOUT };
        let (dead_letters, until) = (self.tools.dead_letters.clone(), Instant::now() + within);
        self.moving.push(Box::pin(async move { (id, dead_letters.push(&letter, until).await) }));
        None
    }

    pub(super) fn was_moved(&mut self, id: u64, outcome: Result<(), Status>) {
        let event = match outcome {
            Ok(()) => {
                self.move_backoff.reset();
                self.tools.metrics.moved("moved");
                Event::Moved { id }
            }
            Err(error) => {
                debug!(topic = %self.key.topic, id, %error, "dead letter push failed, retrying");
                self.tools.metrics.moved("failed");
                Event::MoveFailed { id, retry_ms: delay_ms(&mut self.move_backoff, &self.tools.host) }
            }
        };
        self.step(event);
    }
}
