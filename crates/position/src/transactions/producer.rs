//! The state of one transactional ID, and the rules for changing it.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use trunkline_api::convert::timestamp;
use trunkline_api::gateway_v1::AddMode;
use trunkline_api::v1::{self, TransactionError, TransactionState};
use trunkline_types::limits::TRANSACTION_PARTITIONS_MAX;
use trunkline_types::transactions::{Advance, TransactionNumber, TransactionalProducer};
use trunkline_types::{GroupId, ProducerOwner};

use super::change::{Action, Change, Decision, Epoch, Outcome, Targets};

/// The highest epoch that Kafka's clients accept.
const EPOCH_MAX: i16 = i16::MAX - 1;
/// The counted size of a transactional ID, without its name and its targets.
const OVERHEAD_BYTES: usize = 256;
/// An unused transactional ID lasts this long, which is the default of Kafka's `transactional.id.expiration.ms`.
pub(super) const EXPIRY_HOURS: u64 = 7 * 24;
/// After this time without use, a transactional ID may make room for another one of its owner.
pub(super) const EVICTABLE_AFTER_MS: u64 = 15 * 60 * 1_000;

/// The committed state of a transactional ID.
#[derive(Debug, Default, Encode, Decode)]
pub struct Producer {
    #[n(0)]
    identity: TransactionalProducer,
    #[n(1)]
    principal: String,
    #[n(2)]
    timeout_ms: u32,
    /// The epoch before the current one, while its producer may not have learned of the change.
    #[n(3)]
    previous: Option<Epoch>,
    /// The number that the latest [`Action::Init`] has issued.
    #[n(4)]
    init: TransactionNumber,
    #[n(5)]
    latest: Latest,
    /// The groups that may have a slot. They stay across transactions, so that one entry there ends one and admits the next.
    #[n(6)]
    participants: BTreeSet<GroupId>,
    // These four are as in `Advance`.
    #[n(7)]
    key: TransactionNumber,
    #[n(8)]
    number: TransactionNumber,
    #[n(9)]
    committed: TransactionNumber,
    #[n(10)]
    admits: bool,
    /// Whether more than one transaction has been committed.
    #[n(11)]
    is_reused: bool,
    #[n(12)]
    written_ms: u64,
    #[n(13)]
    written_hour: u64,
    /// Whether the producer itself has ended the latest transaction. This only selects one of two errors, so snapshots omit it.
    #[cbor(skip)]
    has_ended_itself: bool,
}

/// The latest transaction since [`Action::Init`].
#[derive(Debug, Default, PartialEq, Eq, Encode, Decode)]
enum Latest {
    #[default]
    #[n(0)]
    None,
    #[n(1)]
    Open {
        #[n(0)]
        started_ms: u64,
        #[n(1)]
        targets: Targets,
    },
    #[n(2)]
    Ended {
        #[n(0)]
        commit: bool,
    },
}

impl Producer {
    /// Returns the state to which the first [`Action::Init`] is written. That entry issues `key`.
    pub(super) fn new(transactional_id: String, key: TransactionNumber) -> Self {
        let identity = TransactionalProducer { transactional_id, id: 0, epoch: EPOCH_MAX, owner: None };
        Self { identity, key, ..Self::default() }
    }

    /// Returns the transactional ID.
    pub fn name(&self) -> &str {
        &self.identity.transactional_id
    }

    /// Returns whether a transaction is open.
    pub fn is_open(&self) -> bool {
        self.targets().is_some()
    }

    /// Returns the start of the open transaction in Unix milliseconds, if it has added only consumer groups.
    pub fn without_topics_since_ms(&self) -> Option<u64> {
        match &self.latest {
            Latest::Open { started_ms, targets } if targets.topics.is_empty() => Some(*started_ms),
            _ => None,
        }
    }

    /// Returns the groups that need the result of each change.
    pub fn participants(&self) -> &BTreeSet<GroupId> {
        &self.participants
    }

    /// Returns the entry for the participants. `as_of` is [`super::Transactions::last_index`].
    pub fn advance(&self, as_of: u64) -> Advance {
        let Self { key, number, committed, admits, .. } = *self;
        Advance { key, number, committed, admits, as_of, producer: self.identity.clone() }
    }

