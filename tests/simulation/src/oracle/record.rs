//! The oracle's record of a run. It is plain data, so tests can construct histories that violate an
//! invariant.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use trunkline_api::v1::{AckLevel, ReceiptState};
use trunkline_types::{Bucket, ProducerSeq, Role};

use super::disks::{Copies, StoreIndex};
use super::ephemeral::EphemeralTopics;
use super::histories::{AccessHistory, Deletions};
use super::placements::{Changes, Deployment};
use super::results::{Feature, Violation};
use crate::faults::FaultKind;

/// The oracle's number for a message, assigned in the order in which pushes start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageNumber(pub u64);

impl fmt::Display for MessageNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

/// A message ID together with its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicMessageId {
    /// Index of the topic in the plan.
    pub topic: usize,
    /// The message ID within the topic.
    pub id: u64,
}

impl fmt::Display for TopicMessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic {} ID {}", self.topic, self.id)
    }
}

/// One attempt to push one message. Times are measured from the start of the run.
#[derive(Clone, Debug)]
pub struct PushAttempt {
    /// Index of the topic in the plan.
    pub topic: usize,
    /// Index of the push server's datacenter.
    pub datacenter: usize,
    /// Name of the publisher.
    pub publisher: String,
    /// The publisher's stream number, or `None` for a unary push.
    pub stream: Option<u64>,
    /// The requested ack level.
    pub level: AckLevel,
    /// The producer ID and sequence number, if any. A retry is a separate `Push` with the same value.
    pub producer_seq: Option<ProducerSeq>,
    /// Whether the publisher pushes through any datacenter, out of order and repeatedly.
    pub roams: bool,
    /// When the push started.
    pub sent: Duration,
    /// When the push completed, or `None` while it is in flight.
    pub ended: Option<Duration>,
    /// The result that the client observed.
    pub outcome: PushOutcome,
}

/// The error for the pushes in flight when a publisher abandons its stream in the middle of a payload.
pub const PUBLISHER_ABORTED: &str = "its publisher stopped before the result";

/// The result of a push, as its client observed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PushOutcome {
    /// The push is still in flight.
    InFlight,
    /// The push was acknowledged.
    Acked(Acked),
    /// The push failed with this error and was definitely not stored.
    Rejected(String),
    /// The push failed with this error but may have been stored.
    Unknown(String),
}

/// The acknowledgement of a push.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acked {
    /// The ack level that the push reached.
    pub reached: AckLevel,
    /// The message ID, if the response had one. For a duplicate, the ID of the original.
    pub id: Option<u64>,
    /// The receipt in its text form.
    pub receipt: String,
    /// The message's offset among those that share the receipt.
    pub receipt_offset: u32,
    /// The stores that had the message at this moment, except learners. For a duplicate, those of the best-replicated message
    /// with the same deduplication key.
    pub copies: Copies,
    /// Whether the push was reported as a duplicate.
    pub duplicate: bool,
}

impl fmt::Display for PushOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InFlight => f.write_str("waits"),
            Self::Acked(Acked { reached, id: Some(id), duplicate: true, .. }) => {
                write!(f, "{reached:?}, a duplicate of ID {id}")
            }
            Self::Acked(Acked { reached, id: Some(id), .. }) => write!(f, "{reached:?}, ID {id}"),
            Self::Acked(Acked { reached, id: None, .. }) => write!(f, "{reached:?}"),
            Self::Rejected(error) => write!(f, "not stored: {error}"),
            Self::Unknown(error) => write!(f, "may be stored: {error}"),
        }
    }
}

impl PushAttempt {
    /// Returns the ack level that was reached, or `None` if the push was not acknowledged.
    pub fn reached(&self) -> Option<AckLevel> {
        match &self.outcome {
            PushOutcome::Acked(acked) => Some(acked.reached),
            PushOutcome::InFlight | PushOutcome::Rejected(_) | PushOutcome::Unknown(_) => None,
        }
    }

    /// Returns whether the push was acknowledged at LOCAL or above, and so must never be lost.
    pub fn is_durable(&self) -> bool {
        self.reached() >= Some(AckLevel::Local)
    }
}

/// The first observation of a message under an ID.
#[derive(Clone, Debug)]
pub struct Sighting {
    /// The message that was observed.
    pub message: MessageNumber,
    /// When it was observed.
    pub at: Duration,
    /// A description of the response that contained it.
    pub by: String,
    /// The stores that had the message at that time, except learners.
    pub copies: Copies,
    /// The entries of `copies` whose disk was destroyed, each with the time after which it must not count.
    pub destroyed: Vec<(StoreIndex, Duration)>,
}

