//! The task that owns one dispatched subscription.
//!
//! The worker turns calls into events for the [`Dispatcher`] state machine, and executes its effects at the
//! stores and the position group. It decides only when to evict cached messages and when to release the
//! subscription.
//!
//! The state machine signs its tokens without a principal. The worker signs them again for the principal that
//! receives them, and reverses that step when a principal presents them.
//!
//! Each kind of background work has its own state:
//!
//! - `callers`: the calls that wait for a reply.
//! - `reads`: reads from the stores.
//! - `dead_lettering`: pushes to the dead letter topic.
//! - `expiry`, `ownership_check` and `deletion_check`: periodic checks for expired messages, for a change of the
//!   subscription, and for the deletion of its topic.
//! - `renewal`: the commits that keep a subscription from being deleted as idle.
//! - `stall_warning`: the log line about a stalled subscription.

mod callers;
pub(crate) mod commands;
pub(crate) mod context;
mod dead_lettering;
mod deletion_check;
pub(crate) mod diagnosis;
mod expiry;
mod in_flight;
pub(crate) mod invalidation;
mod ownership_check;
mod reads;
pub(crate) mod registry;
mod renewal;
pub(crate) mod reply;
mod stall_warning;
pub(crate) mod subscription_metrics;

use std::pin::pin;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::debug;
use trunkline_delivery::dispatcher::{Client, DeliveredMessage, Dispatcher, Effect, Event, Locality, Pop};
use trunkline_delivery::token::{ExpiredRangeToken, Token, TokenKey};
use trunkline_ports::trace;
use trunkline_types::{MessageId, TopicName};
use trunkline_wire::internal::{AckSummary, DispatchStatus, StoredSubscription};
use trunkline_wire::v1;

use crate::error::PopError;
use crate::positions::change::{ChangeEffect, SubscriptionChange};
use crate::positions::ownership::{filter, ownership, policy};
use crate::positions::{CommitData, CommitResult, OwnerEpoch, SubscriptionKey};
use crate::routing::route_cache::Route;
use crate::stores::memory::{CachedMessage, MemoryReservation, encode_deliveries};
use crate::stores::{ReadBatch, ReadError};
use crate::worker::commands::{AckCall, AckOp, Command, Inbox, PopCall};
use crate::worker::context::WorkerContext;
use crate::worker::diagnosis::{DescribeQuery, Wording, decode_pause};
use crate::worker::registry::Registration;
use crate::worker::reply::Reply;
use crate::worker::subscription_metrics::DeliveryCounts;
use callers::PendingCalls;
use dead_lettering::DeadLetters;
use deletion_check::DeletionCheck;
use expiry::ExpiryCheck;
use in_flight::RetryDelay;
use ownership_check::OwnershipCheck;
use reads::{ReadResult, Reads};
use renewal::Renewal;
use stall_warning::StallWarning;

/// Cached messages are evicted after this long without a call.
const EVICT_AFTER: Duration = Duration::from_secs(15);
/// Minimum interval between timer-driven checks for eviction and idleness.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for which calls wait while the worker reads a changed subscription.
const REVALIDATE_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of the task that drives one subscription's [`Dispatcher`].
pub(crate) struct Worker {
    context: WorkerContext,
    key: SubscriptionKey,
    topic: TopicName,
    epoch: OwnerEpoch,
    token_key: TokenKey,
    /// The revision of the options in use.
    revision: u64,
    ack_deadline: Duration,
    inbox: Inbox,
    dispatcher: Dispatcher<CachedMessage>,
    /// Tracks where pops come from, to move the dispatcher to their datacenter.
    locality: Locality,
    callers: PendingCalls,
    reads: Reads,
    /// The commits in flight. Each resolves with its number, its duration and its result.
    commits: FuturesUnordered<BoxFuture<'static, (u64, Duration, CommitResult)>>,
    commit_retry: RetryDelay,
    dead_letters: DeadLetters,
    counts: DeliveryCounts,
    expiry: ExpiryCheck,
    ownership_check: OwnershipCheck,
    deletion_check: DeletionCheck,
    renewal: Renewal,
    stall_warning: StallWarning,
    started_at: Instant,
    /// A reusable buffer for the effects of one step.
    effects: Vec<Effect<CachedMessage>>,
    last_call: Instant,
    /// Whether the last call came [`EVICT_AFTER`] or more after the one before. The next probably will too,
    /// so caching is pointless.
    is_rarely_called: bool,
    /// The memory that this worker's cached messages use.
    reservation: MemoryReservation,
    /// The route to the next dispatcher, if it is known.
    newer_route: Option<Route>,
    /// Whether the topic is deleted, in which case there will be no next dispatcher.
    topic_deleted: bool,
    ended: bool,
}