    /// Describes the state for a listing.
    pub fn summary(&self, with_partitions: bool) -> v1::TransactionSummary {
        let (state, start_time) = match self.latest {
            Latest::None => (TransactionState::Empty, None),
            Latest::Open { started_ms, .. } => (TransactionState::Open, Some(timestamp::from_ms(started_ms))),
            Latest::Ended { commit: true } => (TransactionState::Committed, None),
            Latest::Ended { commit: false } => (TransactionState::Aborted, None),
        };
        let topics = self.targets().filter(|_| with_partitions).into_iter().flat_map(|all| &all.topics);
        let topics = topics.map(|(name, partitions)| v1::TopicPartitions {
            topic: name.as_str().to_owned(),
            partitions: partitions.iter().map(|partition| partition.get()).collect(),
        });
        v1::TransactionSummary {
            transactional_id: self.name().to_owned(),
            producer: Some(v1::ProducerEpoch { id: self.identity.id, epoch: self.identity.epoch.into() }),
            principal: self.principal.clone(),
            state: state.into(),
            timeout_ms: self.timeout_ms.cast_signed(),
            start_time,
            topics: topics.collect(),
        }
    }

    pub(super) fn epoch(&self) -> Epoch {
        (self.identity.id, self.identity.epoch)
    }

    pub(super) fn owner(&self) -> Option<ProducerOwner> {
        self.identity.owner
    }

    pub(super) fn number(&self) -> TransactionNumber {
        self.number
    }

    /// Returns whether there may be a transaction to abort or a slot to remove. Otherwise the state may be deleted.
    pub(super) fn is_active(&self) -> bool {
        self.admits || !self.participants.is_empty()
    }

    pub(super) fn is_reused(&self) -> bool {
        self.is_reused
    }

    pub(super) fn is_releasing(&self) -> bool {
        self.is_active() && !self.admits
    }

    pub(super) fn has_timed_out(&self, open_ms: u64) -> bool {
        self.is_open() && open_ms >= u64::from(self.timeout_ms)
    }

    pub(super) fn has_expired(&self, hour: u64) -> bool {
        !self.is_active() && hour.saturating_sub(self.written_hour) > EXPIRY_HOURS
    }

    /// A write far in the future counts as old, so that a wrong clock cannot stop all evictions.
    pub(super) fn is_evictable(&self, now_ms: u64) -> bool {
        now_ms.abs_diff(self.written_ms) >= EVICTABLE_AFTER_MS
    }

    pub(super) fn counted_bytes(&self) -> usize {
        Self::idle_bytes(self.name()) + self.targets().map_or(0, Targets::counted_bytes)
    }

    /// Returns the counted size of a transactional ID without an open transaction.
    pub(super) fn idle_bytes(name: &str) -> usize {
        OVERHEAD_BYTES + name.len()
    }

    fn targets(&self) -> Option<&Targets> {
        match &self.latest {
            Latest::Open { targets, .. } => Some(targets),
            _ => None,
        }
    }

    /// Decides on `change`, without regard to the limits that several transactional IDs share.
    pub(super) fn decide(&self, change: &Change) -> Decision {
        if let Some(other) = change.epoch.filter(|epoch| *epoch != self.epoch()) {
            return Decision::Answer(self.answer_other_epoch(other, change));
        }
        match &change.action {
            Action::Init { .. } => Decision::Write(self.init),
            // A slot admits only the records of the owner. Any principal with the grant may end the transaction, as in Kafka.
            // The owner is a short hash, which suffices because the grant authorizes a write.
            Action::Add { .. } if change.owner != self.owner() => rejected(TransactionError::Fenced),
            Action::Add { mode, targets } => self.decide_add(*mode, targets),
            Action::End { .. } | Action::Abort if self.is_open() => Decision::Write(self.number),
            // The client cannot know whether one of its failed writes will still open the transaction.
            Action::End { commit: false, bump_epoch: true } => Decision::Write(self.number),
            Action::End { commit, bump_epoch: false } if self.has_ended(*commit) => {
                Decision::Answer(Outcome::Done(self.epoch()))
            }
            Action::Release if !self.is_open() => Decision::Write(self.number),
            Action::Released if self.is_releasing() => Decision::Write(self.number),
            _ => rejected(TransactionError::InvalidState),
        }
    }

    fn has_ended(&self, commit: bool) -> bool {
        self.latest == Latest::Ended { commit }
    }

