//! Converts a dispatcher's [`Diagnosis`] to the public API, and words the cause of each stall and the next step.
//!
//! The wording is on the server, so that the CLI, the console, the logs and users' own tools show the same text.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;
use trunkline_api::Status;
use trunkline_api::v1::{self, ClientState, StallReason};
use trunkline_delivery::dispatcher::{
    Client, ClientOrigin, ClientReport, ClientStatus, Diagnosis, KeyShard, MessageAttempts, Pause,
    STALL_AFTER_MS, Stall, StreamCredit, unpack,
};
use trunkline_rpc::Caller;
use trunkline_types::limits::{HELD_MESSAGES_MAX, UNACKNOWLEDGED_MAX};
use trunkline_types::{ConsumerName, MessageId, PartitionedId, TopicName};
use trunkline_wire::internal::{self, DispatchStatus, PausedStream};

/// The maximum number of clients in a response.
const CLIENTS_LISTED_MAX: usize = 100;
/// The minimum interval between two checks for a stall.
const CHECK_INTERVAL: Duration = Duration::from_millis(STALL_AFTER_MS / 2);
/// The minimum interval between two warnings about one subscription.
const WARNING_INTERVAL: Duration = Duration::from_secs(300);

/// The parameters of a request for a dispatcher's status.
#[derive(Clone, Debug)]
pub(crate) struct DescribeQuery {
    /// By partition, the highest message ID that the caller knows of. It may lack partitions.
    pub(crate) watermarks: Vec<MessageId>,
    pub(crate) with_clients: bool,
}

/// The result of a request for a dispatcher's status.
#[derive(Debug)]
pub(crate) enum Described {
    Running(Box<DispatchStatus>),
    /// There is no dispatcher, so there is no client either.
    Absent,
    /// The last dispatcher does not respond. Holds its datacenter.
    Unreachable(String),
    /// The dispatcher is moving or overloaded.
    Unknown,
}

impl Described {
    /// Returns the fields of a status from `stall` to `dispatcher_age`. `lag_time` is `None` if it is unknown.
    pub(crate) fn into_status(self, lag_time: Option<Duration>) -> v1::SubscriptionStatus {
        let stalled = |stall| v1::SubscriptionStatus { stall: Some(stall), ..Default::default() };
        let mut status = match self {
            Self::Running(running) => running.diagnosis.unwrap_or_default(),
            Self::Absent => stalled(no_consumer(None)),
            Self::Unreachable(datacenter) => stalled(stall(
                StallReason::DispatcherUnreachable,
                format!(
                    "The subscription's last dispatcher, a pop server in {datacenter}, does not respond, and no client \
                     is consuming through another server."
                ),
                "Run `trunkline status`. If that server has stopped, start a consumer; its pop server takes over.",
            )),
            Self::Unknown => v1::SubscriptionStatus::default(),
        };
        // A dispatcher does not know when a message arrived if no client has requested it.
        if lag_time.is_some_and(|age| age < Duration::from_millis(STALL_AFTER_MS)) {
            status.stall = None;
        }
        status
    }
}

fn reads_failing(archive_error: Option<&Status>) -> v1::Stall {
    match archive_error {
        Some(error) => stall(
            StallReason::ReadsFailing,
            format!("The stores cannot read the archive: {}.", error.message()),
            "Run `trunkline status`, and check the archive's locations.",
        ),
        None => stall(
            StallReason::ReadsFailing,
            "The dispatcher cannot read messages from any store.",
            "Run `trunkline status`, and check the message-store nodes.",
        ),
    }
}

/// The facts about a subscription that the wording of a stall needs.
pub(crate) struct Wording<'a> {
    pub(crate) topic: &'a TopicName,
    pub(crate) consumer: &'a ConsumerName,
    pub(crate) dead_letter_topic: Option<&'a TopicName>,
    /// The error of the last failed push to the dead-letter topic.
    pub(crate) dead_letter_error: &'a str,
    /// The error of a recent read of archived messages.
    pub(crate) archive_error: Option<Status>,
    /// A store's error about the last corrupt message.
    pub(crate) corruption: Option<&'a str>,
}

