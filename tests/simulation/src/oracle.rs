//! The oracle records what clients observed, and what was on the simulated disks at that moment.
//!
//! Only responses that reached a client count. If a push times out, or fails without a "not stored"
//! guarantee, its outcome is unknown and its message may or may not appear. The checkers in `check` use only
//! this record.

mod archive;
mod disks;
mod ephemeral;
mod histories;
mod placements;
mod record;
mod results;
mod transactions;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use trunkline_api::Status;
use trunkline_api::status::{is_not_stored, reason_of};
use trunkline_api::v1::{AckLevel, PushResult, ReceivedMessage};
use trunkline_placement::{BucketRole, holders};
use trunkline_types::{Bucket, ClusterMap, MutexExt as _, ProducerSeq, Role};

pub(crate) use archive::GroupCopies;
pub use archive::{Archive, CommittedObjects, CommittedPartition};
pub use disks::{Copies, Disks, StoreIndex, deleted_data, leftovers};
pub use ephemeral::{EphemeralPush, EphemeralRetry, EphemeralTopics};
pub use histories::{
    AccessCall, AccessHistory, Commit, CommitOutcome, ConsumerGroupHistory, Decision, Deletion, Deletions,
    GenerationSeen, KeyWrite, OffsetRead, Tenant, TopicUse,
};
pub use placements::{Changes, Deployment, MissingCopies, Period, Redundancy};
pub use record::{
    Acked, Era, Fault, KeyHold, LivenessResult, MessageNumber, Mode, PUBLISHER_ABORTED, PushAttempt,
    PushOutcome, ReportedPosition, ResolvedReceipt, RestoreOutcome, RewoundSubscription, RunRecord, Sighting,
    Subscription, TimeRead, TopicMessageId, VoterRestore,
};
pub use results::{Feature, Violation};
pub use transactions::{
    StableOffsetRead, TRANSACTION_RECORDS, Transaction, TransactionCommit, TransactionHistory,
};

use crate::simulation::World;

/// Number of digits of the message number at the start of each payload.
const DIGITS: usize = 10;
/// One in `KEYS` messages has no key. The others share `KEYS - 1` keys.
const KEYS: u64 = 5;

/// The handle through which clients record their observations. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Oracle {
    world: World,
    disks: Disks,
    archive: Option<Archive>,
    record: Arc<Mutex<RunRecord>>,
    /// The newest cluster map.
    maps: watch::Receiver<Arc<ClusterMap>>,
    /// The bucket of each regular topic.
    buckets: Vec<Bucket>,
}

/// The parameters of a push of one message.
#[derive(Clone, Debug)]
pub struct PushParams {
    /// Index of the push server's datacenter.
    pub datacenter: usize,
    /// Index of the topic in the plan.
    pub topic: usize,
    /// Name of the publisher.
    pub publisher: String,
    /// The publisher's stream number, or `None` for a unary push.
    pub stream: Option<u64>,
    /// The requested ack level.
    pub level: AckLevel,
    /// The producer ID and sequence number, if any.
    pub producer_seq: Option<ProducerSeq>,
    /// Whether the publisher pushes through any datacenter, out of order and repeatedly.
    pub roams: bool,
}

impl Oracle {
    /// Creates an oracle with an empty record. `buckets` has the bucket of each regular topic.
    pub fn new(
        world: &World,
        deployment: Deployment,
        maps: watch::Receiver<Arc<ClusterMap>>,
        buckets: Vec<Bucket>,
    ) -> Self {
        let record = Arc::new(Mutex::new(RunRecord::new(deployment)));
        Self { world: world.clone(), disks: Disks::default(), archive: None, record, maps, buckets }
    }

    /// Adds the observer of the archive, if the cluster has locations.
    #[must_use]
    pub fn with_archive(self, archive: Option<Archive>) -> Self {
        Self { archive, ..self }
    }

    /// Returns the bucket of a regular topic.
    pub fn bucket(&self, topic: usize) -> Bucket {
        self.buckets[topic]
    }

    /// Returns the stores on which `message` has become durable, except the learners of its bucket, whose copies a
    /// cancellation would delete.
    pub fn counted_copies(&self, record: &RunRecord, message: MessageNumber) -> Copies {
        let (mut copies, map) = (self.disks.copies(message), self.maps.borrow().clone());
        let bucket = record.push(message).map(|push| self.bucket(push.topic));
        let bucket = bucket.or_else(|| record.other_messages.get(&message).copied());
        if let Some(bucket) = bucket.filter(|_| map.change.is_some()) {
            for (store, role) in holders(&map, bucket) {
                if role == BucketRole::Learner {
                    copies.0.retain(|copy| Some(*copy) != record.deployment.store_index(store));
                }
            }
        }
        copies
    }

