//! The task that owns one dispatched subscription.
//!
//! The worker turns calls into events for the [`Dispatcher`] state machine, and executes its effects at the
//! stores and the position group. It decides only when to evict cached messages and when to release the
//! subscription.
//!
//! - `changes`: detects seeks, updates and deletions.
//! - `expiry`: detects expired messages.
//! - `dead_lettering`: pushes dead letters.

mod changes;
mod expiry;
mod letters;

use std::pin::pin;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::debug;
use trunkline_delivery::dispatcher::{
    Client, Dispatcher, Effect, Event, Handed, Locality, NoticeToken, Pop, PopRefusal, Wanted,
};
use trunkline_delivery::position::LetterNames;
use trunkline_ports::Host;
use trunkline_runtime::Backoff;
use trunkline_types::TopicName;
use trunkline_wire::convert::letter_names;
use trunkline_wire::internal::StoredSubscription;
use trunkline_wire::{Status, v1};

use crate::callers::Callers;
use crate::change::Change;
use crate::error;
use crate::handle::{AckCall, Command, Inbox, PopCall, Situation, What};
use crate::lease::{dead_letter_topic, lease};
use crate::memory::{Held, Share, delivery};
use crate::positions::{Commit, Done, Key, Tenure};
use crate::reply::Reply;
use crate::routes::Route;
use crate::stores::{Batch, ReadError, Span};
use crate::table::Place;
use crate::tools::Tools;
use crate::trace;
use crate::under_way::{UnderWay, finished};
use expiry::ExpiryCheck;

/// How long one long poll waits at a store.
const POLL: Duration = Duration::from_secs(10);
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Cached messages are evicted after this long without a call.
const SHED_AFTER: Duration = Duration::from_secs(15);
/// Minimum interval between timer-driven checks for eviction and idleness.
const TIDY_INTERVAL: Duration = Duration::from_secs(1);
/// The size limit of a read while the server's memory budget is exceeded. A read still returns at least one
/// message.
const READ_BYTES_WHEN_FULL: u64 = 64 << 10;

type Read = UnderWay<Result<Batch, ReadError>>;
/// A dead letter push in flight. Resolves to the original message ID and the result.
type Moving = BoxFuture<'static, (u64, Result<(), Status>)>;

/// The state of the task that drives one subscription's [`Dispatcher`].
pub(crate) struct Worker {
    tools: Tools,
    key: Key,
    topic: TopicName,
    tenure: Tenure,
    /// The revision of the options in use.
    revision: u64,
    dead_letter_topic: Option<TopicName>,
    /// The deduplication keys of dead letters, allocated by this or an earlier dispatcher. Each is kept until
    /// the position passes its message.
    letter_names: LetterNames,
    ack_deadline: Duration,
    inbox: Inbox,
    dispatcher: Dispatcher<Held>,
    /// Tracks where pops come from, to move the dispatcher to their datacenter.
    locality: Locality,
    callers: Callers,
    /// The long poll for new messages.
    waiting_read: Option<Read>,
    /// The read of existing messages.
    read: Option<Read>,
    expiry: ExpiryCheck,
    commit: Option<UnderWay<Commit>>,
    /// The linearizable read that checks whether this worker still owns the subscription.
    look: Option<UnderWay<Option<Change>>>,
    /// When ownership was last confirmed or checked.
    confirmed: Instant,
    /// The time of the first call after `confirmed_at`.
    used: Option<Instant>,
    /// The request that checks whether the topic is deleted.
    asking: Option<UnderWay<bool>>,
    /// When a read last succeeded or a deletion check last completed.
    heard: Instant,
    moving: FuturesUnordered<Moving>,
    read_backoff: Backoff,
    commit_backoff: Backoff,
    move_backoff: Backoff,
    /// A reusable buffer for the effects of one step.
    effects: Vec<Effect<Held>>,
    last_call: Instant,
    /// Whether the last call came [`EVICT_AFTER`] or more after the one before. The next probably will too,
    /// so caching is pointless.
    is_seldom: bool,
    /// The memory that this worker's cached messages use.
    share: Share,
    /// The route to the next dispatcher, if it is known.
    newer: Option<Route>,
    /// Whether the topic is deleted, in which case there will be no next dispatcher.
    deleted: bool,
    ended: bool,
}

