//! The task that owns one dispatched subscription.
//!
//! The worker turns calls into events for the [`Dispatcher`] state machine, and executes its effects at the
//! stores and the position group. It decides only when to evict cached messages and when to release the
//! subscription.
//!
//! Each component owns a part of the worker's state:
//!
//! - `commands`: the handle through which calls and metadata changes reach the worker, and the calls that wait for a reply.
//! - `reads`, `commits` and `dead_lettering`: the effects in flight at other services.
//! - `ownership`: whether the worker still owns the subscription.
//! - `webhook`: the task that sends the messages to a URL.
//! - `diagnosis`: reports for operators.
//! - `context`: the dependencies and counters that all components use.

pub(crate) mod commands;
mod commits;
pub(crate) mod context;
mod dead_lettering;
pub(crate) mod diagnosis;
pub(crate) mod ownership;
pub(crate) mod reads;
mod webhook;

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::sync::oneshot;
use tokio::time::Instant;
use trunkline_api::v1;
use trunkline_delivery::dispatcher::{
    Client, Contact, DeliveredMessage, DeliveryOptions, Dispatcher, Effect, Event, Locality, Pop,
    PopRejection, SkipRules, StoreRead, pack,
};
use trunkline_delivery::token::{ExpiredRangeToken, PrincipalTag, Token};
use trunkline_rpc::trace;
use trunkline_types::{MessageId, Partition, PartitionCount, TopicName};
use trunkline_wire::internal::{AckSummary, DispatchProgress, DispatchStatus, StoredSubscription};

use crate::calls::pacing::is_short_of_cpu;
use crate::calls::{AckCall, AckOp, PopCall, StreamEnd};
use crate::error::PopError;
use crate::ownership::Reply;
use crate::ownership::registry::Registration;
use crate::positions::{
    CommitData, CommitResult, OwnerEpoch, SubscriptionChange, SubscriptionKey, Urgency, policy, principals,
};
use crate::stores::memory::{CachedMessage, MemoryReservation};
use commands::{Command, Inbox, PendingCalls, WorkerHandle};
use commits::{Commits, FinishedCommit, Renewal};
use context::{Dispatched, WorkerContext, WorkerCounters};
use dead_lettering::DeadLetters;
use diagnosis::{DescribeQuery, StallWarning, Wording, decode_pause};
use ownership::{OwnershipTracker, initial_state};
use reads::{GrowthCheck, KnownPartitions, Reads, TopicDeleted};
use webhook::WebhookTask;

/// Minimum interval between timer-driven checks for eviction and idleness.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for which calls wait while the worker reads a changed subscription.
const REVALIDATE_TIMEOUT: Duration = Duration::from_secs(1);
/// While the server is short of CPU time, a delivery fails this many milliseconds after its ack deadline.
const ACK_GRACE_MS: u64 = 5_000;
/// Cached messages are evicted after this long without a call.
const EVICT_AFTER: Duration = Duration::from_secs(15);
/// A client that has made no call for this long does not notice a delay of a few batching ticks.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The state of the task that drives one subscription's [`Dispatcher`].
pub(crate) struct Worker {
    subscription: Dispatched,
    inbox: Inbox,
    dispatcher: Dispatcher<CachedMessage>,
    /// The commit time against which the current step checks TTLs, in Unix milliseconds.
    commit_time_ms: Option<u64>,
    /// Tracks where pops come from, to move the dispatcher to their datacenter.
    locality: Locality,
    callers: PendingCalls,
    /// The option `principals`.
    principals: Box<[String]>,
    reads: Reads,
    growth: GrowthCheck,
    /// The rules for partitions that are added. `None` with one partition, because that dispatcher cannot add any.
    added_rules: Option<Box<SkipRules>>,
    commits: Commits,
    /// `None` until the subscription has a dead-letter policy, which keeps most workers small.
    dead_letters: Option<Box<DeadLetters>>,
    ownership: OwnershipTracker,
    renewal: Renewal,
    webhook: WebhookTask,
    eviction: Eviction,
    counts: WorkerCounters,
    stall_warning: StallWarning,
}

