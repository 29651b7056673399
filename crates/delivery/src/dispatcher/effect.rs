//! The inputs and outputs of a dispatcher. Their message IDs are [packed](super::pack), unless stated otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use trunkline_position::{AttemptCounts, Decisions, Filters, StoredErrors};
use trunkline_types::{FencingToken, Generation, IntervalSet, MessageId};

use super::client::{Client, KeyShard};
use super::policy::Policy;
use crate::token::{DeliveryToken, ExpiredRangeToken, Token, TokenKey};

/// The committed state of a subscription, as a pop server receives it when it becomes that subscription's
/// dispatcher. It is the input of [`Dispatcher::new`](super::Dispatcher::new).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// The [`subscription_check`](crate::token::subscription_check) of the subscription.
    pub check: u32,
    /// The secret that signs the subscription's tokens.
    pub token_key: TokenKey,
    /// Distinguishes subscriptions that were created under the same name.
    pub instance: u64,
    /// The number of seeks so far. Ack tokens that were issued before the latest seek are invalid.
    pub generation: Generation,
    /// The fencing token that this dispatcher acquired.
    pub fencing_token: FencingToken,
    /// The first ID to deliver in partition 0, as set by the subscription's creation or latest seek.
    pub start_id: MessageId,
    /// The IDs in partition 0 whose acknowledgement is committed.
    pub acknowledged: IntervalSet,
    /// The committed counts of failed attempts, by message ID. Their delays are on the clock of the new dispatcher.
    pub counts: BTreeMap<MessageId, AttemptCounts>,
    /// The committed error texts of nacks.
    pub errors: StoredErrors,
    /// The IDs that have a committed deduplication key, and may therefore be in the dead-letter topic.
    pub dead_lettering: BTreeSet<MessageId>,
    /// The committed decisions of earlier dispatchers.
    pub decisions: Decisions,
    /// The subscription's delivery options.
    pub policy: Policy,
    /// The facts that decide which messages of partition 0 the subscription skips.
    pub skip_rules: SkipRules,
    /// The partitions from 1 on, in order. They must include those of the IDs in `counts`.
    pub further_partitions: Vec<PartitionState>,
}

/// The committed state of a subscription in one partition, in that partition's own IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionState {
    /// See [`Ownership::start_id`]. 0 stands for the first message.
    pub start_id: MessageId,
    /// See [`Ownership::acknowledged`].
    pub acknowledged: IntervalSet,
    /// See [`Ownership::skip_rules`].
    pub skip_rules: SkipRules,
}

/// The facts that decide which messages of one partition a subscription skips, in that partition's own IDs. They are
/// constant while a dispatcher runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SkipRules {
    /// The subscription's consumer name, to which redriven messages are addressed.
    pub consumer: String,
    /// The subscription's filters. The caller applies them; see [`Payload::is_filtered`](super::Payload::is_filtered).
    pub filters: Arc<Filters>,
    /// See [`History::replayed`](trunkline_position::History::replayed).
    pub replayed: Range<MessageId>,
    /// See [`History::finished`](trunkline_position::History::finished).
    pub finished: IntervalSet,
}

/// The contact of a pop server with a subscription's position group. After any change of it, another server may have
/// taken the subscription over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contact {
    /// The number of times that the contact has returned after an interruption.
    pub interruptions: u64,
    /// Whether the server's datacenter is cut off now.
    pub is_cut_off: bool,
}

/// A request to the dispatcher for messages. The pop server creates one for each Pop call, and one each time a
/// streaming consumer (the Consume RPC) can receive more messages.
#[derive(Clone, Debug)]
pub struct Pop {
    /// A unique number that the caller of the dispatcher chooses. The response carries it.
    pub number: u64,
    /// The client that receives the messages.
    pub client: Client,
    /// The tokens that this request acknowledges.
    pub acked_tokens: Vec<Token>,
    /// The [anonymous](Client::Anonymous) Pops whose client has come back for more. In ack mode ON_NEXT_POP, this request
    /// acknowledges the deliveries that they still hold.
    pub acked_pops: Vec<u64>,
    /// If set, restricts keyed messages to the keys of this shard.
    pub shard: Option<KeyShard>,
    /// If not empty, the ascending numbers of the only partitions to deliver from. Applies only with unordered keys and
    /// explicit acks.
    pub partitions: Vec<u32>,
    /// For a Consume stream, the number of responses that the stream has received. If a request repeats a
    /// round, the earlier response of that round was lost, and its deliveries are undone.
    pub round: u64,
    /// The maximum number of messages in the response. At least 1.
    pub messages_max: u64,
    /// The maximum size of the messages in the response. The first message is delivered regardless of its
    /// size.
    pub bytes_max: u64,
    /// The time at which to return an empty response if no message is available.
    pub wait_until_ms: u64,
    /// The time at which to respond with an error if no response is possible. Not before `wait_until_ms`.
    pub deadline_ms: u64,
    /// Asks the dispatcher to hand the subscription over to the calling server. It does so once no client
    /// holds a message and every retry delay is committed.
    pub requests_handover: bool,
    /// The client's own settings.
    pub options: DeliveryOptions,
}