impl Worker {
    /// Creates a worker from the state that the acquisition returned.
    pub(crate) fn new(
        tools: Tools,
        key: Key,
        topic: TopicName,
        acquired: &StoredSubscription,
        inbox: Inbox,
    ) -> Self {
        let lease = lease(&key, acquired);
        let tenure =
            Tenure { instance: lease.instance, generation: lease.generation.0, token: lease.token.0 };
        let now = Instant::now();
        Self {
            share: tools.memory.share(),
            tools,
            key,
            topic,
            tenure,
            revision: acquired.revision,
            dead_letter_topic: acquired.options.as_ref().and_then(dead_letter_topic),
            // The voter validated the keys before they were committed.
            letter_names: letter_names(&acquired.letter_names).unwrap_or_default(),
            ack_deadline: Duration::from_millis(lease.policy.ack_deadline_ms),
            inbox,
            dispatcher: Dispatcher::new(lease),
            locality: Locality::default(),
            callers: Callers::default(),
            waiting_read: None,
            read: None,
            expiry: ExpiryCheck::new(),
            commit: None,
            look: None,
            confirmed: now,
            used: None,
            asking: None,
            heard: now,
            moving: FuturesUnordered::new(),
            read_backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
            commit_backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
            move_backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
            effects: Vec::new(),
            last_call: now,
            is_seldom: false,
            newer: None,
            deleted: false,
            ended: false,
        }
    }

    /// Serves the subscription until it is released or lost, or the server stops.
    pub(crate) async fn run(mut self, place: Place) {
        let shutdown = self.tools.shutdown.clone();
        let mut stopped = pin!(shutdown.stopped());
        while !self.ended {
            let wake = self.wake_at();
            tokio::select! {
                biased;
                () = &mut stopped => break,
                () = self.inbox.stale.notified() => self.revalidate().await,
                (read, result) = finished(&mut self.read) => self.was_read(read.number, result),
                (read, result) = finished(&mut self.waiting_read) => self.was_read(read.number, result),
                earliest = self.expiry.earliest() => self.step(Event::Trimmed { earliest }),
                (commit, result) = finished(&mut self.commit) => self.was_committed(&commit, result),
                (_, found) = finished(&mut self.look) => self.has_looked(found),
                (_, deleted) = finished(&mut self.asking) => self.has_asked(deleted),
                Some((id, outcome)) = self.moving.next() => self.was_moved(id, outcome),
                command = self.inbox.commands.recv() => match command {
                    Some(command) => {
                        if matches!(*command, Command::Pop { .. }) {
                            self.drop_expired().await;
                        }
                        self.take(*command);
                    }
                    None => break,
                },
                // Every step checks for cancelled calls.
                () = self.inbox.gone.notified() => self.step(Event::Time),
                () = tokio::time::sleep_until(wake) => self.step(Event::Time),
            }
            self.tidy();
        }
        // Leave the table before the pending callers retry, so that they do not find this worker again.
        drop(place);
        self.end();
    }

    /// Removes messages that have expired in memory since the last read, before a Pop can receive them.
    async fn drop_expired(&mut self) {
        if (self.dispatcher.has_prefetched() || self.dispatcher.has_pending())
            && let Some(earliest) = self.expiry.refresh(&self.tools.stores, self.key.topic).await
        {
            self.step(Event::Trimmed { earliest });
        }
    }