impl Worker {
    /// Creates a worker from the state that the acquisition by `principal` returned. Fails if the filter cannot be parsed.
    pub(crate) fn new(
        context: Arc<WorkerContext>,
        key: SubscriptionKey,
        topic: TopicName,
        principal: Option<PrincipalTag>,
        acquired: &StoredSubscription,
        partitions: KnownPartitions,
        (handle, inbox): (WorkerHandle, Inbox),
    ) -> Result<Self, PopError> {
        let principal = context.webhooks.access.owner(&acquired.webhook_owner).principal_tag().or(principal);
        let &StoredSubscription { instance, generation, fencing_token: token, .. } = acquired;
        let (group, epoch) = (context.positions.group(&key), OwnerEpoch { instance, generation, token });
        let subscription = Dispatched { context, key, topic, principal, group, epoch };
        let Dispatched { context, key, topic, .. } = &subscription;
        let (ownership, added_rules) = initial_state(&subscription, acquired, partitions.count)?;
        let further = ownership.further_partitions.iter().map(|partition| &partition.skip_rules);
        let rules = std::iter::once(&ownership.skip_rules).chain(further);
        let filters = Vec::from_iter(rules.map(|rules| rules.filters.clone()));
        let (callers, dispatcher) = (PendingCalls::new(ownership.token_key), Dispatcher::new(ownership));
        Ok(Self {
            inbox,
            callers,
            principals: principals(acquired).into(),
            growth: GrowthCheck::new(partitions),
            added_rules: (filters.len() > 1).then(|| Box::new(added_rules)),
            reads: Reads::new(&subscription, &dispatcher, filters),
            dispatcher,
            commit_time_ms: None,
            locality: Locality::default(),
            commits: Commits::new(),
            dead_letters: DeadLetters::if_needed(&subscription, acquired),
            ownership: OwnershipTracker::new(acquired.revision),
            renewal: Renewal::new(acquired),
            webhook: WebhookTask::start(&subscription, acquired, handle),
            eviction: Eviction::new(context, principal),
            counts: context.counts.add(topic, &key.consumer),
            stall_warning: StallWarning::new(),
            subscription,
        })
    }

    /// See [`Dispatcher::with_contact`].
    pub(crate) fn with_contact(self, contact: Contact) -> Self {
        Self { dispatcher: self.dispatcher.with_contact(contact), ..self }
    }

    /// Records that another dispatcher has served the subscription since its creation or latest seek.
    pub(crate) fn follow_predecessor(&mut self) {
        self.reads.require_all_tombstones();
    }

    /// Serves the subscription until it is released or lost, or the server stops.
    ///
    /// The worker is boxed because a future stores its arguments twice, and there are tens of thousands of workers. For
    /// the same reason, so are the large futures of rare steps.
    pub(crate) async fn run(mut self: Box<Self>, registration: Registration<SubscriptionKey, WorkerHandle>) {
        let shutdown = self.subscription.context.shutdown.clone();
        let mut stopped = pin!(shutdown.stopped());
        // Dead letters do not wait for a call.
        if self.dispatcher.needs_messages() {
            self.step(Event::Time);
        }
        let mut timer = pin!(tokio::time::sleep_until(self.wake_at()));
        while !self.ownership.has_ended() {
            let wake = self.wake_at();
            if timer.deadline() != wake {
                timer.as_mut().reset(wake);
            }
            tokio::select! {
                biased;
                () = &mut stopped => break,
                () = self.inbox.stale.notified() => Box::pin(self.revalidate()).await,
                result = self.reads.next(&self.subscription) => match result {
                    Ok(events) => events.into_iter().for_each(|event| self.step(event)),
                    Err(TopicDeleted) => self.ownership.on_topic_deleted(&self.subscription),
                },
                count = self.growth.count(&self.subscription) => self.add_partitions(count),
                Some(commit) = self.commits.next(&self.subscription) => self.on_commit(commit),
                current = self.ownership.checked() => {
                    if let Some(change) = current {
                        self.apply_change(change);
                    }
                }
                Some(Some(event)) = OptionFuture::from(
                    self.dead_letters.as_mut().map(|dead| dead.next(&self.subscription, &self.counts.dead_letters))
                ) => self.step(event),
                command = self.inbox.commands.recv() => match command {
                    Some(command) => {
                        if matches!(*command, Command::Pop { .. }) {
                            self.check_growth().await;
                            self.drop_expired().await;
                        }
                        self.handle_command(*command);
                    }
                    None => break,
                },
                // Every step checks for cancelled calls.
                () = self.inbox.cancelled.notified() => self.step(Event::Time),
                () = &mut timer => self.step(Event::Time),
            }
            self.housekeeping();
        }
        // Leave the registry before the pending callers retry, so that they do not find this worker again.
        drop(registration);
        if self.webhook.is_set() {
            self.subscription.context.webhooks.scan_wanted.notify_one();
        }
        self.end();
    }