    /// Returns the simulated time since the start of the run.
    pub fn now(&self) -> Duration {
        self.world.network.elapsed()
    }

    /// Calls `f` with exclusive access to the record.
    pub fn with<T>(&self, f: impl FnOnce(&mut RunRecord) -> T) -> T {
        let mut record = self.record.locked();
        record.violations.extend(self.archive.iter().flat_map(Archive::take_violations));
        f(&mut record)
    }

    /// Records the start of a push and returns the new message's number.
    pub fn start_push(&self, params: &PushParams) -> MessageNumber {
        let mut record = self.record.locked();
        let number = record.pushes.len() as u64;
        record.pushes.push(PushAttempt {
            topic: params.topic,
            datacenter: params.datacenter,
            publisher: params.publisher.clone(),
            stream: params.stream,
            level: params.level,
            producer_seq: params.producer_seq,
            roams: params.roams,
            sent: self.now(),
            ended: None,
            outcome: PushOutcome::InFlight,
        });
        MessageNumber(number)
    }

    /// Records that these messages are sent in one request, in this order.
    pub fn record_request(&self, messages: &[MessageNumber]) {
        if messages.len() > 1 {
            self.record.locked().requests.push(messages.to_vec());
        }
    }

    /// Records the result that a push server returned for `message`, which has `offset` among the result's messages.
    pub fn record_result(&self, message: MessageNumber, result: &PushResult, offset: u32) {
        let reached =
            if result.error.is_some() { result.reached() } else { AckLevel::None.max(result.reached()) };
        let id = (result.message_id != 0).then(|| result.message_id + u64::from(offset));
        let outcome = match &result.error {
            Some(error) if reached < AckLevel::Local => failure(&trunkline_api::status::from_message(error)),
            _ => PushOutcome::Acked(Acked {
                reached,
                id,
                receipt: result.receipt.clone(),
                receipt_offset: offset,
                copies: if result.duplicate {
                    self.copies_of_original(message)
                } else {
                    self.counted_copies(&self.record.locked(), message)
                },
                duplicate: result.duplicate,
            }),
        };
        let topic = self.end(message, outcome);
        if let Some(id) = id.filter(|_| !result.duplicate) {
            self.record_id(topic, id, message, "a push result");
        }
    }

    /// Returns the copies of the best-replicated message among those with the same deduplication key as
    /// `message`.
    fn copies_of_original(&self, message: MessageNumber) -> Copies {
        let record = self.record.locked();
        let dedup_key = record
            .push(message)
            .and_then(|push| push.producer_seq.map(|producer_seq| (push.topic, producer_seq)));
        let same =
            dedup_key.and_then(|dedup_key| record.by_dedup_key().remove(&dedup_key)).unwrap_or_default();
        let copies = same.into_iter().map(|same| self.counted_copies(&record, same));
        copies.max_by_key(|copies| (copies.datacenters(), copies.stores())).unwrap_or_default()
    }

    /// Records that the call or stream carrying `message` failed.
    pub fn record_failure(&self, message: MessageNumber, status: &Status) {
        self.end(message, failure(status));
    }

    fn end(&self, message: MessageNumber, outcome: PushOutcome) -> usize {
        let now = self.now();
        let mut record = self.record.locked();
        let push = record.push_mut(message);
        (push.ended, push.outcome) = (Some(now), outcome);
        let line = format!("{} {message} to {}: {}", push.publisher, push.topic, push.outcome);
        let topic = push.topic;
        drop(record);
        self.world.log(line);
        topic
    }

    /// Records that a client saw `message` under `id`. `by` describes the source for violation messages.
    pub fn record_id(&self, topic: usize, id: u64, message: MessageNumber, by: &str) {
        let mut record = self.record.locked();
        let name = TopicMessageId { topic, id };
        if record.sightings.get(&name).into_iter().flatten().all(|sighting| sighting.message != message) {
            let (copies, destroyed) = (self.counted_copies(&record, message), self.disks.destroyed(message));
            let sighting = Sighting { message, at: self.now(), by: by.to_owned(), copies, destroyed };
            record.sightings.entry(name).or_default().push(sighting);
        }
    }