    fn take(&mut self, command: Command) {
        self.is_seldom = self.last_call.elapsed() >= SHED_AFTER;
        self.last_call = Instant::now();
        self.used.get_or_insert(self.last_call);
        match command {
            Command::Pop { call, from_here, trace, reply } => {
                trace::taking(trace, || self.pop(call, from_here, reply));
            }
            Command::Ack { call, reply } => {
                let ack = self.callers.ack(reply);
                self.settle(ack, call);
            }
            Command::Describe { reply } => {
                let (position, outstanding) =
                    (self.dispatcher.position(), self.dispatcher.outstanding() as u64);
                let Tenure { instance, generation, .. } = self.tenure;
                // The caller may have cancelled.
                let _ = reply.send(Situation { position, outstanding, instance, generation });
            }
            Command::Changed { change, reply } => {
                self.changed(change);
                let _ = reply.send(());
            }
            Command::Release => self.step(Event::Release),
        }
    }

    fn settle(&mut self, ack: u64, AckCall { what, deadline }: AckCall) {
        match what {
            What::Ack(tokens) => {
                let deadline_ms = self.at_ms(deadline);
                self.step(Event::Ack { ack, tokens, deadline_ms });
            }
            What::Nack(tokens) => {
                self.tools.metrics.nacks.inc_by(tokens.len() as u64);
                let tokens = tokens.into_iter().map(|(token, ms)| (token, ms.map(u64::from))).collect();
                self.step(Event::Nack { ack, tokens });
            }
            What::Extend(tokens) => {
                let until = |ms: Option<u32>| {
                    Instant::now() + ms.map_or(self.ack_deadline, |ms| Duration::from_millis(ms.into()))
                };
                let tokens = tokens.into_iter().map(|(token, ms)| (token, self.at_ms(until(ms)))).collect();
                self.step(Event::Extend { ack, tokens });
            }
            What::Release(tokens) => {
                self.tools.metrics.releases.inc_by(tokens.len() as u64);
                self.step(Event::ReleaseDeliveries { ack, tokens });
            }
            What::Stopped(stream) => {
                self.step(Event::Stopped { client: Client::Stream(stream) });
                self.callers.answer_ack(ack, Reply::Answered(v1::AckResponse {}));
            }
            What::Left(stream) => {
                self.step(Event::Left { client: Client::Stream(stream) });
                self.callers.answer_ack(ack, Reply::Answered(v1::AckResponse {}));
            }
        }
    }

    fn pop(&mut self, call: PopCall, from_here: bool, reply: oneshot::Sender<Reply<v1::PopResponse>>) {
        self.tools.metrics.pops.inc();
        let pop = Pop {
            number: self.callers.pop(reply),
            client: call.client,
            echoed: call.previous,
            share: call.share,
            round: call.round,
            messages_max: call.messages_max,
            bytes_max: call.bytes_max,
            wait_until_ms: self.at_ms(call.wait_until),
            deadline_ms: self.at_ms(call.deadline),
            releases: self.locality.popped(from_here),
        };
        self.step(Event::Pop(pop));
    }

    fn was_read(&mut self, number: u64, result: Result<Batch, ReadError>) {
        if result.is_ok() {
            self.expiry.postpone();
            self.read_backoff.reset();
            self.heard = Instant::now();
        }
        let event = match result {
            Ok(Batch { lost: true, first_id, .. }) => Event::Lost { number, id: first_id },
            Ok(Batch { lost: false, first_id, messages, watermark, earliest }) => {
                let more = first_id + (messages.len() as u64) <= watermark;
                let messages = messages.into_iter().map(Held::from).collect();
                Event::Read { number, first_id, messages, more, earliest }
            }
            Err(ReadError::Deleted) => return self.topic_is_deleted(),
            Err(error) => {
                debug!(topic = %self.key.topic, %error, "read failed, retrying");
                let damaged = if let ReadError::Damaged(id) = error { Some(id) } else { None };
                Event::ReadFailed {
                    number,
                    retry_ms: delay_ms(&mut self.read_backoff, &self.tools.host),
                    damaged,
                }
            }
        };
        self.step(event);
    }