/// The observations of all clients of one subscription.
#[derive(Clone, Debug, Default)]
pub struct Subscription {
    /// When `Subscribe` first returned, and the initial position. `None` until then.
    pub began: Option<(Duration, u64)>,
    /// Whether the subscription starts at LATEST.
    pub late: bool,
    /// The time of the first delivery of each ID.
    pub delivered: BTreeMap<u64, Duration>,
    /// The time of the first delivery of each keyed message, by (key, ID).
    pub keyed: BTreeMap<(u64, u64), Duration>,
    /// The time when a client first started to acknowledge each ID.
    pub acknowledged: BTreeMap<u64, Duration>,
    /// The positions that the server has reported.
    pub positions: Vec<ReportedPosition>,
    /// The subscription's ack mode.
    pub mode: Mode,
    /// Maps each dead-lettered ID to its IDs in the dead-letter topic. There should be exactly one.
    pub dead_letters: BTreeMap<u64, BTreeSet<u64>>,
    /// The number of deliveries of each ID, across all clients.
    pub delivery_counts: BTreeMap<u64, u64>,
    /// The deliveries of keyed messages, in order of arrival.
    pub holds: Vec<KeyHold>,
}

/// The ack mode of a subscription.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// The next pop acknowledges the previous deliveries.
    #[default]
    OnNextPop,
    /// The client acknowledges each delivery explicitly.
    Explicit,
    /// Messages are acknowledged before delivery (at most once).
    Immediate,
}

/// A period during which a keyed message was outstanding at one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyHold {
    /// The fencing token of the dispatcher that delivered the message.
    pub dispatcher: u64,
    /// The number of the message's key.
    pub key: u64,
    /// The message ID.
    pub id: u64,
    /// The client ID.
    pub client: String,
    /// When the Pop started, which is a lower bound on the delivery time. `None` for a stream.
    pub requested_at: Option<Duration>,
    /// When the client received the message.
    pub from: Duration,
    /// The client definitely had the message until this time. It is never later than the ack deadline.
    pub until: Duration,
}

/// A subscription position that a server reported.
#[derive(Clone, Copy, Debug)]
pub struct ReportedPosition {
    /// When the client received it.
    pub at: Duration,
    /// The highest ID up to which everything was acknowledged.
    pub position: u64,
}

/// The (instance, generation) of a subscription, taken from its delivery tokens.
pub type Era = (u64, u64);

/// The observations of a subscription that is repeatedly rewound by seeks, or deleted and recreated.
#[derive(Clone, Debug, Default)]
pub struct RewoundSubscription {
    /// `true` if it is deleted and recreated at the first ID, and `false` if it is rewound by seeks.
    pub deleted: bool,
    /// When it was last created. `None` before that, and while a seek, deletion or creation makes its state
    /// unknown.
    pub stable_since: Option<Duration>,
    /// The initial position of each generation.
    pub bases: BTreeMap<u64, u64>,
    /// The time of the first delivery from each instance.
    pub instances: BTreeMap<u64, Duration>,
    /// The delivered IDs, by era.
    pub delivered: BTreeSet<(Era, u64)>,
    /// The time when a client first started to acknowledge each delivery.
    pub acknowledged: BTreeMap<(Era, u64), Duration>,
    /// The reported positions, each with its generation.
    pub positions: Vec<(u64, ReportedPosition)>,
}

impl RewoundSubscription {
    /// Returns the current generation and its initial position.
    pub fn last(&self) -> (u64, u64) {
        self.bases.last_key_value().map_or((0, 0), |(generation, base)| (*generation, *base))
    }

    /// Returns the `ids` that the current era still has to deliver. While the era is unknown, no delivery
    /// counts.
    pub fn undelivered(&self, ids: impl Iterator<Item = u64>) -> Vec<u64> {
        let (generation, base) = self.last();
        // A recreated subscription's instance is known only after a delivery that followed its creation.
        let newest = self.instances.last_key_value();
        let is_stable = self
            .stable_since
            .is_some_and(|since| newest.is_some_and(|(_, first)| !self.deleted || *first >= since));
        let era = (newest.map_or(0, |(instance, _)| *instance), generation);
        ids.filter(|id| *id > base && !(is_stable && self.delivered.contains(&(era, *id)))).collect()
    }
}

/// A fault that was injected into the cluster.
#[derive(Clone, Debug)]
pub struct Fault {
    /// The kind of fault.
    pub kind: FaultKind,
    /// When the fault started.
    pub from: Duration,
    /// When the fault ended, or `None` while it is active.
    pub until: Option<Duration>,
    /// The affected nodes, including the endpoints of affected links.
    pub nodes: BTreeSet<String>,
    /// The datacenters whose links to other datacenters were affected.
    pub datacenters: BTreeSet<String>,
}