impl Wording<'_> {
    /// Returns the stall, the clients and the attempts of `diagnosis` as fields of a status.
    pub(crate) fn status(&self, diagnosis: &Diagnosis, with_clients: bool) -> v1::SubscriptionStatus {
        let listed = diagnosis.clients.iter().take(if with_clients { CLIENTS_LISTED_MAX } else { 0 });
        v1::SubscriptionStatus {
            stall: self.stall(diagnosis),
            client_count: u32::try_from(diagnosis.clients.len()).unwrap_or(u32::MAX),
            clients: listed.map(encode_client).collect(),
            oldest_attempts: diagnosis.attempts.as_ref().map(|attempts| v1::MessageAttempts {
                attempts: attempts.deliveries,
                nacks: attempts.nacks,
                client_id: attempts.client.as_ref().map_or("", client_id).to_owned(),
                held: attempts.is_held,
                error: attempts.error.as_deref().filter(|_| with_clients).unwrap_or_default().to_owned(),
            }),
            ..v1::SubscriptionStatus::default()
        }
    }

    /// Returns the reason, the cause and the next step, or `None` if the subscription is not stalled.
    pub(crate) fn stall(&self, diagnosis: &Diagnosis) -> Option<v1::Stall> {
        let (Self { topic, consumer, dead_letter_error, .. }, id) = (self, unpack(diagnosis.oldest));
        let inspect = format!("Inspect message {id} with `trunkline oldest {topic} {consumer}`");
        Some(match diagnosis.stall.as_ref()? {
            Stall::NoConsumer => no_consumer(diagnosis.attempts.as_ref().map(|attempts| (id, attempts))),
            Stall::MissingShard(KeyShard { index, count }) => stall(
                StallReason::MissingShard,
                format!("No client requests key shard {index} of {count}, which contains message {id}."),
                format!("Start a client with shard index {index} and count {count}; indexes start at 0."),
            ),
            Stall::StuckConsumer { client, unacknowledged, silent_ms } => stall(
                StallReason::StuckConsumer,
                format!(
                    "Message {id} went to {}, which has {} and has not acknowledged anything for {} s.",
                    name(client),
                    count(*unacknowledged, "unacknowledged message"),
                    silent_ms / 1_000
                ),
                "Restart the client if it hangs, or raise the ack deadline if processing takes this long.",
            ),
            Stall::Paused(client) => paused(client),
            Stall::PoisonMessage { others } => self.poison(diagnosis, *others, &inspect),
            Stall::BlockedKey { waiting, holder } => stall(
                StallReason::BlockedKey,
                format!(
                    "The key of message {id} is blocked {}, which delays {}.",
                    holder
                        .as_ref()
                        .map_or_else(|| "by a retry delay".to_owned(), |by| format!("by {}", name(by))),
                    count(*waiting as u64, "message"),
                ),
                format!("{inspect}, and find out why it is not acknowledged."),
            ),
            Stall::WindowFull => stall(
                StallReason::WindowFull,
                format!(
                    "The subscription has reached its limit of {UNACKNOWLEDGED_MAX} unacknowledged messages, the \
                     oldest of which is message {id}."
                ),
                format!("{inspect}; delivery resumes when any message is acknowledged or dead-lettered."),
            ),
            Stall::TooManyHeld => stall(
                StallReason::WindowFull,
                format!("Clients hold {HELD_MESSAGES_MAX} unacknowledged messages, which is the limit."),
                "Make the clients acknowledge sooner, or nack with a delay the messages that have to wait.",
            ),
            Stall::DeadLetterFailing => stall(
                StallReason::DeadLetterFailing,
                format!("Message {id} cannot be pushed to the dead-letter topic: {dead_letter_error}."),
                "Check that the topic exists, and that the owner of the dead-letter policy may push to it and \
                 consume the subscription's topic.",
            ),
            Stall::ReadsFailing { corrupt_id: Some(packed) } => self.corrupt(*packed),
            Stall::ReadsFailing { corrupt_id: None } => reads_failing(self.archive_error.as_ref()),
            Stall::CommitsFailing => stall(
                StallReason::CommitsFailing,
                "The dispatcher cannot commit acknowledgements, because it reaches no quorum.",
                "Run `trunkline status`, and check the subscription-position nodes and the links between datacenters.",
            ),
        })
    }

    fn corrupt(&self, packed: MessageId) -> v1::Stall {
        let mut cause =
            format!("Message {} has no intact copy on a replica or in the archive.", unpack(packed));
        if let Some(error) = self.corruption {
            cause += &format!(" A store reports: {error}.");
        }
        let advice = format!(
            "Restore a replica or the archived object, or give the message up with `trunkline topics update {} \
             --declare-lost-below {}`. A higher ID also gives up the unreadable messages below it.",
            self.topic,
            unpack(packed + 1)
        );
        stall(StallReason::ReadsFailing, cause, advice)
    }

    fn poison(&self, diagnosis: &Diagnosis, others: u64, inspect: &str) -> v1::Stall {
        let (Self { topic, consumer, .. }, id) = (self, unpack(diagnosis.oldest));
        let (deliveries, nacks) = diagnosis.attempts.as_ref().map_or((0, 0), |of| (of.deliveries, of.nacks));
        let nacks = count(nacks.into(), "nack");
        let mut cause = format!(
            "Message {id} has been delivered {deliveries} times ({nacks}) without an acknowledgement"
        );
        if others > 0 {
            cause += &format!(
                "; with {} failing too, the consumer may be at fault",
                count(others, "other message")
            );
        }
        let advice = match self.dead_letter_topic {
            Some(to) => {
                format!("{inspect} and fix the consumer, or wait until the message moves to topic {to}.")
            }
            None => format!(
                "{inspect} and fix the consumer, or set the message aside with `trunkline subscriptions update {topic} \
                 {consumer} --dead-letter TOPIC --attempts 5`."
            ),
        };
        stall(StallReason::PoisonMessage, cause + ".", advice)
    }
}

