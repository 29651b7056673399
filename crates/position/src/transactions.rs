//! The transactional IDs of which a position group is the transaction coordinator (ADR 46).
//!
//! [`Transactions::decide`] has the rules. A voter calls it when a request arrives, which gives the request its stamp. Every voter
//! calls it again when it applies the entry, and only that decision counts. [`Timers`] covers the producers that have stopped.

mod change;
mod producer;
#[cfg(test)]
mod tests;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use minicbor::{Decode, Encode};
use trunkline_api::v1::{CoordinatorBoundary, TransactionError};
use trunkline_types::ProducerOwner;
use trunkline_types::access::NamePattern;
use trunkline_types::transactions::TransactionNumber;

use super::usage::{NO_OWNER, Usage};
pub use change::{Action, Change, Decision, Epoch, Outcome, Targets};
pub use producer::Producer;
use producer::rejected;
pub use timers::{Step, Timers};

/// All transactional IDs of one position group.
#[derive(Debug, Default)]
pub struct Transactions {
    producers: BTreeMap<Arc<str>, Producer>,
    last_index: u64,
    /// No commit has a higher Raft index. It is not in snapshots, so it can differ between voters.
    last_commit_index: u64,
    // The other fields are derived from `producers`.
    active: BTreeSet<Arc<str>>,
    /// The others, by owner, by whether they were reused, and then from the oldest to the newest.
    inactive: BTreeSet<(u64, bool, TransactionNumber, Arc<str>)>,
    usage: Usage,
}

/// The stored form of [`Transactions`]. The producers are borrowed for encoding.
#[derive(Encode, Decode)]
pub(super) struct Snapshot<P = Vec<Producer>> {
    #[n(0)]
    last_index: u64,
    #[n(1)]
    producers: P,
}

impl Transactions {
    /// Returns the number of transactional IDs.
    pub fn count(&self) -> usize {
        self.producers.len()
    }

    /// Returns the Raft index of the latest change, or 0.
    pub fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Returns which transactions have ended. Its time is linear in the number of transactional IDs.
    pub fn boundary(&self) -> CoordinatorBoundary {
        let mut unfinished =
            Vec::from_iter(self.producers.values().map(|producer| producer.number().index()));
        unfinished.sort_unstable();
        let mut previous = 0;
        for index in &mut unfinished {
            let difference = *index - previous;
            previous = std::mem::replace(index, difference);
        }
        CoordinatorBoundary {
            last_index: self.last_index,
            last_commit_index: self.last_commit_index,
            unfinished,
        }
    }

    /// Returns the state of a transactional ID, if it exists.
    pub fn find(&self, name: &str) -> Option<&Producer> {
        self.producers.get(name)
    }

    /// Returns the transactional IDs that have an open transaction or participants.
    pub fn active(&self) -> impl Iterator<Item = &Producer> {
        self.active.iter().filter_map(|name| self.find(name))
    }

    /// Returns the transactional IDs that match `pattern` and come after `after`, in bytewise order.
    pub fn scan<'a>(&'a self, pattern: NamePattern, after: &'a str) -> impl Iterator<Item = &'a Producer> {
        let prefix = pattern.prefix.as_str();
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let producers = self.producers.range::<str, _>((start, Bound::Unbounded));
        producers.map(|(_, producer)| producer).take_while(move |producer| pattern.matches(producer.name()))
    }

    /// Returns what `change` would do to the current state.
    pub fn decide(&self, change: &Change) -> Decision {
        let decision = match (self.find(&change.transactional_id), &change.action) {
            (Some(producer), _) => producer.decide(change),
            (None, Action::Init { .. }) => Decision::Write(TransactionNumber::default()),
            (None, _) => rejected(TransactionError::UnknownProducer),
        };
        match decision {
            Decision::Write(_) if self.evictions(change).is_none() => Decision::Answer(Outcome::Full),
            other => other,
        }
    }

    pub(super) fn apply(&mut self, index: u64, hour: u64, change: Change) -> Outcome {
        match self.decide(&change) {
            Decision::Answer(outcome) => return outcome,
            Decision::Write(stamp) if stamp == change.stamp => {}
            Decision::Added(stamp) if stamp == change.stamp => {
                return Outcome::Done(self.producers[change.transactional_id.as_str()].epoch());
            }
            _ => return Outcome::Conflict,
        }
        self.last_index = index;
        if matches!(change.action, Action::End { commit: true, .. }) {
            self.last_commit_index = index;
        }
        for name in self.evictions(&change).unwrap_or_default() {
            self.take(&name);
        }
        let (name, next) = (&change.transactional_id, TransactionNumber::new(change.coordinator, index));
        let mut producer = self.take(name).unwrap_or_else(|| Producer::new(name.clone(), next));
        producer.write(change, next, hour);
        let outcome = Outcome::Done(producer.epoch());
        self.put(producer);
        outcome
    }