    /// Removes messages that have expired in memory since the last read, before a Pop can receive them.
    async fn drop_expired(&mut self) {
        let has_messages = self.dispatcher.has_prefetched()
            || self.dispatcher.has_pending()
            || self.reads.queued_bytes() > 0;
        if has_messages && self.reads.check_expiry(&self.subscription, &self.dispatcher) {
            let trims = self.reads.await_expiry().await;
            trims.into_iter().for_each(|event| self.step(event));
        }
    }

    async fn check_growth(&mut self) {
        let count = self.growth.refresh(&self.subscription).await;
        self.add_partitions(count);
    }

    /// Delivers all `count` partitions from now on, or releases the subscription to a dispatcher that can.
    fn add_partitions(&mut self, count: Option<PartitionCount>) {
        for _ in self.reads.partition_count()..count.map_or(0, |count| count.get() as usize) {
            let Some(rules) = self.added_rules.as_deref() else { return self.step(Event::Release) };
            self.dispatcher.add_partition(rules.clone());
            self.reads.add_partition(MessageId::FIRST, rules.filters.clone());
        }
    }

    fn handle_command(&mut self, command: Command) {
        // Monitoring must not keep an idle dispatcher alive.
        if !matches!(command, Command::Describe { .. }) {
            self.eviction.record_call();
            self.dispatcher.set_rarely_called(self.eviction.is_rarely_called);
            self.ownership.record_call();
        }
        match command {
            Command::Pop { call, reply, .. } if self.webhook.is_set() && !call.is_for_webhook => {
                // The caller may have cancelled.
                let _ = reply.send(Err(PopError::HasWebhook.into()));
            }
            Command::Pop { call, is_local, trace, reply } => {
                trace::sync_scope(trace, || self.handle_pop(call, is_local, reply));
            }
            Command::Ack { mut call, reply } => {
                let ack = self.callers.register_ack(&mut call, reply);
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

    fn describe(&self, DescribeQuery { watermarks, with_clients }: DescribeQuery) -> DispatchStatus {
        // One partition with messages that are new to the dispatcher shows that it is not caught up.
        let is_new = |&(partition, id): &(Partition, MessageId)| {
            self.dispatcher.cursor(partition).is_none_or(|cursor| cursor <= id)
        };
        let mut watermarks =
            PartitionCount::MAX.partitions().take(self.reads.partition_count()).zip(watermarks);
        let watermark = watermarks.find(is_new).map_or(MessageId(0), |(partition, id)| pack(partition, id));
        let diagnosis = self.dispatcher.diagnose(self.subscription.now_ms(), watermark);
        let mut status = v1::SubscriptionStatus {
            redeliveries: self.counts.redeliveries.get(),
            dead_letters: self.counts.dead_letters.get(),
            filtered: self.counts.filtered.get(),
            ttl_expired: self.counts.ttl_expired.get(),
            dispatcher_age: self.counts.started_at.elapsed().try_into().ok(),
            ..self.wording().status(&diagnosis, with_clients)
        };
        status.stall = self.webhook.explain(status.stall.take());
        let reserved = self.dispatcher.first_reserved();
        let progress = PartitionCount::MAX.partitions().zip(self.dispatcher.progress());
        let partitions = progress.map(|(partition, (position, summary))| DispatchProgress {
            position: position.0,
            ack_summary: Some(AckSummary { end: summary.end.0, unacknowledged: summary.unacknowledged }),
            first_reserved: reserved.get(&partition).map_or(0, |id| id.0),
        });
        DispatchStatus {
            partitions: partitions.collect(),
            oldest_unfinished: self.dispatcher.oldest_unfinished().0,
            outstanding: self.dispatcher.outstanding() as u64,
            instance: self.subscription.epoch.instance,
            generation: self.subscription.epoch.generation,
            fencing_token: self.subscription.epoch.token,
            diagnosis: Some(status),
        }
    }

    fn wording(&self) -> Wording<'_> {
        let (dead_letter_topic, dead_letter_error) =
            self.dead_letters.as_ref().map_or((None, ""), |dead| dead.describe());
        Wording {
            topic: &self.subscription.topic,
            consumer: &self.subscription.key.consumer,
            dead_letter_topic,
            dead_letter_error,
            archive_error: self.subscription.context.stores.archive_failure(self.subscription.key.topic),
            corruption: self.reads.corruption(),
        }
    }

    fn handle_ack_op(&mut self, ack: u64, AckCall { op, deadline, .. }: AckCall) {
        let deadline_ms = self.subscription.at_ms(deadline);
        let commit_by_ms = matches!(op, AckOp::NackAndCommit(_)).then_some(deadline_ms);
        match op {
            AckOp::Ack(tokens) => self.step(Event::Ack { ack, tokens, deadline_ms }),
            AckOp::AckUnconfirmed(tokens) => {
                self.callers.confirm_ack(ack);
                self.step(Event::AckUnconfirmed { tokens });
            }
            AckOp::Nack(tokens) | AckOp::NackAndCommit(tokens) => {
                let count: u64 = tokens.iter().map(|nack| nack.token.message_count()).sum();
                self.subscription.context.metrics.nacks.inc_by(count);
                self.step(Event::Nack { ack, tokens, commit_by_ms });
            }
            AckOp::Extend(tokens) => {
                let default_ms = self.dispatcher.ack_deadline_ms(&DeliveryOptions::default());
                let now_ms = self.subscription.now_ms();
                let due_ms = |ms: Option<u32>| now_ms + ms.map_or(default_ms, u64::from);
                let tokens = tokens.into_iter().map(|(token, ms)| (token, due_ms(ms))).collect();
                self.step(Event::Extend { ack, tokens });
            }
            AckOp::Release(tokens) => {
                let count: u64 = tokens.iter().map(Token::message_count).sum();
                self.subscription.context.metrics.releases.inc_by(count);
                self.step(Event::ReleaseDeliveries { ack, tokens });
            }
            AckOp::EndStream { name, end, last_acks } => {
                self.callers.confirm_ack(ack);
                if !last_acks.is_empty() {
                    self.step(Event::Ack { ack, tokens: last_acks, deadline_ms });
                }
                let client = Client::Stream(name);
                self.step(match end {
                    StreamEnd::Broken => Event::Disconnected { client },
                    StreamEnd::Stopped => Event::Stopped { client },
                    StreamEnd::Detached => Event::Detached { client },
                });
            }
            AckOp::Throttled(token) => {
                self.callers.confirm_ack(ack);
                self.step(Event::Throttled { token });
            }
            AckOp::PrepareSeek => self.step(Event::PrepareSeek { ack, until_ms: deadline_ms }),
            AckOp::PauseStream(paused) => {
                self.callers.confirm_ack(ack);
                let (client, report) = decode_pause(*paused);
                self.dispatcher.record_client(self.subscription.now_ms(), &client, report);
            }
        }
    }

    fn handle_pop(
        &mut self,
        mut call: PopCall,
        is_local: bool,
        reply: oneshot::Sender<Reply<v1::PopResponse>>,
    ) {
        if let Err(denied) = call.receiver.check(&self.principals, &self.subscription.key.consumer) {
            // The caller may have cancelled.
            let _ = reply.send(Err(PopError::from(denied).into()));
            return;
        }
        self.subscription.context.metrics.pops.inc();
        let Some(number) = self.callers.register_pop(&mut call, self.subscription.epoch.instance, reply)
        else {
            return;
        };
        self.dispatcher.record_client(self.subscription.now_ms(), &call.client, call.report);
        let pop = Pop {
            number,
            client: call.client,
            acked_tokens: call.ack_tokens,
            acked_pops: call.acked_pops,
            shard: call.key_shard,
            partitions: call.partitions.into(),
            round: call.round,
            messages_max: call.messages_max,
            bytes_max: call.bytes_max,
            wait_until_ms: self.subscription.at_ms(call.wait_until),
            deadline_ms: self.subscription.at_ms(call.deadline),
            requests_handover: self.locality.record_pop(is_local),
            options: call.options,
        };
        self.step(Event::Pop(pop));
    }

    fn on_commit(&mut self, FinishedCommit { event, result, took }: FinishedCommit) {
        match result {
            CommitResult::Committed { revision } => {
                self.renewal.record_commit(took);
                self.ownership.on_committed(&self.subscription, revision);
            }
            CommitResult::Rejected(current) => self.ownership.on_rejected(current),
            CommitResult::Failed(_) => {}
        }
        self.step(event);
    }

    /// Passes `event` to the state machine and executes the effects, including those of follow-up events.
    fn step(&mut self, event: Event<CachedMessage>) {
        // Report cancelled Pops first, so that the event delivers nothing to them.
        let pops = self.callers.take_cancelled();
        let (mut first, mut events) = if pops.is_empty() {
            (Some(event), Vec::new())
        } else {
            (Some(Event::Cancelled { pops }), vec![event])
        };
        self.commit_time_ms = self.subscription.commit_time_ms();
        self.dispatcher.set_commit_time(self.commit_time_ms);
        self.dispatcher.set_ack_grace(if is_short_of_cpu(&self.subscription.context.ctx.load) {
            ACK_GRACE_MS
        } else {
            0
        });
        self.dispatcher.set_contact(self.subscription.context.positions.contact(self.subscription.group));
        self.dispatcher.set_server_busy(commits::is_server_busy(&self.subscription));
        while let Some(event) = first.take().or_else(|| events.pop()) {
            let now_ms = self.subscription.now_ms();
            let mut effects = Vec::new();
            self.dispatcher
                .limit_dead_letter_bytes(self.dead_letters.as_ref().map_or(0, |dead| dead.bytes_max()));
            self.dispatcher.step(now_ms, event, &mut effects);
            for effect in effects {
                events.extend(self.execute(effect));
            }
            if let Some(dead_letters) = &mut self.dead_letters {
                dead_letters.reserve(self.dispatcher.dead_letter_bytes());
                events.extend(dead_letters.start_pushes(&self.subscription, &self.counts.dead_letters));
            }
        }
    }

    /// Executes an effect. Returns a follow-up event if the outcome is known immediately.
    fn execute(&mut self, effect: Effect<CachedMessage>) -> Option<Event<CachedMessage>> {
        match effect {
            Effect::Deliver { pop, deliveries, expired } => return self.deliver(pop, &deliveries, expired),
            Effect::PopRejected { pop, reason: PopRejection::Unreadable } => {
                let error = self.subscription.context.stores.timeout_error(self.subscription.key.topic);
                self.callers.reply_to_pop(pop, Err(error.into()));
            }
            Effect::PopRejected { pop, reason } => {
                self.callers
                    .reply_to_pop(pop, self.ownership.rejection(PopError::from_pop_rejection(reason)));
            }
            Effect::Acked { ack } => self.callers.confirm_ack(ack),
            Effect::AckRejected { ack, reason } => {
                self.callers
                    .reply_to_ack(ack, self.ownership.rejection(PopError::from_ack_rejection(reason)));
            }
            Effect::Read(request) => self.start_read(request, Vec::new()),
            Effect::ReadRanges(request, further) => self.start_read(request, further),
            Effect::ReadNew(request) => {
                self.reads.start_new(request, self.eviction.last_call(), self.eviction.is_memory_full())
            }
            Effect::Commit { number, acknowledged, counts, released, is_urgent, linger_until_ms } => {
                let assign = |dead: &mut DeadLetters| dead.assign_keys(&self.subscription, &self.dispatcher);
                let dead_letter_keys = self.dead_letters.as_deref_mut().map(assign).unwrap_or_default();
                let holds_messages = self.dispatcher.outstanding() > 0;
                self.renewal.record_holding(holds_messages);
                let errors = self.dispatcher.errors_to_commit(counts.keys().copied());
                let expired_ends = self.dispatcher.expired_ends();
                let progress = CommitData {
                    acknowledged,
                    counts,
                    errors,
                    released,
                    expired_ends,
                    dead_letter_keys,
                    holds_messages,
                    decisions: self.dispatcher.decisions_to_commit(),
                };
                let urgency = match linger_until_ms {
                    Some(until_ms) => Urgency::Linger(self.subscription.instant(until_ms)),
                    None if is_urgent => Urgency::Urgent,
                    None => Urgency::Background,
                };
                self.commits.start(&self.subscription, number, progress, urgency);
            }
            Effect::DeadLetter(dead) => {
                self.dead_letters.as_mut().expect("only a dead-letter policy causes one").queue(dead);
            }
            Effect::Skipped(skipped) => {
                self.subscription.context.metrics.record_skipped(skipped);
                self.counts.filtered.inc_by(skipped.filtered);
                self.counts.ttl_expired.inc_by(skipped.ttl_expired);
            }
            Effect::Ended => self.ownership.end(),
        }
        None
    }

    fn start_read(&mut self, request: StoreRead, further: Vec<Range<MessageId>>) {
        let may_linger = self.eviction.take_pause();
        self.reads.start(&self.subscription, request, further, self.eviction.is_memory_full(), may_linger);
    }

    /// Sends the response to a Pop. If the caller has cancelled, returns the event that takes the deliveries
    /// back.
    fn deliver(
        &mut self,
        pop: u64,
        deliveries: &[DeliveredMessage<CachedMessage>],
        expired: Vec<ExpiredRangeToken>,
    ) -> Option<Event<CachedMessage>> {
        let terms = self.subscription.terms(self.dispatcher.policy(), self.commit_time_ms);
        let ack_deadline_ms = |options: &DeliveryOptions| self.dispatcher.ack_deadline_ms(options);
        if !self.callers.deliver(pop, deliveries, &expired, terms, ack_deadline_ms) {
            let deliveries = deliveries.iter().map(|delivered| delivered.token).collect();
            return Some(Event::Undelivered { deliveries, expired });
        }
        if !deliveries.is_empty() || self.dispatcher.has_pending() {
            self.reads.check_expiry(&self.subscription, &self.dispatcher);
        }
        let redeliveries = deliveries.iter().filter(|delivered| delivered.attempt > 1).count();
        self.subscription.context.metrics.deliveries.inc_by(deliveries.len() as u64);
        self.subscription.context.metrics.redeliveries.inc_by(redeliveries as u64);
        self.counts.redeliveries.inc_by(redeliveries as u64);
        None
    }

    /// Applies a change that the feed has reported. The worker delivers nothing in the meantime.
    async fn revalidate(&mut self) {
        if self.subscription.context.topics.client().is_known_deleted(self.subscription.key.topic) {
            return self.ownership.on_topic_deleted(&self.subscription);
        }
        self.check_growth().await;
        let Dispatched { context, key, epoch, .. } = &self.subscription;
        let (instance, found) =
            (epoch.instance, context.positions.find(key, Instant::now() + REVALIDATE_TIMEOUT).await);
        match found {
            Ok(current) => self.apply_change(SubscriptionChange::from_lookup(current, instance)),
            Err(_) => self.ownership.start_check(&self.subscription),
        }
    }

    /// Applies a change. After a seek, deletion or takeover the worker ends, and its pending calls are routed
    /// again. New options take effect immediately if possible, and otherwise with the next dispatcher.
    fn apply_change(&mut self, change: SubscriptionChange) {
        if let Some(current) = self.ownership.apply(&self.subscription, change) {
            self.configure(&current);
        }
    }

    /// Applies new options. Releases the subscription if the state machine cannot adopt them while running.
    fn configure(&mut self, current: &StoredSubscription) {
        let policy = policy(current);
        // Waiting Pops are checked again when they reach the next dispatcher.
        let has_other_principals = principals(current) != &*self.principals;
        if has_other_principals
            || !self.webhook.configure(current)
            || current.filter_changed
            || !self.dispatcher.configure(policy)
        {
            return self.step(Event::Release);
        }
        self.ownership.record_revision(current.revision);
        match &mut self.dead_letters {
            Some(dead_letters) => dead_letters.configure(&self.subscription, current),
            None => self.dead_letters = DeadLetters::if_needed(&self.subscription, current),
        }
        self.renewal.configure(current);
        // Messages may now be out of attempts.
        self.step(Event::Time);
    }

    /// Returns the time at which the worker's next timer is due.
    fn wake_at(&self) -> Instant {
        let idle_at =
            self.eviction.due(&self.subscription.context).max(Instant::now() + HOUSEKEEPING_INTERVAL);
        let dispatcher_at = self.dispatcher.wake_at().map(|at_ms| self.subscription.instant(at_ms));
        let expiry_at = self.reads.expiry_due().filter(|_| self.may_wait_for_expired());
        let renewal_at = self.renewal.due().filter(|_| self.is_in_use());
        let renewal_at = renewal_at.map(|at| at.max(Instant::now() + HOUSEKEEPING_INTERVAL));
        let check_at = self.ownership.check_due(self.dispatcher.is_committing());
        [dispatcher_at, expiry_at, renewal_at, check_at, self.reads.eviction_due()]
            .into_iter()
            .flatten()
            .fold(idle_at, Instant::min)
    }

    /// Returns whether the subscription must be renewed even without further calls.
    fn is_in_use(&self) -> bool {
        self.dispatcher.has_waiting()
            || self.dispatcher.outstanding() > 0
            || self.renewal.has_reported_holding()
    }

    /// Returns whether a Pop may be waiting behind a message that has expired.
    fn may_wait_for_expired(&self) -> bool {
        self.dispatcher.has_waiting() && self.dispatcher.has_pending()
    }

    /// Starts the periodic checks that are due, evicts cached messages that are not needed, and releases an
    /// idle subscription.
    fn housekeeping(&mut self) {
        let last_call = self.eviction.last_call();
        let used_at = || if self.is_in_use() { Instant::now() } else { last_call };
        if self.renewal.due().is_some_and(|at| at <= used_at())
            && self.commits.is_idle()
            && !self.ownership.has_ended()
        {
            self.step(Event::Renew);
        }
        if self.ownership.check_due(self.dispatcher.is_committing()).is_some_and(|at| at <= Instant::now()) {
            self.ownership.start_check(&self.subscription);
        }
        if self.dispatcher.cached_bytes() > 0 {
            self.reads.check_deletion(&self.subscription, last_call);
        }
        if self.may_wait_for_expired() {
            self.reads.check_expiry(&self.subscription, &self.dispatcher);
        }
        if self.stall_warning.is_due(last_call) {
            let now_ms = self.subscription.now_ms();
            let diagnosis = self
                .dispatcher
                .may_be_stalled(now_ms)
                .then(|| self.dispatcher.diagnose(now_ms, MessageId(0)));
            let stall =
                self.webhook.explain(diagnosis.and_then(|diagnosis| self.wording().stall(&diagnosis)));
            self.stall_warning.report(&self.subscription.topic, &self.subscription.key.consumer, stall);
        }
        self.reads.evict(self.dispatcher.needs_messages(), || self.eviction.is_memory_full());
        self.eviction.run(&mut self.dispatcher, self.reads.queued_bytes());
        let is_unused = last_call.elapsed() >= self.subscription.context.idle_timeout;
        if is_unused && self.dispatcher.is_idle() && !self.ownership.has_ended() {
            self.step(Event::Release);
        }
    }

    /// Replies to all pending and queued calls, so that they retry at the next dispatcher.
    fn end(self) {
        let Self { subscription, mut inbox, callers, ownership, .. } = self;
        callers
            .reply_to_all(|| ownership.final_reply(&subscription), || ownership.final_reply(&subscription));
        inbox.commands.close();
        while let Ok(command) = inbox.commands.try_recv() {
            match *command {
                Command::Pop { reply, .. } => drop(reply.send(ownership.final_reply(&subscription))),
                Command::Ack { reply, .. } => drop(reply.send(ownership.final_reply(&subscription))),
                Command::Describe { .. } | Command::Changed { .. } | Command::Release => {}
            }
        }
    }
}

/// Tracks how recently a subscription was used, and the memory that its cached messages take.
///
/// Decides when a worker drops its cached messages, and when it is idle.
struct Eviction {
    last_call: Instant,
    /// Whether the last call came [`EVICT_AFTER`] or more after the one before. The next probably will too,
    /// so caching is pointless.
    is_rarely_called: bool,
    /// See [`Self::take_pause`].
    follows_pause: bool,
    reservation: MemoryReservation,
}

impl Eviction {
    fn new(context: &WorkerContext, principal: Option<PrincipalTag>) -> Self {
        let reservation = context.memory.reservation(principal);
        Self { last_call: Instant::now(), is_rarely_called: false, follows_pause: false, reservation }
    }

    fn last_call(&self) -> Instant {
        self.last_call
    }

    /// See [`MemoryReservation::is_full`].
    fn is_memory_full(&self) -> bool {
        self.reservation.is_full()
    }

    fn record_call(&mut self) {
        let pause = self.last_call.elapsed();
        (self.is_rarely_called, self.follows_pause) = (pause >= EVICT_AFTER, pause >= PAUSE_MIN);
        self.last_call += pause;
    }

    /// Returns whether the last call came [`PAUSE_MIN`] or more after the one before. Returns `true` only once for each call.
    fn take_pause(&mut self) -> bool {
        std::mem::take(&mut self.follows_pause)
    }

    /// Returns when the cached messages are evicted or, if there are none, when the worker counts as idle.
    fn due(&self, context: &WorkerContext) -> Instant {
        self.last_call + if self.reservation.bytes() > 0 { EVICT_AFTER } else { context.idle_timeout }
    }

    /// Evicts the cached messages if they are of no use or the memory is full, and records the size of the rest.
    /// `queued_bytes` is the size of the messages that have been read for the dispatcher, and that it does not have yet.
    fn run(&mut self, dispatcher: &mut Dispatcher<CachedMessage>, queued_bytes: u64) {
        let is_cache_useless =
            self.last_call.elapsed() >= EVICT_AFTER || (self.is_rarely_called && !dispatcher.has_waiting());
        if dispatcher.cached_bytes() > 0 && (is_cache_useless || self.is_memory_full()) {
            dispatcher.evict();
        }
        self.reservation.set(dispatcher.cached_bytes() + queued_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_worker_is_small() {
        fn size_of_future<F>(_: fn(Box<Worker>, Registration<SubscriptionKey, WorkerHandle>) -> F) -> usize {
            size_of::<F>()
        }
        let sizes = (size_of::<Worker>(), size_of_future(Worker::run));
        assert!(sizes.0 + sizes.1 <= 5_000, "{sizes:?}");
    }
}