fn stall(reason: StallReason, cause: impl Into<String>, advice: impl Into<String>) -> v1::Stall {
    v1::Stall { reason: reason.into(), cause: cause.into(), advice: advice.into() }
}

/// `oldest` is the oldest unacknowledged message, if it has been delivered.
fn no_consumer(oldest: Option<(PartitionedId, &MessageAttempts)>) -> v1::Stall {
    let cause = match oldest.and_then(|(id, attempts)| Some((id, attempts.client.as_ref()?))) {
        Some((id, last)) => {
            format!(
                "No client is consuming; message {id} last went to {}, which has stopped or hangs.",
                name(last)
            )
        }
        None => "No client is consuming.".to_owned(),
    };
    stall(
        StallReason::NoConsumer,
        cause,
        "Start the consumer, or delete the subscription if it is no longer needed.",
    )
}

fn paused(status: &ClientStatus) -> v1::Stall {
    let client = name(&status.client);
    match status.pause() {
        Some(Pause::NotReading) => stall(
            StallReason::StuckConsumer,
            format!("Messages wait, but {client} does not read from its connection."),
            "Restart the client if it hangs.",
        ),
        Some(Pause::Throttled) => stall(
            StallReason::Throttled,
            format!("Messages wait, but the principal of {client} exceeds its rate quota."),
            "Raise the quota with `trunkline quota set`, or wait.",
        ),
        Some(Pause::NoCredit) | None => {
            let has_messages = status.report.credit.is_some_and(|credit| credit.messages > 0);
            stall(
                StallReason::NoCredit,
                format!(
                    "Messages wait, but {client} has no {} credit.",
                    if has_messages { "byte" } else { "message" }
                ),
                "Make the client grant `credit_messages` and `credit_bytes` for every message that it has processed.",
            )
        }
    }
}

/// Returns the ID that the client has chosen, which may be empty.
fn client_id(client: &Client) -> &str {
    match client {
        Client::Named(_, id) => id,
        // The name of a stream is its client ID, a slash and a random number.
        Client::Stream(name) => name.rsplit_once('/').map_or("", |(id, _)| id),
        Client::Anonymous(_) | Client::TokensOnly => "",
    }
}

/// Names a client in a sentence. The ID is quoted and escaped, because the sentence is also logged.
fn name(client: &Client) -> String {
    match client_id(client) {
        "" => "a client without an ID".to_owned(),
        id => format!("client {id:?}"),
    }
}

fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

