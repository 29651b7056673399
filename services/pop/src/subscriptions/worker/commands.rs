//! The handle through which calls reach the worker of a dispatched subscription.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, mpsc, oneshot};
use trunkline_api::{ack_token, v1};
use trunkline_cluster::metadata::{Invalidated, Watcher};
use trunkline_delivery::dispatcher::{DeliveredMessage, DeliveryOptions, Payload as _, unpack};
use trunkline_delivery::token::{DeliveryToken, ExpiredRangeToken, PrincipalTag, Token, TokenKey};
use trunkline_ports::NodeContext;
use trunkline_rpc::trace;
use trunkline_types::{ConsumerName, GroupId, TopicId};
use trunkline_wire::internal::DispatchStatus;

use super::diagnosis::DescribeQuery;
use crate::calls::{AckCall, PopCall};
use crate::error::{DeliveryError, PopError};
use crate::ownership::registry::{OwnerRegistry, Slot};
use crate::ownership::{Reply, Unanswered};
use crate::positions::{SubscriptionChange, SubscriptionKey};
use crate::stores::memory::CachedMessage;

/// Capacity of a worker's command queue.
const COMMANDS_MAX: usize = 2_048;

/// The workers of this server, by subscription.
pub(crate) type WorkerRegistry = OwnerRegistry<SubscriptionKey, WorkerHandle>;

/// A request to a worker. See the methods of [`WorkerHandle`].
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a command is boxed as a whole, and most are Pops")]
pub(crate) enum Command {
    Pop {
        call: PopCall,
        is_local: bool,
        trace: Option<String>,
        reply: oneshot::Sender<Reply<v1::PopResponse>>,
    },
    Ack {
        call: AckCall,
        reply: oneshot::Sender<Reply<v1::AckResponse>>,
    },
    Describe {
        query: DescribeQuery,
        reply: oneshot::Sender<DispatchStatus>,
    },
    Changed {
        change: SubscriptionChange,
        reply: oneshot::Sender<()>,
    },
    Release,
}

/// A handle to the worker of one subscription. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct WorkerHandle {
    /// Commands are boxed because even an empty channel allocates 32 to 64 slots, and there are tens of
    /// thousands of workers.
    commands: mpsc::Sender<Box<Command>>,
    cancelled: Arc<Notify>,
    stale: Arc<Notify>,
}

/// The worker's end of a [`WorkerHandle`].
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) commands: mpsc::Receiver<Box<Command>>,
    /// Notified when a caller cancels before it has received its reply.
    pub(crate) cancelled: Arc<Notify>,
    /// Notified when the subscription or its topic may have changed.
    pub(crate) stale: Arc<Notify>,
}

/// Notifies the worker if a call's future is dropped before the reply arrives.
struct CancelGuard<'a>(Option<&'a Notify>);

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(cancelled) = self.0 {
            cancelled.notify_one();
        }
    }
}

impl WorkerHandle {
    pub(crate) fn new() -> (Self, Inbox) {
        let (commands, receiver) = mpsc::channel(COMMANDS_MAX);
        let (cancelled, stale) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        (
            Self { commands, cancelled: cancelled.clone(), stale: stale.clone() },
            Inbox { commands: receiver, cancelled, stale },
        )
    }

    /// Makes the worker check its subscription and topic before it serves another call.
    pub(crate) fn invalidate(&self) {
        self.stale.notify_one();
    }

    /// Runs a Pop. `is_local` is true if the client called a pop server in this datacenter.
    pub(crate) async fn pop(&self, call: PopCall, is_local: bool) -> Reply<v1::PopResponse> {
        self.request(|reply| Command::Pop { call, is_local, trace: trace::current(), reply }).await
    }

    pub(crate) async fn ack(&self, call: AckCall) -> Reply<v1::AckResponse> {
        self.request(|reply| Command::Ack { call, reply }).await
    }

    /// Returns the dispatcher's progress and diagnosis, or `None` if the worker has ended or its queue is full.
    pub(crate) async fn describe(&self, query: DescribeQuery) -> Option<DispatchStatus> {
        let (reply, progress) = oneshot::channel();
        self.commands.try_send(Box::new(Command::Describe { query, reply })).ok()?;
        progress.await.ok()
    }

    /// Reports a change to the worker, and waits until the worker has applied it or has ended.
    pub(crate) async fn notify_change(&self, change: SubscriptionChange) {
        let (reply, done) = oneshot::channel();
        // An error means that the worker has already ended.
        let _ = self.commands.send(Box::new(Command::Changed { change, reply })).await;
        let _ = done.await;
    }

    /// Requests that the worker commit its acknowledgements and end. Does not wait for that.
    pub(crate) async fn release(&self) {
        // An error means that the worker has already ended.
        let _ = self.commands.send(Box::new(Command::Release)).await;
    }