/// The settings that one client chooses for its deliveries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryOptions {
    /// Replaces the subscription's ack deadline.
    pub ack_deadline_ms: Option<u64>,
    /// The client receives nothing while it holds this many messages. Applies only to a client that keeps its deliveries
    /// from one Pop to the next: a stream, or a named client with explicit acks.
    pub held_messages_max: Option<u64>,
    /// Like `held_messages_max`, for the estimated size of the messages.
    pub held_bytes_max: Option<u64>,
    /// Whether [`Payload::large_bytes`](super::Payload::large_bytes) counts toward `held_bytes_max` and
    /// [`Pop::bytes_max`].
    pub counts_large_payloads: bool,
    /// Whether a redelivery makes the client's own earlier tokens invalid, as it does those of other clients.
    pub latest_token_only: bool,
    /// Whether a stream receives messages of a key only while it holds none of that key.
    pub one_batch_per_key: bool,
    /// Whether an ack takes effect only after those of the earlier messages of its key. Needs `one_batch_per_key`.
    pub acks_in_key_order: bool,
    /// Whether a stream uses a token of each response that it reads before the ack deadline. If it does not, it is paused,
    /// and the attempts do not count.
    pub confirms_receipt: bool,
    /// Whether each response and each extension waits until its ack deadline is committed. See the module `leases`.
    pub exactly_once: bool,
    /// Whether the client can receive a whole batch as one entry. Its responses then avoid ending inside a batch.
    pub accepts_batches: bool,
    /// Whether the client receives no failing messages. Only for a webhook, whose messages are failing after one attempt.
    pub skips_failing: bool,
    /// Whether the client receives the newest deliverable message instead of the oldest. Only for a webhook.
    pub prefers_newest: bool,
}

/// The report that one delivery has failed.
#[derive(Clone, Debug)]
pub struct Nack {
    /// The token of the delivery.
    pub token: Token,
    /// The delay before the redelivery, in milliseconds. `None` uses the subscription's retry policy.
    pub delay_ms: Option<u64>,
    /// The client's explanation.
    pub error: Option<Arc<str>>,
    /// The way in which the nack counts toward the message's attempts.
    pub kind: NackKind,
}

/// The way in which a [`Nack`] counts toward the attempts of its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NackKind {
    /// It uses up one.
    Failed,
    /// The cause is the receiver's rate limit. A limited number of such nacks do not count.
    RateLimited,
    /// It uses up all, if the subscription has a dead-letter policy.
    Rejected,
}

impl NackKind {
    /// Converts the field `reject` of a request.
    pub fn of_request(reject: bool) -> Self {
        if reject { Self::Rejected } else { Self::Failed }
    }
}

impl Nack {
    /// Returns a nack without an error text.
    pub fn new(token: impl Into<Token>, delay_ms: Option<u64>) -> Self {
        Self { token: token.into(), delay_ms, error: None, kind: NackKind::Failed }
    }
}

/// The next messages of one partition, in an [`Event::ReadNew`].
#[derive(Clone, Debug)]
pub struct NewMessages<M> {
    /// The ID of the first message or, if there is none, the ID at which the next read starts.
    pub first_id: MessageId,
    /// Messages and [gaps](super::Payload::removed) with consecutive IDs.
    pub messages: Vec<M>,
    /// Whether message `first_id` was declared lost. `messages` is then empty, and the next read starts after it.
    pub is_lost: bool,
    /// The partition's first ID that retention has not removed.
    pub earliest: MessageId,
}

