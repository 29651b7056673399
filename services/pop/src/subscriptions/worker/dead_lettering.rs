//! The worker's part in dead-lettering.
//!
//! A dead letter's deduplication key is stored by the commit that marks the message as out of attempts. The
//! push starts only after that commit. A new dispatcher therefore finds the key of every dead letter that may
//! have been pushed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{BoxStream, SelectAll};
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;
use tracing::{debug, warn};
use trunkline_api::Code;
use trunkline_api::status::reason;
use trunkline_delivery::dispatcher::{Dispatcher, Event, ExhaustedMessage, unpack};
use trunkline_position::DeadLetterDedupKeys;
use trunkline_rpc::Caller;
use trunkline_types::TopicName;
use trunkline_types::limits::DEADLINE_MAX;
use trunkline_wire::convert::dead_letter_keys;
use trunkline_wire::internal::StoredSubscription;

use super::context::{Dispatched, RetryDelay};
use crate::error::PopError;
use crate::positions::dead_letter_topic;
use crate::stores::append::PushOutcome;
use crate::stores::memory::{CachedMessage, MemoryReservation};
use crate::subscriptions::dead_letters::{
    DeadLetterBatch, DeadLetterMessage, FailedSubscription, subscription_bytes_max,
};

/// Timeout of one push of dead letters without a large payload. After it, the push is retried.
const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between two warnings that the dead letters of one subscription are blocked or discarded.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum time between two retries of blocked dead letters.
const BLOCKED_RETRY_MAX: Duration = Duration::from_secs(30);

/// The dead letters of one subscription.
pub(super) struct DeadLetters {
    /// The dead letter topic, if the subscription has one.
    to: Option<TopicName>,
    /// Whether the policy gives messages up, instead of pushing them.
    discards: bool,
    /// The owner of the dead-letter policy.
    owner: Caller,
    /// See [`StoredSubscription::dead_letter_owner`].
    authority: String,
    warned_at: Option<Instant>,
    /// While the pushes are blocked: since when, and the time at which all of them are retried.
    blocked: Option<(Instant, Instant)>,
    /// The error of the last failed push.
    last_error: String,
    /// The deduplication keys, allocated by this or an earlier dispatcher. Each is kept until its message is
    /// acknowledged.
    keys: DeadLetterDedupKeys,
    /// The dead letters that [`DeadLetters::start_pushes`] has yet to push.
    queued: Vec<ExhaustedMessage<CachedMessage>>,
    pushes: SelectAll<BoxStream<'static, PushOutcome>>,
    /// This subscription's part of the server's memory for dead letters.
    reservation: MemoryReservation,
    retry: RetryDelay,
}

impl DeadLetters {
    /// Returns `None` if the subscription has neither a dead-letter policy nor deduplication keys from an earlier one.
    pub(super) fn if_needed(of: &Dispatched, current: &StoredSubscription) -> Option<Box<Self>> {
        let has_policy = current.options.as_ref().is_some_and(|options| options.dead_letter.is_some());
        (has_policy || !current.dead_letter_keys.is_empty()).then(|| Box::new(Self::new(of, current)))
    }

    fn new(of: &Dispatched, acquired: &StoredSubscription) -> Self {
        Self {
            to: dead_letter_topic(acquired),
            discards: discards(acquired),
            owner: of.context.dead_letters.owner(acquired),
            authority: acquired.dead_letter_owner.clone(),
            warned_at: None,
            blocked: None,
            last_error: String::new(),
            // The voter validated the keys before they were committed.
            keys: dead_letter_keys(&acquired.dead_letter_keys).unwrap_or_default(),
            queued: Vec::new(),
            pushes: SelectAll::new(),
            reservation: of.context.dead_letters.reservation(of.principal),
            retry: RetryDelay::new(),
        }
    }

    /// Adopts the dead letter topic and the owner of updated options.
    pub(super) fn configure(&mut self, of: &Dispatched, current: &StoredSubscription) {
        (self.to, self.discards) = (dead_letter_topic(current), discards(current));
        self.owner = of.context.dead_letters.owner(current);
        self.authority.clone_from(&current.dead_letter_owner);
        self.blocked = None;
    }

    /// Returns the deduplication keys for the next commit, one per dead letter that waits for it. Allocates
    /// missing keys.
    pub(super) fn assign_keys(
        &mut self,
        of: &Dispatched,
        dispatcher: &Dispatcher<CachedMessage>,
    ) -> DeadLetterDedupKeys {
        let waiting = BTreeSet::from_iter(dispatcher.pending_dead_letters());
        // A waiting message can be acknowledged as part of an expired range.
        self.keys.retain(|id, _| !dispatcher.is_acknowledged(*id) || waiting.contains(id));
        if let Some(to) = &self.to {
            for &id in &waiting {
                self.keys
                    .entry(id)
                    .or_insert_with(|| of.context.dead_letters.next_dedup_key(to, &self.owner));
            }
        }
        waiting.into_iter().filter_map(|id| Some((id, *self.keys.get(&id)?))).collect()
    }

    /// Returns the dead-letter topic, if there is one, and the error of the last failed push.
    pub(super) fn describe(&self) -> (Option<&TopicName>, &str) {
        (self.to.as_ref(), &self.last_error)
    }

    /// See [`subscription_bytes_max`].
    pub(super) fn bytes_max(&self) -> u64 {
        subscription_bytes_max(&self.reservation)
    }