    /// Sends a command and waits for its reply. Rejects the call if the queue is full.
    async fn request<A>(&self, command: impl FnOnce(oneshot::Sender<Reply<A>>) -> Command) -> Reply<A> {
        let (reply, response) = oneshot::channel();
        match self.commands.try_send(Box::new(command(reply))) {
            Ok(()) => {
                let mut guard = CancelGuard(Some(&self.cancelled));
                let response = response.await;
                guard.0 = None;
                response.unwrap_or(Err(Unanswered::Retry(None)))
            }
            Err(mpsc::error::TrySendError::Full(_)) => {
                Err(PopError::Overloaded("too many calls are waiting on this subscription").into())
            }
            Err(mpsc::error::TrySendError::Closed(_)) => Err(Unanswered::Retry(None)),
        }
    }
}

/// Reply channels of a worker's pending calls, by call number. A caller may cancel at any time.
///
/// The state machine signs its tokens without a principal. This type signs them again for the principal that
/// receives them, and reverses that step when a principal presents them.
#[derive(Debug)]
pub(super) struct PendingCalls {
    token_key: TokenKey,
    /// The number of the most recent call.
    last_number: u64,
    pops: FxHashMap<u64, PendingPop>,
    acks: FxHashMap<u64, oneshot::Sender<Reply<v1::AckResponse>>>,
}

#[derive(Debug)]
struct PendingPop {
    principal: Option<PrincipalTag>,
    options: DeliveryOptions,
    reply: oneshot::Sender<Reply<v1::PopResponse>>,
}

impl PendingCalls {
    pub(super) fn new(token_key: TokenKey) -> Self {
        Self { token_key, last_number: 0, pops: FxHashMap::default(), acks: FxHashMap::default() }
    }

    /// Registers a Pop for the subscription `instance`, unbinds its tokens, and returns its call number. Rejects it and
    /// returns `None` if it has a token of another principal.
    pub(super) fn register_pop(
        &mut self,
        call: &mut PopCall,
        instance: u64,
        reply: oneshot::Sender<Reply<v1::PopResponse>>,
    ) -> Option<u64> {
        if let Some(principal) = call.principal {
            let mut unbind = self.token_key.unbinder(principal);
            // The tokens of a deleted subscription were signed with another key. A Pop ignores them.
            let is_foreign = |token: &mut Token| !unbind(token) && token.instance() == instance;
            if let Some(index) = call.ack_tokens.iter_mut().position(is_foreign) {
                drop(reply.send(Err(Unanswered::Failed(DeliveryError::OtherPrincipalsToken(index).into()))));
                return None;
            }
        }
        self.last_number += 1;
        self.pops
            .insert(self.last_number, PendingPop { principal: call.principal, options: call.options, reply });
        Some(self.last_number)
    }

    /// Registers an ack operation, unbinds its tokens, and returns its call number.
    pub(super) fn register_ack(
        &mut self,
        call: &mut AckCall,
        reply: oneshot::Sender<Reply<v1::AckResponse>>,
    ) -> u64 {
        if let Some(principal) = call.principal {
            let mut unbind = self.token_key.unbinder(principal);
            // The state machine reports another principal's tokens as expired.
            call.op.for_each_token(|token| _ = unbind(token));
        }
        self.last_number += 1;
        self.acks.insert(self.last_number, reply);
        self.last_number
    }

    /// Removes the Pops whose callers have cancelled, and returns their call numbers.
    pub(super) fn take_cancelled(&mut self) -> Vec<u64> {
        self.pops.extract_if(|_, caller| caller.reply.is_closed()).map(|(pop, _)| pop).collect()
    }

    /// Sends the response to a Pop. Returns `false` if the caller has cancelled. `ack_deadline_ms` returns the ack
    /// deadline for the options of the Pop.
    pub(super) fn deliver(
        &mut self,
        pop: u64,
        deliveries: &[DeliveredMessage<CachedMessage>],
        expired: &[ExpiredRangeToken],
        terms: v1::DeliveryTerms,
        ack_deadline_ms: impl FnOnce(&DeliveryOptions) -> u64,
    ) -> bool {
        let caller = self.pops.remove(&pop).filter(|caller| !caller.reply.is_closed());
        if self.pops.is_empty() {
            // Most subscriptions are between two Pops most of the time.
            self.pops.shrink_to_fit();
        }
        let Some(PendingPop { principal, options, reply }) = caller else { return false };
        let bind = |token| match principal {
            None => token,
            Some(_) => self.token_key.sign_delivery_for(token, principal),
        };
        let encode_range = |&range: &ExpiredRangeToken| {
            let token = self.token_key.sign_range_for(range, principal).encode().into();
            let (from, to) = (unpack(range.from), unpack(range.to));
            v1::ExpiredRange { from: from.id.0, to: to.id.0, token, partition: from.partition.get() }
        };
        let response = v1::PopResponse {
            deliveries: encode_deliveries(deliveries, options.accepts_batches, bind),
            expired: expired.iter().map(encode_range).collect(),
            ack_deadline: Duration::from_millis(ack_deadline_ms(&options)).try_into().ok(),
            terms: Some(terms),
        };
        reply.send(Ok(response)).is_ok()
    }