/// An input of [`Dispatcher::step`](super::Dispatcher::step). `M` is the message type.
#[derive(Clone, Debug)]
pub enum Event<M> {
    /// A client requests messages. Answered by [`Effect::Deliver`] or [`Effect::PopRejected`].
    Pop(Pop),
    /// A client acknowledges deliveries. Answered by [`Effect::Acked`] after the commit, or by
    /// [`Effect::AckRejected`].
    Ack {
        /// A unique number that the caller of the dispatcher chooses. The response carries it.
        ack: u64,
        /// The tokens to acknowledge.
        tokens: Vec<Token>,
        /// The time at which to stop waiting for the commit.
        deadline_ms: u64,
    },
    /// A client acknowledges deliveries, and does not wait for the commit. Invalid tokens are ignored. Not answered.
    AckUnconfirmed {
        /// The tokens to acknowledge.
        tokens: Vec<Token>,
    },
    /// A client has failed to process deliveries. Answered like [`Event::Ack`], but normally without waiting for a
    /// commit.
    Nack {
        /// A unique number that the caller of the dispatcher chooses. The response carries it.
        ack: u64,
        /// The failed deliveries.
        tokens: Vec<Nack>,
        /// If set, the response waits until the delays are committed, at most until this time.
        commit_by_ms: Option<u64>,
    },
    /// A client returns deliveries that it has not processed. They are available again at once and do not
    /// count as attempts. Answered at once.
    ReleaseDeliveries {
        /// A unique number that the caller of the dispatcher chooses. The response carries it.
        ack: u64,
        /// The tokens to release.
        tokens: Vec<Token>,
    },
    /// A client extends ack deadlines. Answered at once or, for exactly-once deliveries, when they are committed.
    Extend {
        /// A unique number that the caller of the dispatcher chooses. The response carries it.
        ack: u64,
        /// Each token with its new ack deadline, in milliseconds on the same clock as `now_ms`.
        tokens: Vec<(Token, u64)>,
    },
    /// A client's download of a large payload waits for its rate quota. The ack deadlines and processing times of the
    /// messages that the client holds start again. The event is repeated for as long as the download waits.
    Throttled {
        /// The token of the large message.
        token: Token,
    },
    /// A client has disconnected. Its deliveries count as failed attempts and are redelivered. Exactly-once deliveries last
    /// until their ack deadlines.
    Disconnected {
        /// The client.
        client: Client,
    },
    /// A client has shut down cleanly. Its deliveries are released.
    Stopped {
        /// The client.
        client: Client,
    },
    /// A stream has ended, and its client keeps the deliveries that it has read.
    Detached {
        /// The stream.
        client: Client,
    },
    /// Waiting Pops were cancelled by their callers.
    Cancelled {
        /// The numbers of the Pops.
        pops: Vec<u64>,
    },
    /// An [`Effect::Deliver`] could not be sent because its caller had disconnected. Its deliveries are
    /// undone.
    Undelivered {
        /// The deliveries of that response.
        deliveries: Vec<DeliveryToken>,
        /// The expired ranges of that response.
        expired: Vec<ExpiredRangeToken>,
    },
    /// One or more [`Effect::DeadLetter`]s have finished.
    DeadLettersPushed {
        /// The messages that are now in the dead-letter topic.
        moved: Vec<MessageId>,
        /// The messages whose push has failed, or has an unknown outcome.
        failed: Vec<MessageId>,
        /// The delay before the next attempt for the messages in `failed`.
        retry_ms: u64,
    },
    /// The first message of an [`Effect::Read`] is corrupt on every replica, and an operator has declared it
    /// lost.
    Lost {
        /// The number of the read.
        number: u64,
        /// The message ID.
        id: MessageId,
        /// The number of lost IDs from `id` on. It is above 1 only in the compacted part of a partition.
        count: u64,
    },
    /// An [`Effect::Read`] has succeeded.
    Read {
        /// The number of the read.
        number: u64,
        /// The ID of the first message.
        first_id: MessageId,
        /// Messages and [gaps](super::Payload::removed) with consecutive IDs. There may be none, or more than the read has requested.
        messages: Vec<M>,
        /// Whether the store has further messages after these.
        has_more: bool,
        /// The partition's first ID that retention has not removed.
        earliest: MessageId,
    },
    /// An [`Effect::ReadRanges`] has returned messages of more than one range.
    ReadRanges {
        /// The number of the read.
        number: u64,
        /// The messages of the requested ranges with their IDs, in order. Only messages at the end may be missing.
        messages: Vec<(MessageId, M)>,
        /// The first ID that retention has not removed from the partition of the first range.
        earliest: MessageId,
    },
    /// An [`Effect::ReadNew`] has succeeded. If there are any `batches`, a waiting [`Effect::ReadNew`] ends too.
    ReadNew {
        /// The number of the read.
        number: u64,
        /// The messages in the order in which they are to be delivered. They may exceed the limits of the read.
        batches: Vec<NewMessages<M>>,
        /// Whether any partition may have further messages.
        has_more: bool,
    },
    /// A store reported that retention has removed all IDs of a partition below `earliest`.
    Trimmed {
        /// The first ID that still exists.
        earliest: MessageId,
    },
    /// A store reported a compaction that cached messages may predate. Those that it covers are read again.
    Compacted {
        /// The ID below which its partition has been compacted.
        below: MessageId,
    },
    /// A read of any kind has failed.
    ReadFailed {
        /// The number of the read.
        number: u64,
        /// The delay before the next read.
        retry_ms: u64,
        /// The ID of a message that is corrupt on every replica, if that caused the failure.
        corrupt_id: Option<MessageId>,
    },
    /// An [`Effect::Commit`] has succeeded.
    Committed {
        /// The number of the commit.
        number: u64,
    },
    /// An [`Effect::Commit`] was not proposed, or its outcome is unknown.
    CommitFailed {
        /// The number of the commit.
        number: u64,
        /// The delay before the next commit.
        retry_ms: u64,
    },
    /// An [`Effect::Commit`] was rejected because this dispatcher's fencing token is outdated.
    CommitRejected {
        /// The number of the commit.
        number: u64,
    },
    /// The position group must learn that the subscription is in use. The dispatcher commits, even without changes.
    Renew,
    /// The subscription is handed over to another server. The dispatcher commits its state and ends.
    Release,
    /// A seek is about to end this dispatcher. It withdraws the reservations of ack mode IMMEDIATE, as for
    /// [`Event::Release`], and then responds with [`Effect::Acked`]. It does not end by itself before `until_ms`, because its
    /// successor would reserve again.
    PrepareSeek {
        /// A unique number that the caller of the dispatcher chooses. The response carries it.
        ack: u64,
        /// The time by which the seek has been applied or has failed.
        until_ms: u64,
    },
    /// A timer has expired. See [`Dispatcher::wake_at`](super::Dispatcher::wake_at).
    Time,
}