impl Fault {
    /// Returns whether the fault was active at any time in `from..=until`.
    pub fn overlaps(&self, from: Duration, until: Duration) -> bool {
        self.from <= until && self.until.is_none_or(|end| end >= from)
    }

    /// Returns whether the fault affected a datacenter's links or any of its nodes.
    pub fn touches(&self, datacenter: &str) -> bool {
        self.datacenters.contains(datacenter) || self.nodes.iter().any(|node| node.starts_with(datacenter))
    }

    /// Returns whether the fault affected a node of `role`.
    pub fn involves(&self, role: Role) -> bool {
        self.nodes.iter().any(|node| node.contains(&format!("-{}-", role.as_str())))
    }

    /// Returns whether the fault affected a datacenter's push server or one of its stores.
    pub fn is_on_push_path_of(&self, datacenter: &str) -> bool {
        let is_on_it = |node: &String| {
            let rest = node.strip_prefix(datacenter).unwrap_or_default();
            rest.starts_with("-push-") || rest.starts_with("-message-store-")
        };
        self.nodes.iter().any(is_on_it)
    }
}

/// The result of a `GetReceipt` call.
#[derive(Clone, Copy, Debug)]
pub struct ResolvedReceipt {
    /// The message that the receipt belongs to.
    pub message: MessageNumber,
    /// The reported state.
    pub state: ReceiptState,
    /// The reported message ID, or 0 if there is none.
    pub id: u64,
    /// Index of the datacenter that served the call.
    pub datacenter: usize,
    /// The topic's IDs below this one were archived when the call returned.
    pub archived_below: u64,
}

impl ResolvedReceipt {
    /// Returns whether the response may stand for `id`. The cluster forgets the IDs of archived messages.
    pub fn matches(&self, id: u64) -> bool {
        self.id == id || (self.id == 0 && id < self.archived_below)
    }
}

/// The result of waiting for all messages to be ordered and delivered.
#[derive(Clone, Debug)]
pub struct LivenessResult {
    /// A description of the run's phase.
    pub when: String,
    /// How long the wait took.
    pub took: Duration,
    /// Messages that are acknowledged and on a live store, but were not seen with an ID.
    pub not_ordered: Vec<MessageNumber>,
    /// Each subscription that is behind, with the IDs that none of its clients received.
    pub not_delivered: Vec<(String, Vec<u64>)>,
}

/// A voter that was started on a copy of its directory.
#[derive(Clone, Debug)]
pub struct VoterRestore {
    /// Name of the voter.
    pub node: String,
    /// Whether the copy lacks writes that the peers have had time to record.
    pub is_stale: bool,
    /// How its quarantine ended.
    pub outcome: RestoreOutcome,
}

/// How the quarantine of a restored voter ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreOutcome {
    /// The voter exited.
    Stopped,
    /// The voter left its quarantine and rejoined its groups.
    Rejoined,
    /// The voter was still in quarantine at the timeout.
    StillQuarantined,
}

/// A read from a time between two pushes, made when all clocks are correct again.
#[derive(Clone, Copy, Debug)]
pub struct TimeRead {
    /// The ID of the first message that was pushed after that time.
    pub expected: u64,
    /// The first ID that the read returned.
    pub found: Option<u64>,
}