    fn answer_other_epoch(&self, other: Epoch, change: &Change) -> Outcome {
        let (is_previous, done) = (self.previous == Some(other), Outcome::Done(self.epoch()));
        Outcome::Rejected(match change.action {
            Action::Init { .. } if is_previous && change.owner == self.owner() => return done,
            Action::Init { .. } => TransactionError::Fenced,
            _ if !is_previous && other.0 != self.identity.id => TransactionError::UnknownProducer,
            _ if !is_previous || self.latest == Latest::None => TransactionError::Fenced,
            // Flink repeats a commit of protocol version 2 with a request of version 1.
            Action::End { commit, bump_epoch } if self.has_ended(commit) && (commit || bump_epoch) => {
                return done;
            }
            // Java's producer cannot recover from this error, so it must not get it because of a timeout or an operator.
            Action::End { bump_epoch: true, .. } if self.has_ended_itself || self.has_ended(true) => {
                TransactionError::InvalidState
            }
            _ if self.has_ended(false) => TransactionError::Aborted,
            _ => TransactionError::Fenced,
        })
    }

    fn decide_add(&self, mode: AddMode, targets: &Targets) -> Decision {
        let none = Targets::default();
        let added = self.targets().unwrap_or(&none);
        let missing = targets.difference(added);
        let is_admitted = self.is_open() && targets.groups.is_subset(&self.participants);
        match mode {
            AddMode::Implicit if is_admitted => Decision::Added(self.number),
            AddMode::Verify if is_admitted && missing == none => Decision::Added(self.number),
            AddMode::Verify => rejected(TransactionError::InvalidState),
            _ if added.partition_count() + missing.partition_count() > TRANSACTION_PARTITIONS_MAX => {
                Decision::Answer(Outcome::TooLarge)
            }
            // An explicit request is always written, because a voter that lags may still have the previous transaction.
            _ => Decision::Write(self.number),
        }
    }

    /// Makes a change for which the decision is [`Decision::Write`]. `next` is the number that its entry may issue.
    pub(super) fn write(&mut self, change: Change, next: TransactionNumber, hour: u64) {
        (self.written_ms, self.written_hour) = (change.now_ms, hour);
        match change.action {
            Action::Init { timeout_ms, principal, .. } => {
                self.bump_epoch(change.unused_producer_id);
                // Only the caller may repeat the call. A producer that it replaces must not recover.
                self.previous = change.epoch;
                (self.identity.owner, self.principal, self.timeout_ms) =
                    (change.owner, principal, timeout_ms);
                (self.init, self.number, self.latest) = (next, next, Latest::None);
            }
            Action::Add { targets, .. } => {
                self.participants.extend(&targets.groups);
                (self.admits, self.previous) = (true, None);
                match &mut self.latest {
                    Latest::Open { targets: added, .. } => added.extend(targets),
                    latest => *latest = Latest::Open { started_ms: change.now_ms, targets },
                }
            }
            Action::End { commit, bump_epoch } => {
                if commit {
                    self.is_reused = self.committed != TransactionNumber(0);
                    self.committed = self.number;
                }
                if bump_epoch {
                    self.bump_epoch(change.unused_producer_id);
                }
                (self.number, self.latest) = (next, Latest::Ended { commit });
                self.has_ended_itself = true;
            }
            Action::Abort => {
                self.bump_epoch(change.unused_producer_id);
                (self.number, self.latest) = (next, Latest::Ended { commit: false });
                self.has_ended_itself = false;
            }
            Action::Release => (self.number, self.admits) = (next, false),
            Action::Released => self.participants.clear(),
        }
    }

    /// Aborts the open transaction, and uses up the epochs. The next [`Action::Init`] thus issues a new producer ID, and never an
    /// epoch that lost datacenters may have issued.
    pub(super) fn fence(&mut self, next: TransactionNumber) {
        (self.identity.epoch, self.previous) = (EPOCH_MAX, None);
        (self.init, self.number, self.latest) = (next, next, Latest::None);
    }

    fn bump_epoch(&mut self, unused_producer_id: i64) {
        let (id, epoch) = self.epoch();
        self.previous = Some((id, epoch));
        (self.identity.id, self.identity.epoch) =
            if epoch < EPOCH_MAX { (id, epoch + 1) } else { (unused_producer_id, 0) };
    }
}

pub(super) fn rejected(error: TransactionError) -> Decision {
    Decision::Answer(Outcome::Rejected(error))
}