fn encode_client(status: &ClientStatus) -> v1::ConnectedClient {
    let ClientOrigin { principal, address, datacenter } =
        status.report.origin.as_deref().cloned().unwrap_or_default();
    let duration = |ms| prost_types::Duration::try_from(Duration::from_millis(ms)).ok();
    let state = match status.pause() {
        Some(Pause::NoCredit) => ClientState::NoCredit,
        Some(Pause::NotReading) => ClientState::NotReading,
        Some(Pause::Throttled) => ClientState::Throttled,
        None if status.is_waiting => ClientState::Waiting,
        None => ClientState::Busy,
    };
    v1::ConnectedClient {
        client_id: client_id(&status.client).to_owned(),
        principal,
        address,
        datacenter,
        credit: status.report.credit.map(encode_credit),
        key_shard: status.report.shard.map(|KeyShard { index, count }| v1::KeyShard { index, count }),
        state: state.into(),
        outstanding: status.outstanding,
        since_last_activity: duration(status.since_activity_ms),
        since_last_ack: status.since_ack_ms.and_then(duration),
    }
}

/// Returns the origin of a call that `caller` makes to a pop server in `datacenter`.
pub(crate) fn origin_of(caller: &Caller, datacenter: &str) -> Arc<ClientOrigin> {
    let address =
        caller.forwarded_for.map(|ip| ip.to_string()).or_else(|| caller.address.map(|at| at.to_string()));
    Arc::new(ClientOrigin {
        principal: caller.principal().map_or("", |principal| principal.name().as_str()).to_owned(),
        address: address.unwrap_or_default(),
        datacenter: datacenter.to_owned(),
    })
}

pub(crate) fn encode_origin(origin: &ClientOrigin) -> internal::ClientOrigin {
    let ClientOrigin { principal, address, datacenter } = origin.clone();
    internal::ClientOrigin { principal, address, datacenter }
}

pub(crate) fn encode_credit(StreamCredit { messages, bytes }: StreamCredit) -> v1::StreamCredit {
    v1::StreamCredit { messages, bytes }
}

/// Decodes the report that comes with a forwarded Pop.
pub(crate) fn decode_report(
    origin: Option<internal::ClientOrigin>,
    credit: Option<v1::StreamCredit>,
) -> ClientReport {
    ClientReport {
        origin: origin.map(|internal::ClientOrigin { principal, address, datacenter }| {
            Arc::new(ClientOrigin { principal, address, datacenter })
        }),
        credit: credit.map(|v1::StreamCredit { messages, bytes }| StreamCredit { messages, bytes }),
        ..ClientReport::default()
    }
}

/// Decodes the report of a paused stream, and returns it with the stream.
pub(crate) fn decode_pause(paused: PausedStream) -> (Client, ClientReport) {
    let pause = match paused.state() {
        ClientState::NotReading => Pause::NotReading,
        ClientState::Throttled => Pause::Throttled,
        _ => Pause::NoCredit,
    };
    let shard = paused.key_shard.map(|v1::KeyShard { index, count }| KeyShard { index, count });
    let report = ClientReport { shard, pause: Some(pause), ..decode_report(paused.origin, paused.credit) };
    (Client::Stream(paused.name.into()), report)
}

/// Logs a warning, at a limited rate, while a subscription is stalled although it has a consumer.
///
/// There is no timer for this. Such a subscription receives a call at least every 20 s, and the worker checks then.
pub(super) struct StallWarning {
    next_check: Instant,
}

impl StallWarning {
    pub(super) fn new() -> Self {
        Self { next_check: Instant::now() + CHECK_INTERVAL }
    }

    /// Returns whether the call that arrived at `last_call` should be followed by a check.
    pub(super) fn is_due(&self, last_call: Instant) -> bool {
        self.next_check <= last_call
    }

    /// Records the result of a check, and logs `stall`. A subscription without a consumer is not a fault.
    pub(super) fn report(&mut self, topic: &TopicName, consumer: &ConsumerName, stall: Option<v1::Stall>) {
        let stall = stall.filter(|stall| stall.reason() != StallReason::NoConsumer);
        self.next_check = Instant::now() + if stall.is_some() { WARNING_INTERVAL } else { CHECK_INTERVAL };
        if let Some(stall) = stall {
            warn!(
                %topic, %consumer, reason = stall.reason().label(),
                "a subscription is stalled. {} {}", stall.cause, stall.advice
            );
        }
    }
}