impl Worker {
    /// Creates a worker from the state that the acquisition returned. Fails if the filter cannot be parsed.
    pub(crate) fn new(
        context: WorkerContext,
        key: SubscriptionKey,
        topic: TopicName,
        acquired: &StoredSubscription,
        inbox: Inbox,
    ) -> Result<Self, PopError> {
        let filter = filter(acquired)?;
        let now_ms = u64::try_from(context.clock_origin.elapsed().as_millis()).unwrap_or(u64::MAX);
        let ownership =
            ownership(&key, acquired, now_ms, context.topics.client().estimated_commit_time(key.topic));
        let epoch = OwnerEpoch {
            instance: ownership.instance,
            generation: ownership.generation.0,
            token: ownership.fencing_token.0,
        };
        Ok(Self {
            reservation: context.memory.reservation(),
            dead_letters: DeadLetters::new(&context, acquired),
            counts: context.counts.add(&topic, &key.consumer),
            context,
            key,
            topic,
            epoch,
            token_key: ownership.token_key,
            revision: acquired.revision,
            ack_deadline: Duration::from_millis(ownership.policy.ack_deadline_ms),
            inbox,
            dispatcher: Dispatcher::new(ownership),
            locality: Locality::default(),
            callers: PendingCalls::default(),
            reads: Reads::new(filter),
            commits: FuturesUnordered::new(),
            commit_retry: RetryDelay::new(),
            expiry: ExpiryCheck::new(),
            ownership_check: OwnershipCheck::new(),
            deletion_check: DeletionCheck::new(),
            renewal: Renewal::new(acquired),
            stall_warning: StallWarning::new(),
            started_at: Instant::now(),
            effects: Vec::new(),
            last_call: Instant::now(),
            is_rarely_called: false,
            newer_route: None,
            topic_deleted: false,
            ended: false,
        })
    }

    /// Serves the subscription until it is released or lost, or the server stops.
    pub(crate) async fn run(mut self, registration: Registration) {
        let shutdown = self.context.shutdown.clone();
        let mut stopped = pin!(shutdown.stopped());
        while !self.ended {
            let wake = self.wake_at();
            tokio::select! {
                biased;
                () = &mut stopped => break,
                () = self.inbox.stale.notified() => self.revalidate().await,
                (number, result) = self.reads.next() => self.on_read(number, result),
                earliest = self.expiry.earliest() => self.step(Event::Trimmed { earliest }),
                Some((number, took, result)) = self.commits.next() => self.on_commit(number, took, result),
                current = self.ownership_check.result() => {
                    if let Some(change) = current {
                        self.apply_change(change);
                    }
                }
                is_deleted = self.deletion_check.is_deleted() => {
                    if is_deleted {
                        self.on_topic_deleted();
                    }
                }
                Some(result) = self.dead_letters.next() => {
                    self.counts.dead_letters.inc_by(result.moved.len() as u64);
                    let event = self.dead_letters.on_pushed(&self.context, &self.key, &self.topic, result);
                    self.step(event);
                }
                command = self.inbox.commands.recv() => match command {
                    Some(command) => {
                        if matches!(*command, Command::Pop { .. }) {
                            self.drop_expired().await;
                        }
                        self.handle_command(*command);
                    }
                    None => break,
                },
                // Every step checks for cancelled calls.
                () = self.inbox.cancelled.notified() => self.step(Event::Time),
                () = tokio::time::sleep_until(wake) => self.step(Event::Time),
            }
            self.housekeeping();
        }
        // Leave the table before the pending callers retry, so that they do not find this worker again.
        drop(registration);
        self.end();
    }