    fn was_committed(&mut self, commit: &UnderWay<Commit>, result: Commit) {
        let number = commit.number;
        let mut missed_a_change = false;
        let (outcome, event) = match result {
            Commit::Committed { revision } => {
                self.commit_backoff.reset();
                self.is_confirmed();
                missed_a_change = revision > self.revision;
                ("committed", Event::Committed { number })
            }
            Commit::Refused(present) => {
                self.newer = present.map(|present| Route::from(*present));
                ("refused", Event::CommitRefused { number })
            }
            Commit::Failed(error) => {
                debug!(topic = %self.key.topic, %error, "commit failed, retrying");
                let retry_ms = delay_ms(&mut self.commit_backoff, &self.tools.host);
                ("failed", Event::CommitFailed { number, retry_ms })
            }
        };
        self.tools.metrics.committed(outcome, commit.began.elapsed());
        self.step(event);
        if missed_a_change {
            self.look();
        }
    }

    /// Passes `event` to the state machine and executes the effects, including those of follow-up events.
    fn step(&mut self, event: Event<Held>) {
        // Report cancelled Pops first, so that the event delivers nothing to them.
        let pops = self.callers.abandoned();
        let mut events = if pops.is_empty() { vec![event] } else { vec![event, Event::Abandoned { pops }] };
        while let Some(event) = events.pop() {
            let now_ms = self.at_ms(Instant::now());
            let mut effects = std::mem::take(&mut self.effects);
            self.dispatcher.step(now_ms, event, &mut effects);
            for effect in effects.drain(..) {
                events.extend(self.carry_out(effect));
            }
            self.effects = effects;
        }
    }

    /// Executes an effect. Returns a follow-up event if the outcome is known immediately.
    fn carry_out(&mut self, effect: Effect<Held>) -> Option<Event<Held>> {
        match effect {
            Effect::Deliver { pop, deliveries, expired } => return self.deliver(pop, &deliveries, expired),
            Effect::Refuse { pop, why } => {
                let reply = self.refusal(why);
                self.callers.answer_pop(pop, || reply);
            }
            Effect::Acked { ack } => self.callers.answer_ack(ack, Reply::Answered(v1::AckResponse {})),
            Effect::AckRefused { ack, why } => {
                let elsewhere = Reply::Elsewhere(self.newer.clone());
                self.callers.answer_ack(ack, error::ack(why).map_or(elsewhere, Reply::Refused));
            }
            Effect::Read(wanted) => self.begin_read(wanted),
            Effect::Commit { number, acknowledged, counts, given_back } => {
                let letter_names = self.name_letters();
                self.begin_commit(number, Done { acknowledged, counts, given_back, letter_names });
            }
            Effect::Move(dead) => return self.begin_move(dead),
            Effect::Ended => self.ended = true,
        }
        None
    }

    fn refusal(&self, why: PopRefusal) -> Reply<v1::PopResponse> {
        error::pop(why).map_or_else(|| Reply::Elsewhere(self.newer.clone()), Reply::Refused)
    }

    /// Sends the response to a Pop. If the caller has cancelled, returns the event that takes the deliveries
    /// back.
    fn deliver(
        &mut self,
        pop: u64,
        deliveries: &[Handed<Held>],
        expired: Vec<NoticeToken>,
    ) -> Option<Event<Held>> {
        let range = |notice: &NoticeToken| {
            let (from, to, token) = (notice.from, notice.to, notice.encode().into());
            v1::ExpiredRange { from, to, token }
        };
        let response = || v1::PopResponse {
            deliveries: deliveries.iter().map(delivery).collect(),
            expired: expired.iter().map(range).collect(),
            ack_deadline: self.ack_deadline.try_into().ok(),
        };
        if !self.callers.answer_pop(pop, || Reply::Answered(response())) {
            let deliveries = deliveries.iter().map(|handed| handed.token).collect();
            return Some(Event::TakenBack { deliveries, expired });
        }
        if !deliveries.is_empty() || self.dispatcher.has_pending() {
            self.expiry.start_if_due(&self.tools.stores, self.key.topic);
        }
        let again = deliveries.iter().filter(|handed| handed.attempt > 1).count();
        self.tools.metrics.deliveries.inc_by(deliveries.len() as u64);
        self.tools.metrics.redeliveries.inc_by(again as u64);
        None
    }