    /// Fences every producer after a recovery, and raises its transaction number by `skipped` Raft indexes.
    pub(super) fn fence_producers(&mut self, index: u64, skipped: u64) {
        self.last_index = index;
        for name in Vec::from_iter(self.producers.keys().cloned()) {
            let mut producer = self.take(&name).expect("the name was listed above");
            let number = producer.number();
            producer.fence(TransactionNumber::new(number.coordinator(), number.index() + skipped));
            self.put(producer);
        }
    }

    /// Deletes the transactional IDs that have expired at the start of `hour`.
    pub(super) fn expire(&mut self, hour: u64) {
        let expired = self.producers.iter().filter(|(_, producer)| producer.has_expired(hour));
        for name in Vec::from_iter(expired.map(|(name, _)| name.clone())) {
            self.take(&name);
        }
    }

    /// Returns a value whose encoding is that of [`Snapshot`].
    pub(super) fn snapshot(&self) -> impl Encode<()> {
        Snapshot { last_index: self.last_index, producers: Vec::from_iter(self.producers.values()) }
    }

    pub(super) fn restore(Snapshot { last_index, producers }: Snapshot) -> Self {
        let mut restored = Self { last_index, last_commit_index: last_index, ..Self::default() };
        for producer in producers {
            restored.put(producer);
        }
        restored
    }

    /// Returns the transactional IDs of the same owner that must make room for `change`, or `None` if too few of them can.
    fn evictions(&self, change: &Change) -> Option<Vec<String>> {
        let (name, owner) = (change.transactional_id.as_str(), owner_key(change.owner));
        let (mut bytes, excess_ids) = match &change.action {
            Action::Init { ids_max, .. } if self.find(name).is_none_or(|old| old.owner() != change.owner) => {
                (Producer::idle_bytes(name), (self.usage.count(owner) + 1).saturating_sub(*ids_max))
            }
            Action::Add { targets, .. } => (targets.counted_bytes(), 0),
            _ => (0, 0),
        };
        // Flink uses each of its IDs once. Those go first, because the producer of a reused one may still run.
        let evictable =
            self.evictable(owner, false, change.now_ms).chain(self.evictable(owner, true, change.now_ms));
        let (mut others, mut evicted) = (evictable.filter(|other| other.name() != name), Vec::new());
        while (evicted.len() as u64) < excess_ids || !self.usage.has_room(owner, bytes) {
            let other = others.next()?;
            bytes = bytes.saturating_sub(other.counted_bytes());
            evicted.push(other.name().to_owned());
        }
        Some(evicted)
    }

    fn evictable(&self, owner: u64, is_reused: bool, now_ms: u64) -> impl Iterator<Item = &Producer> {
        let from = self.inactive.range((owner, is_reused, TransactionNumber(0), Arc::<str>::default())..);
        let entries = from.take_while(move |entry| (entry.0, entry.1) == (owner, is_reused));
        entries.map_while(move |entry| self.find(&entry.3).filter(|producer| producer.is_evictable(now_ms)))
    }

    fn take(&mut self, name: &str) -> Option<Producer> {
        let (name, producer) = self.producers.remove_entry(name)?;
        let owner = owner_key(producer.owner());
        self.usage.remove(owner, producer.counted_bytes());
        self.active.remove(&name);
        self.inactive.remove(&(owner, producer.is_reused(), producer.number(), name));
        Some(producer)
    }

    /// The reverse of [`Self::take`].
    fn put(&mut self, producer: Producer) {
        let (name, owner) = (Arc::<str>::from(producer.name()), owner_key(producer.owner()));
        self.usage.add(owner, producer.counted_bytes());
        if producer.is_active() {
            self.active.insert(name.clone());
        } else {
            self.inactive.insert((owner, producer.is_reused(), producer.number(), name.clone()));
        }
        self.producers.insert(name, producer);
    }
}

fn owner_key(owner: Option<ProducerOwner>) -> u64 {
    owner.map_or(NO_OWNER, |owner| u64::from(u32::from_be_bytes(owner.0)) + 1)
}