impl<M> Event<M> {
    /// Returns the client that no longer waits for the response to its previous Pop.
    pub(super) fn abandons_pop_of(&self) -> Option<&Client> {
        match self {
            Self::Pop(Pop { client: client @ (Client::Named(..) | Client::Stream(_)), .. })
            | Self::Disconnected { client }
            | Self::Stopped { client }
            | Self::Detached { client } => Some(client),
            _ => None,
        }
    }
}

/// A message in an [`Effect::Deliver`], with the metadata of this delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveredMessage<M> {
    /// The token with which the client acks, nacks or releases this delivery. It selects only this message.
    pub token: DeliveryToken,
    /// The attempt number shown to the client, from 1. Includes the committed attempts of earlier
    /// dispatchers.
    pub attempt: u32,
    /// The number of times that the message was nacked.
    pub nacks: u32,
    /// The message's place in the order in which this dispatcher has merged the partitions, or 0 with one partition.
    pub order: u64,
    /// The message.
    pub message: M,
}

/// A message that has used up its delivery attempts or its TTL, and must be pushed to the dead-letter topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExhaustedMessage<M> {
    /// Its ID in the original topic.
    pub id: MessageId,
    /// Its failed attempts.
    pub counts: AttemptCounts,
    /// Whether the cause is its TTL, and not its attempts.
    pub ttl_expired: bool,
    /// Whether its last delivery has failed because the client's next Pop did not acknowledge it.
    pub is_left_out: bool,
    /// The latest error text of a nack.
    pub error: Option<Arc<str>>,
    /// The message.
    pub message: M,
}

/// The numbers of messages that a dispatcher has not delivered, by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SkipCounts {
    /// They were redriven to another subscription, or are copies of messages that this one has replayed.
    pub redriven: u64,
    /// They do not match the filter.
    pub filtered: u64,
    /// Their TTL has passed. Includes those that are dead-lettered for this reason.
    pub ttl_expired: u64,
}