    fn begin_read(&mut self, wanted: Wanted) {
        let stores = self.tools.stores.clone();
        let bytes_max = if self.tools.memory.is_full() { READ_BYTES_WHEN_FULL } else { u64::MAX };
        let span = Span {
            topic: self.key.topic,
            from: wanted.from,
            messages_max: wanted.messages_max,
            bytes_max: wanted.bytes_max.min(bytes_max),
            wait: if wanted.wait { POLL } else { Duration::ZERO },
        };
        let reading = trace::under(trace::current(), async move { stores.read(span).await });
        let read = UnderWay::new(wanted.number, reading);
        *(if wanted.wait { &mut self.waiting_read } else { &mut self.read }) = Some(read);
    }

    fn begin_commit(&mut self, number: u64, done: Done) {
        let (positions, key, tenure) = (self.tools.positions.clone(), self.key.clone(), self.tenure);
        let commit = async move { positions.commit(&key, tenure, &done).await };
        self.commit = Some(UnderWay::new(number, commit));
    }

    /// Returns the time at which the worker's next timer is due.
    fn wake_at(&self) -> Instant {
        let patience = if self.share.bytes() > 0 { SHED_AFTER } else { self.tools.idle_after };
        let idle_at = (self.last_call + patience).max(Instant::now() + TIDY_INTERVAL);
        let wanted_at =
            self.dispatcher.wake_at().map(|at_ms| self.tools.epoch + Duration::from_millis(at_ms));
        let expiry_at = self.expiry.due().filter(|_| self.may_wait_for_expired());
        [wanted_at, expiry_at, self.look_at()].into_iter().flatten().fold(idle_at, Instant::min)
    }

    /// Returns whether a Pop may be waiting behind a message that has expired.
    fn may_wait_for_expired(&self) -> bool {
        self.dispatcher.has_waiting() && self.dispatcher.has_pending()
    }

    /// Starts the periodic checks that are due, evicts cached messages that are not needed, and releases an
    /// idle subscription.
    fn tidy(&mut self) {
        self.look_if_due();
        self.ask_if_due();
        if self.may_wait_for_expired() {
            self.expiry.start_if_due(&self.tools.stores, self.key.topic);
        }
        let unused = self.last_call.elapsed();
        let is_of_no_use = unused >= SHED_AFTER || (self.is_seldom && !self.dispatcher.has_waiting());
        if self.dispatcher.held_bytes() > 0 && (is_of_no_use || self.tools.memory.is_full()) {
            self.dispatcher.shed();
        }
        self.share.set(self.dispatcher.held_bytes());
        if unused >= self.tools.idle_after && self.dispatcher.is_idle() && !self.ended {
            self.step(Event::Release);
        }
    }

    /// Replies to all pending and queued calls, so that they retry at the next dispatcher.
    fn end(mut self) {
        self.inbox.commands.close();
        while let Ok(command) = self.inbox.commands.try_recv() {
            match *command {
                Command::Pop { reply, .. } => drop(self.callers.pop(reply)),
                Command::Ack { reply, .. } => drop(self.callers.ack(reply)),
                Command::Describe { .. } | Command::Changed { .. } | Command::Release => {}
            }
        }
        let callers = std::mem::take(&mut self.callers);
        callers.dismiss(|| self.farewell(), || self.farewell());
    }

    /// Returns the reply for calls that are pending when the worker ends.
    fn farewell<A>(&self) -> Reply<A> {
        if self.deleted {
            Reply::Refused(error::not_subscribed(&self.topic, &self.key.consumer))
        } else {
            Reply::Elsewhere(self.newer.clone())
        }
    }

    /// Converts `at` to the state machine's millisecond clock.
    fn at_ms(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.tools.epoch).as_millis()).unwrap_or(u64::MAX)
    }
}

fn delay_ms(backoff: &mut Backoff, host: &Host) -> u64 {
    u64::try_from(backoff.next(&host.process).as_millis()).unwrap_or(u64::MAX).max(1)
}