    pub(super) fn reply_to_pop(&mut self, pop: u64, reply: Reply<v1::PopResponse>) {
        if let Some(caller) = self.pops.remove(&pop) {
            drop(caller.reply.send(reply));
        }
    }

    /// Reports the success of an ack operation.
    pub(super) fn confirm_ack(&mut self, ack: u64) {
        self.reply_to_ack(ack, Ok(v1::AckResponse {}));
    }

    pub(super) fn reply_to_ack(&mut self, ack: u64, reply: Reply<v1::AckResponse>) {
        drop(self.acks.remove(&ack).map(|caller| caller.send(reply)));
    }

    /// Sends a final reply to every pending call.
    pub(super) fn reply_to_all(
        self,
        pop: impl Fn() -> Reply<v1::PopResponse>,
        ack: impl Fn() -> Reply<v1::AckResponse>,
    ) {
        self.pops.into_values().for_each(|caller| drop(caller.reply.send(pop())));
        self.acks.into_values().for_each(|caller| drop(caller.send(ack())));
    }
}

/// Converts a dispatcher's deliveries to protobuf messages. With `accepts_batches`, the first attempts of a whole batch,
/// or of a long part of one, become one entry. `bind` returns the token that the client receives.
fn encode_deliveries(
    deliveries: &[DeliveredMessage<CachedMessage>],
    accepts_batches: bool,
    bind: impl Fn(DeliveryToken) -> DeliveryToken,
) -> Vec<v1::Delivery> {
    let mut entries: Vec<v1::Delivery> =
        Vec::with_capacity(if accepts_batches { 0 } else { deliveries.len() });
    // All tokens share one allocation.
    let (mut tokens, mut token_lengths) = (Vec::<u8>::new(), Vec::with_capacity(entries.capacity()));
    let mut signed = Vec::<u8>::new();
    for mut run in deliveries.chunk_by(|one, next| one.token.has_same_run(&next.token)) {
        bind(run[0].token).with_signed_part(|bytes| bytes.clone_into(&mut signed));
        while let Some(first) = run.first() {
            let is_new = |one: &&DeliveredMessage<CachedMessage>| {
                accepts_batches && (one.attempt, one.nacks) == (1, 0)
            };
            let new = run.iter().take_while(is_new).map(|one| &one.message);
            let whole = CachedMessage::whole_batch(new.clone()).or_else(|| CachedMessage::part_of_batch(new));
            let (mut received, count) = whole.unwrap_or_else(|| (first.message.received(), 1));
            // The TTL no longer applies to a transaction that is being delivered, so a client must not drop its messages.
            received.expire_time.take_if(|_| first.message.transaction().is_some());
            let start = tokens.len();
            ack_token::write(&signed, first.token.selection.0..run[count - 1].token.selection.1, &mut tokens);
            token_lengths.push(tokens.len() - start);
            let (attempt, nacks, order) = (first.attempt, first.nacks, first.order);
            entries.push(v1::Delivery {
                message: Some(received),
                attempt,
                token: Bytes::new(),
                nacks,
                order,
            });
            run = &run[count..];
        }
    }
    let mut tokens = Bytes::from(tokens);
    for (entry, length) in entries.iter_mut().zip(token_lengths) {
        entry.token = tokens.split_to(length);
    }
    entries
}

/// Starts the watchers of the ordering groups (topics) and of the position groups (subscriptions), in that order.
///
/// Notifies this server's dispatchers of the metadata changes that voters report.
pub(crate) fn watch_changes(ctx: &NodeContext, workers: &Arc<WorkerRegistry>) -> (Watcher, Watcher) {
    let (map, dispatched) = (ctx.map(), workers.clone());
    let topics = Watcher::start(ctx, (0..map.ordering_groups).map(GroupId::ordering), move |stale| {
        // A missed change needs no notification: new calls look the name up again, workers poll for deletions, and each Pop
        // checks for added partitions.
        if let Invalidated::One(change) = stale
            && (change.topic_deleted || change.partitions > 1)
        {
            dispatched
                .handles(|key| key.topic.0 == change.topic_id)
                .iter()
                .for_each(WorkerHandle::invalidate);
        }
    });
    let (groups, dispatched) = ((0..map.position_groups).map(GroupId::position), workers.clone());
    let subscriptions = Watcher::start(ctx, groups, move |stale| match stale {
        Invalidated::One(change) => {
            if let Ok(consumer) = ConsumerName::new(change.consumer.clone())
                && let Some(Slot::Owned(handle)) =
                    dispatched.find(&SubscriptionKey { topic: TopicId(change.topic_id), consumer })
            {
                handle.invalidate();
            }
        }
        Invalidated::Group(group) => {
            dispatched
                .handles(|key| map.position_group(key.topic, key.consumer.as_str()) == group)
                .iter()
                .for_each(WorkerHandle::invalidate);
        }
    });
    (topics, subscriptions)
}