/// An action that [`Dispatcher::step`](super::Dispatcher::step) asks the pop server to perform, such as sending a
/// response or reading from a store. `M` is the message type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect<M> {
    /// Respond to a Pop. The response may be empty. If it cannot be sent, report [`Event::Undelivered`].
    Deliver {
        /// The number of the Pop.
        pop: u64,
        /// The delivered messages.
        deliveries: Vec<DeliveredMessage<M>>,
        /// Ranges of IDs that will never be delivered.
        expired: Vec<ExpiredRangeToken>,
    },
    /// Fail a Pop.
    PopRejected {
        /// The number of the Pop.
        pop: u64,
        /// The cause.
        reason: PopRejection,
    },
    /// Report the success of an ack, nack, release or deadline extension.
    Acked {
        /// The number of the request.
        ack: u64,
    },
    /// Fail an ack, nack, release or deadline extension.
    AckRejected {
        /// The number of the request.
        ack: u64,
        /// The cause.
        reason: AckRejection,
    },
    /// Read messages from a store. This supersedes an earlier read with the same value of `wait`, whose
    /// result is ignored.
    Read(StoreRead),
    /// Like [`Effect::Read`]. If that read returns all its messages, also read the further ranges of IDs concurrently,
    /// within the same limit on bytes, and report [`Event::ReadRanges`]. Each range may be in another partition.
    ReadRanges(StoreRead, Vec<Range<MessageId>>),
    /// Like [`Effect::Read`], for the next messages of any partitions. Occurs only if there are several.
    ///
    /// [`StoreRead::from`] is 0. The caller keeps a cursor per partition, which starts at
    /// [`Dispatcher::cursor`](super::Dispatcher::cursor), and reports [`Event::ReadNew`].
    ReadNew(StoreRead),
    /// Count the messages that the dispatcher has skipped in this step.
    Skipped(SkipCounts),
    /// Commit the changes to the position group. Several commits can be in flight. They may be applied, and their
    /// results reported, in any order.
    Commit {
        /// Identifies the commit in the event that reports its result.
        number: u64,
        /// The IDs acknowledged since the last confirmed commit.
        acknowledged: IntervalSet,
        /// The changed counts of failed attempts, by message ID. Their delays are on the clock of `now_ms`.
        counts: BTreeMap<MessageId, AttemptCounts>,
        /// IDs that become unacknowledged again. Ack mode IMMEDIATE acknowledges messages before it delivers them,
        /// and these were never delivered.
        released: IntervalSet,
        /// `false` for a background commit, which no client waits for.
        is_urgent: bool,
        /// If set, the commit should wait until this time, so that it shares a call with those of other subscriptions. A later
        /// commit ends that wait.
        linger_until_ms: Option<u64>,
    },
    /// Push a message to the dead-letter topic exactly once, and then report it in an
    /// [`Event::DeadLettersPushed`].
    DeadLetter(ExhaustedMessage<M>),
    /// The dispatcher has ended, and the pop server can drop it.
    Ended,
}

impl<M> Effect<M> {
    /// Returns the response to the request with the number `ack`.
    pub(super) fn ack_response(ack: u64, rejection: Option<AckRejection>) -> Self {
        rejection.map_or(Self::Acked { ack }, |reason| Self::AckRejected { ack, reason })
    }
}

/// A read of consecutive messages that the dispatcher needs from a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreRead {
    /// Identifies the read in the event that reports its result.
    pub number: u64,
    /// The first message ID to read.
    pub from: MessageId,
    /// The maximum number of messages.
    pub messages_max: u64,
    /// The maximum total size of the messages.
    pub bytes_max: u64,
    /// Whether to wait until the first message exists.
    pub wait: bool,
}

/// The reason why a Pop failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PopRejection {
    /// The same client has started a newer Pop.
    Replaced,
    /// Further deliveries need a successful commit, and none succeeded before the deadline.
    Uncommitted,
    /// Further deliveries need a successful commit, and the datacenter is cut off.
    CutOff,
    /// No store returned the messages before the deadline.
    Unreadable,
    /// The message with this ID is corrupt on every replica.
    Corrupt(MessageId),
    /// Too many Pops are already waiting on this subscription.
    TooManyWaiting,
    /// This server is no longer the subscription's dispatcher.
    NotDispatcher,
}

/// The ack tokens in one request that were rejected because they are no longer valid, for example because their
/// message was redelivered to another client. A token that selects several messages is listed if it is invalid for any of
/// them, and has taken effect for the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiredTokens {
    /// Their indexes in the request, in ascending order. Never empty.
    pub indexes: Vec<usize>,
    /// The first message ID for which one of these tokens is invalid.
    pub id: MessageId,
}

/// The reason why an ack, nack, release or deadline extension failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AckRejection {
    /// Some tokens are no longer valid. The request has taken effect for all other tokens.
    Expired(ExpiredTokens),
    /// Some ack deadlines were extended only up to [`Policy::processing_time_max_ms`]. The request has
    /// taken effect for the tokens in neither list.
    ProcessingTimeExceeded {
        /// The indexes of their tokens in the request, in ascending order. Never empty.
        exceeded: Vec<usize>,
        /// The indexes of the tokens that are no longer valid.
        expired: Vec<usize>,
    },
    /// The acknowledgement or delay was not committed before the deadline. It may still be committed later.
    Uncommitted,
    /// An ack waits for that of an earlier message of its key, and may still take effect. The other acks have.
    OutOfOrder,
    /// Too many acks are already waiting for a commit.
    TooManyWaiting,
    /// This server is no longer the subscription's dispatcher.
    NotDispatcher,
}
