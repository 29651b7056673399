//! Decides on the steps that a transactional ID needs without a call of its producer.
//!
//! Every voter counts, so that a new leader does not restart the timeouts. It counts ticks, so that a jump of its clock aborts
//! nothing. The leader takes the steps. Any voter makes an overdue abort, because a leader that has restarted counts from 0.

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_types::transactions::TransactionNumber;

use super::change::Action;
use super::producer::Producer;

/// The time without a transaction after which the participants remove their slots.
const RELEASE_AFTER_SECONDS: u64 = 60;
/// The time after a timeout from which a follower also aborts the transaction.
const OVERDUE_SECONDS: u64 = 5;
/// The maximum number of steps that one tick starts.
const STEPS_MAX: usize = 512;

/// A step that is due for a transactional ID.
#[derive(Debug, PartialEq, Eq)]
pub struct Step {
    /// The name of the transactional ID.
    pub transactional_id: String,
    /// The stamp for `action`.
    pub number: TransactionNumber,
    /// The change to make. If there is none, pass the state to all participants, and then call [`Timers::record_propagated`].
    pub action: Option<Action>,
}

/// The timers of one voter of a position group.
#[derive(Debug, Default)]
pub struct Timers {
    seconds: u64,
    by_number: BTreeMap<TransactionNumber, Timer>,
}

/// The times are values of [`Timers::seconds`].
#[derive(Debug)]
struct Timer {
    is_open: bool,
    started_at: u64,
    next_step_at: u64,
    is_propagated: bool,
}

impl Timers {
    /// The time between two calls of [`Self::tick`].
    pub const TICK: Duration = Duration::from_secs(1);
    /// A step that has had no effect is repeated after this time, so it must not take longer.
    pub const STEP_TIMEOUT: Duration = Duration::from_secs(5);

    /// Counts a tick for the [active](super::Transactions::active) transactional IDs, and returns the steps to start.
    pub fn tick<'a>(&mut self, active: impl Iterator<Item = &'a Producer>, is_leader: bool) -> Vec<Step> {
        self.seconds += 1;
        let grace = if is_leader { 0 } else { OVERDUE_SECONDS };
        let (now, mut before, mut due) = (self.seconds, std::mem::take(&mut self.by_number), Vec::new());
        for producer in active {
            let (number, is_open) = (producer.number(), producer.is_open());
            let new = Timer { is_open, started_at: now, next_step_at: now + 1, is_propagated: false };
            let timer = before.remove(&number).filter(|timer| timer.is_open == is_open).unwrap_or(new);
            let timer = self.by_number.entry(number).or_insert(timer);
            let action = match now - timer.started_at {
                _ if now < timer.next_step_at => continue,
                seconds if producer.has_timed_out(seconds.saturating_sub(grace) * 1_000) => {
                    Some(Action::Abort)
                }
                _ if !is_leader => continue,
                _ if !timer.is_propagated => None,
                _ if producer.is_releasing() => Some(Action::Released),
                RELEASE_AFTER_SECONDS.. if !is_open => Some(Action::Release),
                _ => continue,
            };
            due.push((timer.next_step_at, producer, action));
        }
        // The longest wait comes first, so that steps which keep failing cannot block the others.
        due.sort_by_key(|(since, ..)| *since);
        let steps = due.into_iter().take(STEPS_MAX).map(|(_, producer, action)| {
            let (number, again_at) = (producer.number(), now + Self::STEP_TIMEOUT.as_secs());
            self.by_number.entry(number).and_modify(|timer| timer.next_step_at = again_at);
            Step { transactional_id: producer.name().to_owned(), number, action }
        });
        steps.collect()
    }

    /// Records that no participant has a transaction below `number`.
    pub fn record_propagated(&mut self, number: TransactionNumber) {
        if let Some(timer) = self.by_number.get_mut(&number) {
            (timer.is_propagated, timer.next_step_at) = (true, self.seconds);
        }
    }
}