    /// Records that the subscription's dead letters in flight use `bytes` of memory.
    pub(super) fn reserve(&mut self, bytes: u64) {
        self.reservation.set(bytes);
    }

    /// Adds a dead letter to the next push.
    pub(super) fn queue(&mut self, dead: ExhaustedMessage<CachedMessage>) {
        self.queued.push(dead);
    }

    /// Starts pushing the queued dead letters. Returns the event for those that are discarded, or whose push cannot start.
    pub(super) fn start_pushes(
        &mut self,
        Dispatched { context, key, topic, epoch, .. }: &Dispatched,
        counter: &Counter,
    ) -> Option<Event<CachedMessage>> {
        if self.discards {
            let moved = Vec::from_iter(self.queued.drain(..).map(|exhausted| exhausted.id));
            let (id, count) = (unpack(*moved.first()?), moved.len());
            counter.inc_by(count as u64);
            context.metrics.record_dead_letters("discarded", count);
            if self.is_warning_due() {
                warn!(%topic, consumer = %key.consumer, %id, count, "messages are given up; there is no dead-letter topic");
            }
            return Some(Event::DeadLettersPushed { moved, failed: Vec::new(), retry_ms: 0 });
        }
        let (mut small, mut large, mut failed) = (BTreeMap::new(), Vec::new(), Vec::new());
        for exhausted in std::mem::take(&mut self.queued) {
            let id = exhausted.id;
            let Some(&dedup_key) = self.keys.get(&id).filter(|_| self.to.is_some()) else {
                // The options have changed since the message ran out of attempts. The state machine decides again
                // with the current ones.
                failed.push(id);
                continue;
            };
            let dead = DeadLetterMessage { dedup_key, exhausted };
            if dead.exhausted.message.is_large() {
                large.push(BTreeMap::from([(id, dead)]));
            } else {
                small.insert(id, dead);
            }
        }
        if let Some(to) = &self.to {
            for messages in std::iter::once(small).chain(large).filter(|messages| !messages.is_empty()) {
                let subscription =
                    FailedSubscription { topic: topic.clone(), key: key.clone(), instance: epoch.instance };
                let batch = DeadLetterBatch {
                    to: to.clone(),
                    owner: self.owner.clone(),
                    authority: self.authority.clone(),
                    subscription,
                    messages,
                };
                // A large payload must be copied first, which takes longer.
                let timeout = if batch.large().is_some() { DEADLINE_MAX } else { PUSH_TIMEOUT };
                self.pushes.push(context.dead_letters.clone().push_at_rate(batch, timeout).boxed());
            }
        }
        (!failed.is_empty()).then(|| Event::DeadLettersPushed { moved: Vec::new(), failed, retry_ms: 0 })
    }

    /// Waits until a push completes, and returns the event that reports it, or `None` if none is in flight. Adds the
    /// moved messages to `counter`. Cancel safe.
    pub(super) async fn next(
        &mut self,
        Dispatched { context, key, topic, .. }: &Dispatched,
        counter: &Counter,
    ) -> Option<Event<CachedMessage>> {
        let PushOutcome { moved, failed, error, .. } = self.pushes.next().await?;
        counter.inc_by(moved.len() as u64);
        if !moved.is_empty() {
            self.retry.reset();
            self.blocked = None;
            context.metrics.record_dead_letters("moved", moved.len());
        }
        let mut retry_ms = 0;
        if let Some(id) = failed.first().copied().map(unpack) {
            self.last_error = error.to_status().message().to_owned();
            let is_blocked = error.code() == Code::PermissionDenied
                || error.is_rpc_with(reason::QUOTA_EXCEEDED)
                || matches!(error, PopError::Compacted(_));
            if is_blocked && self.is_warning_due() {
                warn!(
                    %topic, consumer = %key.consumer, %id, %error,
                    "a dead letter is blocked; the message is kept"
                );
            } else {
                debug!(%topic, %id, count = failed.len(), %error, "dead letter push failed, retrying");
            }
            context.metrics.record_dead_letters("failed", failed.len());
            retry_ms = self.retry.next_ms(&context.ctx.process);
            if is_blocked || error.code() == Code::NotFound {
                retry_ms = retry_ms.max(self.blocked_delay_ms());
            }
        }
        Some(Event::DeadLettersPushed { moved, failed: Vec::from_iter(failed), retry_ms })
    }

    /// Returns `true` at most once per [`WARNING_INTERVAL`].
    fn is_warning_due(&mut self) -> bool {
        let is_due = self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            self.warned_at = Some(Instant::now());
        }
        is_due
    }

    /// Returns the delay of a blocked dead letter. It grows with the age of the blockage, because each retry costs a commit,
    /// and only an administrator can remove the cause.
    fn blocked_delay_ms(&mut self) -> u64 {
        let now = Instant::now();
        let (since, retry_at) = self.blocked.get_or_insert((now, now));
        if *retry_at <= now {
            *retry_at = now + ((now - *since) / 10).min(BLOCKED_RETRY_MAX);
        }
        u64::try_from((*retry_at - now).as_millis()).unwrap_or(0)
    }
}

fn discards(subscription: &StoredSubscription) -> bool {
    subscription.options.iter().flat_map(|options| &options.dead_letter).any(|policy| policy.discard)
}