    /// Records a message from a Pop or Read response, or an unexpected message if its content is not valid.
    pub fn record_received(&self, topic: usize, received: &ReceivedMessage, by: &str) {
        match MessageNumber::of_received(received) {
            Some(message) => self.record_id(topic, received.message_id, message, by),
            None => self
                .record
                .locked()
                .unexpected
                .push(format!("topic {topic}, ID {}: {by}", received.message_id)),
        }
    }

    /// Returns the ID after the last one that `topic` has archived so far, or 0 if there is none.
    pub fn archived_below(&self, topic: &str) -> u64 {
        let below =
            |archive: &Archive| archive.committed(|committed| Some(committed.find(topic)?.1.state.below.0));
        self.archive.as_ref().and_then(below).unwrap_or(0)
    }

    /// Returns the observer of the stores' disks.
    pub fn disks(&self) -> &Disks {
        &self.disks
    }

    /// Returns the observer of the archive, or `None` if the cluster has no locations.
    pub fn archive(&self) -> Option<&Archive> {
        self.archive.as_ref()
    }

    /// Scans the disks, and returns the messages that a current store has. It leaves out restored stores, which may have to
    /// keep a bucket that they no longer follow (I10).
    pub async fn messages_on_disk(&self) -> BTreeSet<MessageNumber> {
        let copies = self.disks.read().await;
        let map = self.maps.borrow().clone();
        let stores: Vec<_> = self.with(|record| {
            let stores = map.nodes_of(Role::MessageStore).filter(|store| !record.was_restored(&store.name));
            stores.filter_map(|store| record.deployment.store_index(store)).collect()
        });
        let stored =
            copies.into_iter().filter(|(_, copies)| copies.0.iter().any(|copy| stores.contains(copy)));
        stored.map(|(message, _)| message).collect()
    }
}

fn failure(status: &Status) -> PushOutcome {
    let reason =
        format!("{:?} {}", status.code(), reason_of(status).unwrap_or_else(|| status.message().to_owned()));
    if is_not_stored(status) { PushOutcome::Rejected(reason) } else { PushOutcome::Unknown(reason) }
}

impl MessageNumber {
    /// Returns the key for a large message. The key carries the message number because the payload is stored
    /// separately.
    pub fn key(self) -> String {
        format!("large {}", self.0)
    }

    pub(crate) fn of_key(key: &str) -> Option<Self> {
        key.strip_prefix("large ")?.parse().ok().map(Self)
    }

    /// Extracts the message number from a Pop or Read result. Returns `None` if the content is not valid.
    pub fn of_received(received: &ReceivedMessage) -> Option<Self> {
        let message = received.message.as_ref()?;
        if received.large.is_some() { Self::of_key(&message.key) } else { number_of(&message.payload) }
    }
}

/// Returns a payload of at least `bytes` bytes that encodes the message number.
pub fn payload(message: MessageNumber, bytes: usize) -> Vec<u8> {
    let mut payload = format!("{:0DIGITS$} ", message.0).into_bytes();
    payload.resize(bytes.max(payload.len()), filler(message));
    payload
}

/// Returns the number of a message's key, or `None` if it has no key.
pub fn key_of(message: MessageNumber) -> Option<u64> {
    Some(message.0 % KEYS).filter(|&key| key > 0)
}

/// Returns the byte that pads a message's payload.
fn filler(message: MessageNumber) -> u8 {
    u8::try_from(message.0 % 251).unwrap_or(0)
}

/// Returns the message that a payload belongs to, or `None` if the payload is corrupt.
pub fn number_of(body: &[u8]) -> Option<MessageNumber> {
    let (digits, rest) = body.split_at_checked(DIGITS)?;
    let (b' ', rest) = rest.split_first()? else { return None };
    let number = digits
        .iter()
        .try_fold(0, |number, digit| digit.is_ascii_digit().then(|| number * 10 + u64::from(digit - b'0')))?;
    let filler = [filler(MessageNumber(number)); 256];
    rest.chunks(filler.len()).all(|part| part == &filler[..part.len()]).then_some(MessageNumber(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_encodes_number_and_detects_corruption() {
        let mut body = payload(MessageNumber(77), 40);
        assert_eq!((number_of(&body), body.len()), (Some(MessageNumber(77)), 40));
        body[30] ^= 1;
        assert_eq!(number_of(&body), None);
        for other in [&b"other"[..], b"0000000077", b"+000000077 ", b"0000000077x"] {
            assert_eq!(number_of(other), None);
        }
    }
}