    /// Removes messages that have expired in memory since the last read, before a Pop can receive them.
    async fn drop_expired(&mut self) {
        if (self.dispatcher.has_prefetched() || self.dispatcher.has_pending())
            && let Some(earliest) = self.expiry.refresh(&self.context.stores, self.key.topic).await
        {
            self.step(Event::Trimmed { earliest });
        }
    }

    fn handle_command(&mut self, command: Command) {
        // Monitoring must not keep an idle dispatcher alive.
        if !matches!(command, Command::Describe { .. }) {
            self.is_rarely_called = self.last_call.elapsed() >= EVICT_AFTER;
            self.last_call = Instant::now();
            self.ownership_check.record_call(self.last_call);
        }
        match command {
            Command::Pop { call, is_local, trace, reply } => {
                trace::sync_scope(trace, || self.handle_pop(call, is_local, reply));
            }
            Command::Ack { call, reply } => {
                let ack = self.callers.register_ack(reply);
                self.handle_ack_op(ack, call);
            }
            Command::Describe { query, reply } => {
                // The caller may have cancelled.
                let _ = reply.send(self.describe(query));
            }
            Command::Changed { change, reply } => {
                self.apply_change(change);
                let _ = reply.send(());
            }
            Command::Release => self.step(Event::Release),
        }
    }

    fn describe(&self, DescribeQuery { watermark, with_clients }: DescribeQuery) -> DispatchStatus {
        let diagnosis = self.dispatcher.diagnose(self.at_ms(Instant::now()), watermark);
        let status = v1::SubscriptionStatus {
            redeliveries: self.counts.redeliveries.get(),
            dead_letters: self.counts.dead_letters.get(),
            filtered: self.counts.filtered.get(),
            ttl_expired: self.counts.ttl_expired.get(),
            dispatcher_age: self.started_at.elapsed().try_into().ok(),
            ..self.wording().status(&diagnosis, with_clients)
        };
        let summary = self.dispatcher.ack_summary();
        DispatchStatus {
            position: self.dispatcher.position().0,
            outstanding: self.dispatcher.outstanding() as u64,
            instance: self.epoch.instance,
            generation: self.epoch.generation,
            fencing_token: self.epoch.token,
            diagnosis: Some(status),
            ack_summary: Some(AckSummary { end: summary.end.0, unacknowledged: summary.unacknowledged }),
        }
    }