/// All observations of a run. This is the only input of the checkers.
#[derive(Clone, Debug, Default)]
pub struct RunRecord {
    /// The datacenters and stores of the cluster.
    pub deployment: Deployment,
    /// All pushes, indexed by message number.
    pub pushes: Vec<PushAttempt>,
    /// The messages of each push request that had more than one, in the request's order.
    pub requests: Vec<Vec<MessageNumber>>,
    /// The messages observed under each ID. More than one is a violation.
    pub sightings: BTreeMap<TopicMessageId, Vec<Sighting>>,
    /// The regular subscriptions, by topic index and consumer name.
    pub subscriptions: BTreeMap<(usize, String), Subscription>,
    /// The subscriptions that are rewound or recreated, by topic index and consumer name.
    pub replayed: BTreeMap<(usize, String), RewoundSubscription>,
    /// The injected faults, in start order.
    pub faults: Vec<Fault>,
    /// The time and receiving store of each index copy, and the number of copied records whose order the store had.
    pub index_copies: Vec<(Duration, String, u64)>,
    /// The receipts that were resolved at the end of the run.
    pub receipts: Vec<ResolvedReceipt>,
    /// Descriptions of the expired ranges reported for topics with long retention.
    pub expired: Vec<String>,
    /// Number of large payloads that were fetched completely.
    pub fetched: u64,
    /// Descriptions of received messages that match no push.
    pub unexpected: Vec<String>,
    /// The results of the liveness waits.
    pub settled: Vec<LivenessResult>,
    /// When the final reads began. A push that was never acknowledged can still get an ID afterwards.
    pub final_reads_from: Duration,
    /// The final read of each (datacenter, topic), as (ID, message) from ID 1 on.
    pub final_reads: BTreeMap<(usize, usize), Vec<(u64, MessageNumber)>>,
    /// The stores that have each message at the end of the run. A store has an archived one if its location has the object.
    pub final_copies: BTreeMap<MessageNumber, Copies>,
    /// The observations of the short-retention topic and the recreated topic.
    pub ephemeral: EphemeralTopics,
    /// The deletions and uses of the recreated topic.
    pub deletions: Deletions,
    /// The changes of the access policy, and the calls of principals.
    pub access: AccessHistory,
    /// The calls of the members of a consumer group.
    pub consumer_group: super::ConsumerGroupHistory,
    /// The writes to the compacted topic.
    pub key_writes: Vec<super::KeyWrite>,
    /// Kafka's transactions.
    pub transactions: super::TransactionHistory,
    /// The voters that were restored from a copy of their directory.
    pub voter_restores: Vec<VoterRestore>,
    /// The result of the read by time at the end of the run, or why it failed.
    pub time_read: Option<Result<TimeRead, String>>,
    /// Whether one voter's clock is ahead throughout the fault phase.
    pub is_voter_ahead: bool,
    /// The changes of the placement.
    pub changes: Changes,
    /// The messages that only a lost datacenter had when it was destroyed.
    pub lost_with_datacenter: BTreeSet<MessageNumber>,
    /// The buckets of the feature workloads' messages for which `lost_with_datacenter` is kept too.
    pub other_messages: BTreeMap<MessageNumber, Bucket>,
    /// The violations that the feature workloads have found.
    pub violations: Vec<Violation>,
    /// The features that the run has exercised.
    pub features: BTreeSet<Feature>,
    /// The current time, if the run has not finished. Checks then report only what later events cannot explain.
    pub unfinished_at: Option<Duration>,
}

impl RunRecord {
    /// Returns whether the directory of the node `name` has ever been replaced with an old copy.
    pub fn was_restored(&self, name: &str) -> bool {
        self.faults
            .iter()
            .any(|fault| fault.kind == FaultKind::DirectoryRestored && fault.nodes.contains(name))
    }

    /// Creates an empty record.
    pub fn new(deployment: Deployment) -> Self {
        Self { deployment, ..Self::default() }
    }

    /// Returns whether the run has finished.
    pub fn is_finished(&self) -> bool {
        self.unfinished_at.is_none()
    }

    /// Returns the push of `message`, if it is in this record.
    pub fn push(&self, message: MessageNumber) -> Option<&PushAttempt> {
        self.pushes.get(usize::try_from(message.0).ok()?)
    }

    pub(super) fn push_mut(&mut self, message: MessageNumber) -> &mut PushAttempt {
        &mut self.pushes[usize::try_from(message.0).expect("the index fits in usize")]
    }

    /// Returns whether `message` was acknowledged at LOCAL or above, and the operator has not accepted its loss.
    pub fn must_survive(&self, message: MessageNumber) -> bool {
        self.push(message).is_some_and(PushAttempt::is_durable)
            && !self.lost_with_datacenter.contains(&message)
    }

    /// Returns all messages with their pushes, in start order.
    pub fn messages(&self) -> impl Iterator<Item = (MessageNumber, &PushAttempt)> {
        (0..).map(MessageNumber).zip(&self.pushes)
    }

    /// Groups the messages that have a producer by (topic, producer ID and sequence number).
    pub fn by_dedup_key(&self) -> BTreeMap<(usize, ProducerSeq), Vec<MessageNumber>> {
        let mut names: BTreeMap<_, Vec<MessageNumber>> = BTreeMap::new();
        for (message, push) in self.messages() {
            if let Some(producer_seq) = push.producer_seq {
                names.entry((push.topic, producer_seq)).or_default().push(message);
            }
        }
        names
    }

    /// Returns the messages that have an ID or are duplicates of a message that has one.
    pub fn ordered(&self) -> BTreeSet<MessageNumber> {
        let mut ordered: BTreeSet<MessageNumber> = self.ids().into_keys().collect();
        for messages in self.by_dedup_key().into_values() {
            if messages.iter().any(|message| ordered.contains(message)) {
                ordered.extend(messages);
            }
        }
        ordered
    }

    /// Returns the observed IDs of each message. There should be exactly one.
    pub fn ids(&self) -> BTreeMap<MessageNumber, Vec<u64>> {
        let mut ids: BTreeMap<MessageNumber, Vec<u64>> = BTreeMap::new();
        for (name, sightings) in &self.sightings {
            sightings.iter().for_each(|seen| ids.entry(seen.message).or_default().push(name.id));
        }
        ids
    }
}