    fn wording(&self) -> Wording<'_> {
        let (dead_letter_topic, dead_letter_error) = self.dead_letters.describe();
        Wording { topic: &self.topic, consumer: &self.key.consumer, dead_letter_topic, dead_letter_error }
    }

    fn handle_ack_op(&mut self, ack: u64, AckCall { mut op, principal, deadline }: AckCall) {
        if let Some(principal) = principal {
            // The state machine reports another principal's tokens as expired.
            op.for_each_token(|token| _ = self.token_key.unbind(token, principal));
        }
        let commit_by_ms = matches!(op, AckOp::NackAndCommit(_)).then(|| self.at_ms(deadline));
        match op {
            AckOp::Ack(tokens) => {
                let deadline_ms = self.at_ms(deadline);
                self.step(Event::Ack { ack, tokens, deadline_ms });
            }
            AckOp::AckUnconfirmed(tokens) => {
                self.callers.reply_to_ack(ack, Reply::Response(v1::AckResponse {}));
                self.step(Event::AckUnconfirmed { tokens });
            }
            AckOp::Nack(tokens) | AckOp::NackAndCommit(tokens) => {
                self.context.metrics.nacks.inc_by(tokens.len() as u64);
                let tokens = tokens.into_iter().map(|(token, ms)| (token, ms.map(u64::from))).collect();
                self.step(Event::Nack { ack, tokens, commit_by_ms });
            }
            AckOp::Extend(tokens) => {
                let until = |ms: Option<u32>| {
                    Instant::now() + ms.map_or(self.ack_deadline, |ms| Duration::from_millis(ms.into()))
                };
                let tokens = tokens.into_iter().map(|(token, ms)| (token, self.at_ms(until(ms)))).collect();
                self.step(Event::Extend { ack, tokens });
            }
            AckOp::Release(tokens) => {
                self.context.metrics.releases.inc_by(tokens.len() as u64);
                self.step(Event::ReleaseDeliveries { ack, tokens });
            }
            AckOp::EndStream { name, is_clean, last_acks } => {
                self.callers.reply_to_ack(ack, Reply::Response(v1::AckResponse {}));
                if !last_acks.is_empty() {
                    self.step(Event::Ack { ack, tokens: last_acks, deadline_ms: self.at_ms(deadline) });
                }
                let client = Client::Stream(name);
                self.step(if is_clean { Event::Stopped { client } } else { Event::Disconnected { client } });
            }
            AckOp::PauseStream(paused) => {
                self.callers.reply_to_ack(ack, Reply::Response(v1::AckResponse {}));
                let (client, report) = decode_pause(*paused);
                self.dispatcher.record_client(self.at_ms(Instant::now()), &client, report);
            }
        }
    }

    fn handle_pop(
        &mut self,
        mut call: PopCall,
        is_local: bool,
        reply: oneshot::Sender<Reply<v1::PopResponse>>,
    ) {
        self.context.metrics.pops.inc();
        if let Some(principal) = call.principal {
            // The tokens of a deleted subscription were signed with another key. A Pop ignores them.
            let is_foreign = |token: &mut Token| {
                !self.token_key.unbind(token, principal) && token.instance() == self.epoch.instance
            };
            if let Some(index) = call.ack_tokens.iter_mut().position(is_foreign) {
                return drop(reply.send(Reply::Rejected(PopError::OtherPrincipalsToken(index))));
            }
        }
        self.dispatcher.record_client(self.at_ms(self.last_call), &call.client, call.report);
        let pop = Pop {
            number: self.callers.register_pop(call.principal, call.options, reply),
            client: call.client,
            acked_tokens: call.ack_tokens,
            shard: call.key_shard,
            round: call.round,
            messages_max: call.messages_max,
            bytes_max: call.bytes_max,
            wait_until_ms: self.at_ms(call.wait_until),
            deadline_ms: self.at_ms(call.deadline),
            requests_handover: self.locality.record_pop(is_local),
            options: call.options,
        };
        self.step(Event::Pop(pop));
    }

    fn on_read(&mut self, number: u64, result: ReadResult) {
        if result.is_ok() {
            self.expiry.postpone();
            self.deletion_check.postpone();
        }
        let event = match result {
            Ok(mut first) if !first.further.is_empty() => {
                let (further, earliest) = (std::mem::take(&mut first.further), first.earliest);
                let with_ids = |ReadBatch { first_id, messages, filtered, .. }| {
                    first_id.up_to(MessageId::MAX).zip(CachedMessage::of_read(first_id, messages, filtered))
                };
                let messages = std::iter::once(first).chain(further).flat_map(with_ids).collect();
                Event::ReadRanges { number, messages, earliest }
            }
            Ok(ReadBatch { lost: true, first_id, .. }) => Event::Lost { number, id: first_id },
            Ok(ReadBatch { lost: false, first_id, messages, filtered, watermark, earliest, .. }) => {
                let messages = CachedMessage::of_read(first_id, messages, filtered);
                let has_more = first_id + (messages.len() as u64) <= watermark;
                Event::Read { number, first_id, messages, has_more, earliest }
            }
            Err(ReadError::Deleted) => return self.on_topic_deleted(),
            Err(error) => {
                debug!(topic = %self.key.topic, %error, "read failed, retrying");
                let corrupt_id = if let ReadError::Corrupt(id) = error { Some(id) } else { None };
                Event::ReadFailed {
                    number,
                    retry_ms: self.reads.retry_ms(&self.context.ctx.process),
                    corrupt_id,
                }
            }
        };
        self.step(event);
    }

    fn on_commit(&mut self, number: u64, took: Duration, result: CommitResult) {
        let mut missed_update = false;
        let (outcome, event) = match result {
            CommitResult::Committed { revision } => {
                self.commit_retry.reset();
                self.renewal.record_commit(took);
                self.ownership_check.postpone();
                missed_update = revision > self.revision;
                ("committed", Event::Committed { number })
            }
            CommitResult::Rejected(current) => {
                self.newer_route = current.map(|current| Route::from(*current));
                ("rejected", Event::CommitRejected { number })
            }
            CommitResult::Failed(error) => {
                debug!(topic = %self.key.topic, %error, "commit failed, retrying");
                // Commits in flight together usually fail together. The retry waits for all of their results, so only
                // the last one counts for the backoff.
                let is_last = self.commits.is_empty();
                let retry_ms = if is_last { self.commit_retry.next_ms(&self.context.ctx.process) } else { 0 };
                ("failed", Event::CommitFailed { number, retry_ms })
            }
        };
        self.context.metrics.record_commit(outcome, took);
        self.step(event);
        if missed_update {
            self.check_ownership();
        }
    }

    /// Passes `event` to the state machine and executes the effects, including those of follow-up events.
    fn step(&mut self, event: Event<CachedMessage>) {
        // Report cancelled Pops first, so that the event delivers nothing to them.
        let pops = self.callers.take_cancelled();
        let mut events = if pops.is_empty() { vec![event] } else { vec![event, Event::Cancelled { pops }] };
        self.dispatcher.set_commit_time(self.context.topics.client().estimated_commit_time(self.key.topic));
        while let Some(event) = events.pop() {
            let now_ms = self.at_ms(Instant::now());
            let mut effects = std::mem::take(&mut self.effects);
            self.dispatcher.limit_dead_letter_bytes(self.context.dead_letters.subscription_bytes_max());
            self.dispatcher.step(now_ms, event, &mut effects);
            self.dead_letters.reserve(self.dispatcher.dead_letter_bytes());
            for effect in effects.drain(..) {
                events.extend(self.execute(effect));
            }
            events.extend(self.dead_letters.start_pushes(&self.context, &self.key, &self.topic));
            self.effects = effects;
        }
    }

    /// Executes an effect. Returns a follow-up event if the outcome is known immediately.
    fn execute(&mut self, effect: Effect<CachedMessage>) -> Option<Event<CachedMessage>> {
        match effect {
            Effect::Deliver { pop, deliveries, expired } => return self.deliver(pop, &deliveries, expired),
            Effect::PopRejected { pop, reason } => {
                let reply = self.rejection(PopError::from_pop_rejection(reason));
                self.callers.reply_to_pop(pop, |_, _| reply);
            }
            Effect::Acked { ack } => self.callers.reply_to_ack(ack, Reply::Response(v1::AckResponse {})),
            Effect::AckRejected { ack, reason } => {
                let reply = self.rejection(PopError::from_ack_rejection(reason));
                self.callers.reply_to_ack(ack, reply);
            }
            Effect::Read(request) => self.reads.start(&self.context, self.key.topic, request, Vec::new()),
            Effect::ReadRanges(request, further) => {
                self.reads.start(&self.context, self.key.topic, request, further)
            }
            Effect::Commit { number, acknowledged, counts, released } => {
                let dead_letter_keys = self.dead_letters.assign_keys(&self.context, &self.dispatcher);
                self.start_commit(number, CommitData { acknowledged, counts, released, dead_letter_keys });
            }
            Effect::DeadLetter(dead) => self.dead_letters.queue(dead),
            Effect::Skipped(skipped) => {
                self.context.metrics.record_skipped(skipped);
                self.counts.filtered.inc_by(skipped.filtered);
                self.counts.ttl_expired.inc_by(skipped.ttl_expired);
            }
            Effect::Ended => self.ended = true,
        }
        None
    }

    /// Returns the reply to a call that has failed with `error`. Without an error, the call is redirected to the
    /// next dispatcher.
    fn rejection<A>(&self, error: Option<PopError>) -> Reply<A> {
        error.map_or_else(|| Reply::NotDispatcher(self.newer_route.clone()), Reply::Rejected)
    }

    /// Sends the response to a Pop. If the caller has cancelled, returns the event that takes the deliveries
    /// back.
    fn deliver(
        &mut self,
        pop: u64,
        deliveries: &[DeliveredMessage<CachedMessage>],
        expired: Vec<ExpiredRangeToken>,
    ) -> Option<Event<CachedMessage>> {
        let key = self.token_key;
        let range = |expired_token: ExpiredRangeToken| {
            let (from, to, token) = (expired_token.from.0, expired_token.to.0, expired_token.encode().into());
            v1::ExpiredRange { from, to, token }
        };
        let bind = |token, principal| match principal {
            None => token,
            Some(_) => key.sign_delivery_for(token, principal),
        };
        let response = |principal, options| v1::PopResponse {
            deliveries: encode_deliveries(deliveries, |token| bind(token, principal)),
            expired: expired.iter().map(|&token| range(key.sign_range_for(token, principal))).collect(),
            ack_deadline: Duration::from_millis(self.dispatcher.ack_deadline_ms(&options)).try_into().ok(),
        };
        if !self.callers.reply_to_pop(pop, |principal, options| Reply::Response(response(principal, options)))
        {
            let deliveries = deliveries.iter().map(|delivered| delivered.token).collect();
            return Some(Event::Undelivered { deliveries, expired });
        }
        if !deliveries.is_empty() || self.dispatcher.has_pending() {
            self.expiry.start_if_due(&self.context.stores, self.key.topic);
        }
        let redeliveries = deliveries.iter().filter(|delivered| delivered.attempt > 1).count();
        self.context.metrics.deliveries.inc_by(deliveries.len() as u64);
        self.context.metrics.redeliveries.inc_by(redeliveries as u64);
        self.counts.redeliveries.inc_by(redeliveries as u64);
        None
    }

    fn start_commit(&mut self, number: u64, mut progress: CommitData) {
        if progress.counts.values().any(|counts| counts.delay.is_some()) {
            let commit_time_ms = self.context.topics.client().estimated_commit_time(self.key.topic);
            let now_ms = self.at_ms(Instant::now());
            for delay in progress.counts.values_mut().filter_map(|counts| counts.delay.as_mut()) {
                *delay = delay.to_commit_time(now_ms, commit_time_ms);
            }
        }
        let (positions, key, epoch) = (self.context.positions.clone(), self.key.clone(), self.epoch);
        let started_at = Instant::now();
        self.commits.push(Box::pin(async move {
            let result = positions.commit(&key, epoch, &progress).await;
            (number, started_at.elapsed(), result)
        }));
    }

    /// Applies a change that the feed has reported. The worker delivers nothing in the meantime.
    async fn revalidate(&mut self) {
        if self.context.topics.client().is_known_deleted(self.key.topic) {
            return self.on_topic_deleted();
        }
        match self.context.positions.find(&self.key, Instant::now() + REVALIDATE_TIMEOUT).await {
            Ok(Some(current)) => self.apply_change(SubscriptionChange::Updated(Box::new(current))),
            Ok(None) => self.apply_change(SubscriptionChange::Deleted(self.epoch.instance)),
            Err(_) => self.check_ownership(),
        }
    }

    /// Applies a change. After a seek, deletion or takeover the worker ends, and its pending calls are routed
    /// again. New options take effect immediately if possible, and otherwise with the next dispatcher.
    fn apply_change(&mut self, change: SubscriptionChange) {
        match (change.effect_on(self.epoch), change) {
            (ChangeEffect::Outdated, _) => {}
            (ChangeEffect::StillOwner, SubscriptionChange::Updated(current))
                if current.revision > self.revision =>
            {
                self.configure(&current);
            }
            (ChangeEffect::StillOwner, _) => {}
            (ChangeEffect::OwnershipLost, SubscriptionChange::Updated(current)) => {
                self.newer_route = Some(Route::from(*current));
                self.ended = true;
            }
            (ChangeEffect::OwnershipLost, SubscriptionChange::Deleted(_)) => self.ended = true,
        }
    }

    /// Applies new options. Releases the subscription if the state machine cannot adopt them while running.
    fn configure(&mut self, current: &StoredSubscription) {
        let policy = policy(current);
        if !self.dispatcher.configure(policy) {
            return self.step(Event::Release);
        }
        self.revision = current.revision;
        self.ack_deadline = Duration::from_millis(policy.ack_deadline_ms);
        self.dead_letters.configure(current);
        self.renewal.configure(current);
    }

    /// Ends the worker because its topic is deleted.
    fn on_topic_deleted(&mut self) {
        self.context.topics.evict(&self.topic);
        self.topic_deleted = true;
        self.ended = true;
    }

    fn check_ownership(&mut self) {
        self.ownership_check.start(&self.context.positions, &self.key, self.epoch.instance);
    }

    /// Returns the time at which the worker's next timer is due.
    fn wake_at(&self) -> Instant {
        let idle_timeout = if self.reservation.bytes() > 0 { EVICT_AFTER } else { self.context.idle_timeout };
        let idle_at = (self.last_call + idle_timeout).max(Instant::now() + HOUSEKEEPING_INTERVAL);
        let dispatcher_at =
            self.dispatcher.wake_at().map(|at_ms| self.context.clock_origin + Duration::from_millis(at_ms));
        let expiry_at = self.expiry.due().filter(|_| self.may_wait_for_expired());
        let renewal_at = self.renewal.due().filter(|_| self.dispatcher.has_waiting());
        let renewal_at = renewal_at.map(|at| at.max(Instant::now() + HOUSEKEEPING_INTERVAL));
        [dispatcher_at, expiry_at, renewal_at, self.ownership_check.due()]
            .into_iter()
            .flatten()
            .fold(idle_at, Instant::min)
    }

    /// Returns whether a Pop may be waiting behind a message that has expired.
    fn may_wait_for_expired(&self) -> bool {
        self.dispatcher.has_waiting() && self.dispatcher.has_pending()
    }

    /// Starts the periodic checks that are due, evicts cached messages that are not needed, and releases an
    /// idle subscription.
    fn housekeeping(&mut self) {
        let used_at = || if self.dispatcher.has_waiting() { Instant::now() } else { self.last_call };
        if self.renewal.due().is_some_and(|at| at <= used_at()) && self.commits.is_empty() && !self.ended {
            self.step(Event::Renew);
        }
        if self.ownership_check.due().is_some_and(|at| at <= Instant::now()) {
            self.check_ownership();
        }
        if self.dispatcher.cached_bytes() > 0 && self.reads.is_idle() {
            self.deletion_check.start_if_due(&self.context.topics, self.key.topic, self.last_call);
        }
        if self.may_wait_for_expired() {
            self.expiry.start_if_due(&self.context.stores, self.key.topic);
        }
        if self.stall_warning.is_due(self.last_call) {
            let diagnosis = self.dispatcher.diagnose(self.at_ms(Instant::now()), MessageId(0));
            let stall = self.wording().stall(&diagnosis);
            self.stall_warning.report(&self.topic, &self.key.consumer, stall);
        }
        let unused = self.last_call.elapsed();
        let is_cache_useless =
            unused >= EVICT_AFTER || (self.is_rarely_called && !self.dispatcher.has_waiting());
        if self.dispatcher.cached_bytes() > 0 && (is_cache_useless || self.context.memory.is_full()) {
            self.dispatcher.evict();
        }
        self.reservation.set(self.dispatcher.cached_bytes());
        if unused >= self.context.idle_timeout && self.dispatcher.is_idle() && !self.ended {
            self.step(Event::Release);
        }
    }

    /// Replies to all pending and queued calls, so that they retry at the next dispatcher.
    fn end(mut self) {
        self.inbox.commands.close();
        while let Ok(command) = self.inbox.commands.try_recv() {
            match *command {
                Command::Pop { call, reply, .. } => {
                    self.callers.register_pop(call.principal, call.options, reply);
                }
                Command::Ack { reply, .. } => drop(self.callers.register_ack(reply)),
                Command::Describe { .. } | Command::Changed { .. } | Command::Release => {}
            }
        }
        let callers = std::mem::take(&mut self.callers);
        callers.reply_to_all(|| self.final_reply(), || self.final_reply());
    }

    /// Returns the reply for calls that are pending when the worker ends.
    fn final_reply<A>(&self) -> Reply<A> {
        self.rejection(
            self.topic_deleted
                .then(|| PopError::NotSubscribed(self.topic.clone(), self.key.consumer.clone())),
        )
    }

    /// Converts `at` to the state machine's millisecond clock.
    fn at_ms(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.context.clock_origin).as_millis()).unwrap_or(u64::MAX)
    }
}
