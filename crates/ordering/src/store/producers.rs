//! Tracks which sequence numbers of each producer a store has seen. A number is *sequenced* once an order event has given
//! its message an ID. A primary also tracks the numbers that it has appended, but that have no ID yet.
//!
//! The ordering group decides which records are duplicates. The store uses this view to enforce the producer
//! limits and to flag known duplicates early.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use rustc_hash::FxHashMap;
use thiserror::Error;
use trunkline_types::access::{AccessPolicy, PrincipalName};
use trunkline_types::limits::{PRODUCER_RANGES_MAX, PRODUCERS_PER_PRINCIPAL_MAX, PRODUCERS_PER_STORE_MAX};
use trunkline_types::{Bucket, IntervalSet, ProducerId, ProducerOwner, ProducerSeq, TopicId};

use crate::group::Run;
use crate::limits::PRODUCERS_PER_TOPIC_MAX;

/// The number of producers that a store accepts from each principal, even if others have filled its table.
const PRODUCERS_PER_PRINCIPAL_RESERVED: u64 = 100;
/// A store with this many redrive producers rejects further ones, except for the first few of each topic. Redrives have no
/// principal, so the limit per principal does not stop them from filling the store's table.
const REDRIVE_PRODUCERS_MAX: u64 = 200_000;
/// This many ranges of sequence numbers need about as much memory as a producer, and count as one toward the limits
/// per store and per principal.
const RANGES_PER_PRODUCER: usize = 16;
const _: () = assert!(PRODUCERS_PER_PRINCIPAL_MAX + REDRIVE_PRODUCERS_MAX < PRODUCERS_PER_STORE_MAX / 2);
/// The number of a topic's producers without an owner that are exempt from `REDRIVE_PRODUCERS_MAX`.
const REDRIVE_PRODUCERS_RESERVED: u64 = 4;

/// The producer sequence numbers of one producer in one topic.
#[derive(Clone, Debug, Default)]
struct ProducerSequences {
    /// The producer sequence numbers that have a message ID, according to staged events.
    sequenced: IntervalSet,
    /// The producer sequence numbers that this process has appended and that have no message ID yet.
    appended: IntervalSet,
}

impl ProducerSequences {
    fn range_count(&self) -> usize {
        self.sequenced.range_count() + self.appended.range_count()
    }

    /// Returns the number of producers that this one counts as. It is at least 1.
    fn weight(&self) -> u64 {
        1 + (self.range_count() / RANGES_PER_PRODUCER) as u64
    }

    /// Returns whether `sequences` overlap a range or are next to one, so that they open no gap.
    fn touches(&self, sequences: Range<u64>) -> bool {
        let near = sequences.start - 1..sequences.end + 1;
        let touches = |set: &IntervalSet| set.gaps(near.clone()).next() != Some(near.clone());
        touches(&self.sequenced) || touches(&self.appended)
    }
}

/// The sums to which the limits apply. The owner `None` stands for all producers without a principal.
#[derive(Clone, Debug, Default)]
struct Counts {
    /// The [weight](ProducerSequences::weight) of all producers.
    total: u64,
    /// The weight of the producers of redrives.
    redrives: u64,
    /// The same in each topic.
    redrives_by_topic: BTreeMap<TopicId, u64>,
    /// The weight of each owner's producers.
    by_owner: BTreeMap<Option<ProducerOwner>, u64>,
    /// The number of each owner's producers in each topic.
    by_topic: BTreeMap<(TopicId, Option<ProducerOwner>), u64>,
}

impl Counts {
    /// Records that the weight of a producer has changed. A producer that is not tracked has the weight 0.
    fn update(&mut self, topic: TopicId, producer: &ProducerId, before: u64, after: u64) {
        fn adjust<K: Ord>(sums: &mut BTreeMap<K, u64>, key: K, before: u64, after: u64) {
            let sum = sums.remove(&key).unwrap_or(0) + after - before;
            if sum > 0 {
                sums.insert(key, sum);
            }
        }
        if before != after {
            self.total = self.total + after - before;
            if producer.is_redrive() {
                self.redrives = self.redrives + after - before;
                adjust(&mut self.redrives_by_topic, topic, before, after);
            }
            adjust(&mut self.by_owner, producer.owner(), before, after);
            adjust(&mut self.by_topic, (topic, producer.owner()), before.min(1), after.min(1));
        }
    }
}

/// A store's view of the producer sequence numbers that each producer has used in each topic. The store uses it to
/// enforce the limits on producers and to recognize duplicates early. The Raft group that assigns message IDs makes the
/// final decision on duplicates.
///
/// Delayed messages count for the topic to which they will be released, so a [delay log](crate#delays) has no producers
/// of its own.
#[derive(Clone, Debug, Default)]
pub struct ProducerTracker {
    topics: FxHashMap<TopicId, BTreeMap<ProducerId, ProducerSequences>>,
    counts: Counts,
    /// See [`AccessPolicy::producer_quotas`].
    quotas: BTreeMap<ProducerOwner, (PrincipalName, u64)>,
    /// See [`AccessPolicy::unnamed_producer_quota`].
    unnamed_quota: Option<u64>,
    /// The version of the policy from which the quotas come.
    policy_version: u64,
}

/// The limit on deduplication state that a push would exceed. The store rejects such a push. It cannot make room by
/// forgetting other pushes, because their duplicates would then go undetected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ProducerLimitError {
    /// The producer sequence numbers used so far already form the maximum number of disjoint ranges.
    #[error(
        "the producer's sequence numbers in this topic have reached the limit of {PRODUCER_RANGES_MAX} ranges: fill a \
         gap between them, or use a new producer ID"
    )]
    Ranges,
    /// The producer's principal has reached this limit of producers in the topic.
    #[error("the topic has reached its limit of {0} producers")]
    Topic(u64),
    /// The producer's principal has reached this limit of producers on the store.
    #[error(
        "this principal has reached its limit of {0} producers on a store: use a producer ID that has already pushed to \
         the topic, or see `trunkline quota set --producers`"
    )]
    Principal(u64),
    /// The store has reached this limit of producers.
    #[error("the store has reached its limit of {0} producers")]
    Store(u64),
    /// The store has reached its limit of producers for redrives.
    #[error(
        "the store has reached its limit of {REDRIVE_PRODUCERS_MAX} producers for redrives; retry after older ones have expired"
    )]
    Redrives,
}

impl ProducerTracker {
    /// Returns whether `topic` may have a redriven copy.
    pub fn has_redrives(&self, topic: TopicId) -> bool {
        self.counts.redrives_by_topic.contains_key(&topic)
    }

    fn get(&self, topic: TopicId, producer: &ProducerId) -> Option<&ProducerSequences> {
        self.topics.get(&topic.base())?.get(producer)
    }

    /// Calls `edit` with the state of a producer, which it adds if necessary, and updates the counts.
    fn edit<R>(
        &mut self,
        topic: TopicId,
        producer: ProducerId,
        edit: impl FnOnce(&mut ProducerSequences) -> R,
    ) -> R {
        let (before, state) = match self.topics.entry(topic.base()).or_default().entry(producer) {
            Entry::Occupied(entry) => (entry.get().weight(), entry.into_mut()),
            Entry::Vacant(entry) => (0, entry.insert(ProducerSequences::default())),
        };
        let result = edit(state);
        self.counts.update(topic.base(), &producer, before, state.weight());
        result
    }

    /// Returns the number of producers whose sequence numbers the store tracks. A producer counts once for each topic,
    /// and once more for every `RANGES_PER_PRODUCER` ranges of its sequence numbers.
    pub fn count(&self) -> u64 {
        self.counts.total
    }

    /// Adopts the limits on the producers of principals. A lower limit forgets no producer.
    pub fn apply_policy(&mut self, policy: &AccessPolicy) {
        if policy.version != self.policy_version {
            (self.quotas, self.policy_version) = (policy.producer_quotas(), policy.version);
            self.unnamed_quota = policy.unnamed_producer_quota();
        }
    }

    /// Returns the name of a principal, as far as the policy has it, and its limit on producers.
    fn quota(&self, owner: Option<ProducerOwner>) -> Option<(&str, u64)> {
        match self.quotas.get(&owner?) {
            Some((name, limit)) => Some((name.as_str(), *limit)),
            None => self.unnamed_quota.map(|limit| ("a principal without grants of its own", limit)),
        }
    }

    /// Returns the names of the principals that have used half of their quota, so that their new generated IDs are rejected.
    /// One entry stands for all that the policy does not name.
    pub fn principals_at_quota(&self) -> BTreeSet<&str> {
        let full = self.counts.by_owner.iter().filter_map(|(owner, count)| {
            let (name, limit) = self.quota(*owner)?;
            (*count >= limit / 2).then_some(name)
        });
        full.collect()
    }

    /// Notes that this store accepts a batch with these `runs`, unless that would exceed a limit on deduplication state.
    /// Returns the offsets of the records that are known to be duplicates, because a message with their key already has
    /// an ID.
    ///
    /// The limits are on producers per topic, per principal and per store, and on gaps between the numbers that one
    /// producer has used. A batch that adds nothing to [`Self::count`] passes the first three.
    ///
    /// # Errors
    /// Returns the [`ProducerLimitError`] for the limit that the batch would exceed. Nothing has changed then.
    pub fn try_append(&mut self, runs: &[Run]) -> Result<IntervalSet, ProducerLimitError> {
        let (mut duplicates, mut added, mut end) = (IntervalSet::new(), Vec::new(), 0);
        for run in runs {
            let offset = end;
            end += run.count;
            // Order events carry no reserved producer, so the store would never stop tracking its keys.
            let Some(first) = run.producer_seq.filter(|key| !key.producer.is_reserved()) else { continue };
            if let Err(error) = self.check_run(run.topic, &first, run.count) {
                for (topic, producer, sequences) in added {
                    self.remove_appended(topic, producer, sequences);
                }
                return Err(error);
            }
            duplicates.insert(offset..end);
            self.edit(run.topic, first.producer, |state| {
                for new in state.sequenced.gaps(first.sequence..first.sequence + run.count) {
                    duplicates.remove(new.start - first.sequence + offset..new.end - first.sequence + offset);
                    added
                        .extend(state.appended.gaps(new.clone()).map(|gap| (run.topic, first.producer, gap)));
                    state.appended.insert(new);
                }
            });
        }
        Ok(duplicates)
    }

    /// Stops tracking the appended sequence numbers of `runs`, for which no order event will name a producer.
    pub(super) fn release(&mut self, runs: &[Run]) {
        for run in runs {
            if let Some(first) = run.producer_seq {
                self.remove_appended(run.topic, first.producer, first.sequence..first.sequence + run.count);
            }
        }
    }

    /// Removes sequence numbers that were appended, and their producer if it has no others.
    fn remove_appended(&mut self, topic: TopicId, producer: ProducerId, sequences: Range<u64>) {
        let has_no_ids = self.edit(topic, producer, |state| {
            state.appended.remove(sequences);
            state.sequenced.is_empty()
        });
        if has_no_ids {
            self.forget(topic.base(), &producer);
        }
    }

    /// Checks `count` consecutive sequence numbers from `key` on against the limits.
    fn check_run(&self, topic: TopicId, key: &ProducerSeq, count: u64) -> Result<(), ProducerLimitError> {
        let owner = key.producer.owner();
        // Generated producer IDs get half of each limit, so that they cannot crowd out explicitly configured producers.
        let divisor: u64 = if key.producer.is_generated() { 2 } else { 1 };
        let mut is_reserved = false;
        if let Some(state) = self.get(topic, &key.producer) {
            let ranges = state.range_count();
            let has_room = ranges < PRODUCER_RANGES_MAX && !(ranges + 1).is_multiple_of(RANGES_PER_PRODUCER);
            if has_room || state.touches(key.sequence..key.sequence + count) {
                return Ok(());
            }
            if ranges >= PRODUCER_RANGES_MAX {
                return Err(ProducerLimitError::Ranges);
            }
        } else {
            let limit = PRODUCERS_PER_TOPIC_MAX as u64 / divisor;
            let in_topic = self.counts.by_topic.get(&(topic.base(), owner)).copied().unwrap_or(0);
            if in_topic >= limit {
                return Err(ProducerLimitError::Topic(limit));
            }
            is_reserved = in_topic < REDRIVE_PRODUCERS_RESERVED;
        }
        if key.producer.is_redrive() && self.counts.redrives >= REDRIVE_PRODUCERS_MAX && !is_reserved {
            return Err(ProducerLimitError::Redrives);
        }
        let owned = self.counts.by_owner.get(&owner).copied().unwrap_or(0);
        let quota = self.quota(owner).map(|(_, limit)| limit / divisor);
        if let Some(limit) = quota.filter(|limit| owned >= *limit) {
            return Err(ProducerLimitError::Principal(limit));
        }
        let limit = PRODUCERS_PER_STORE_MAX / divisor;
        // An identity group can have any number of members, so their reserves together need a limit too.
        let has_reserve =
            owned < PRODUCERS_PER_PRINCIPAL_RESERVED && self.counts.total < 2 * PRODUCERS_PER_STORE_MAX;
        if self.counts.total >= limit && !has_reserve {
            return Err(ProducerLimitError::Store(limit));
        }
        Ok(())
    }

    /// Returns `true` if this store has accepted pushes from `producer` that have neither got a message ID nor been
    /// discarded as duplicates yet.
    pub fn has_unsequenced(&self, topic: TopicId, producer: &ProducerId) -> bool {
        self.get(topic, producer).is_some_and(|state| !state.appended.is_empty())
    }

    /// Notes that the group has ordered `count` producer sequence numbers, starting at `first`, as new messages
    /// or as duplicates. Returns `true` if any of them was not known to be sequenced.
    pub(super) fn record_sequenced(&mut self, topic: TopicId, first: ProducerSeq, count: u64) -> bool {
        let range = first.sequence..first.sequence + count;
        self.edit(topic, first.producer, |state| {
            state.appended.remove(range.clone());
            state.sequenced.insert(range) > 0
        })
    }

    /// Returns the producer sequence numbers of `producer` that have message IDs in `topic`, or `None` if the
    /// producer is not tracked.
    pub fn sequences(&self, topic: TopicId, producer: &ProducerId) -> Option<&IntervalSet> {
        self.get(topic, producer).map(|state| &state.sequenced)
    }

    /// Returns the tracked producers of `topic`, each with its producer sequence numbers that have message IDs.
    pub fn of_topic(&self, topic: TopicId) -> impl Iterator<Item = (ProducerId, &IntervalSet)> + '_ {
        self.topics.get(&topic).into_iter().flatten().map(|(producer, state)| (*producer, &state.sequenced))
    }

    /// Drops the producer sequence numbers that have message IDs, because the group has forgotten the producer.
    /// Numbers that are still waiting for an ID are kept.
    pub(super) fn forget(&mut self, topic: TopicId, producer: &ProducerId) {
        let Some(producers) = self.topics.get_mut(&topic) else { return };
        let Some(state) = producers.get_mut(producer) else { return };
        let before = state.weight();
        state.sequenced = IntervalSet::new();
        let after = if state.appended.is_empty() { 0 } else { state.weight() };
        self.counts.update(topic, producer, before, after);
        if after == 0 {
            producers.remove(producer);
        }
        if producers.is_empty() {
            self.topics.remove(&topic);
        }
    }

    /// Calls [`ProducerTracker::forget`] for all producers of a topic, and returns their IDs.
    pub(super) fn forget_all(&mut self, topic: TopicId) -> Vec<ProducerId> {
        let producers = self.topics.get(&topic);
        let all: Vec<ProducerId> = producers.into_iter().flat_map(BTreeMap::keys).copied().collect();
        all.iter().for_each(|producer| self.forget(topic, producer));
        all
    }

    /// Removes all producers of a deleted topic.
    pub(super) fn delete(&mut self, topic: TopicId) {
        for (producer, state) in self.topics.remove(&topic).unwrap_or_default() {
            self.counts.update(topic, &producer, state.weight(), 0);
        }
    }

    /// Removes all producers of the topics in `buckets`.
    pub(super) fn drop_buckets(&mut self, buckets: &BTreeSet<Bucket>) {
        let dropped = self.topics.keys().copied().filter(|topic| buckets.contains(&topic.bucket()));
        for topic in Vec::from_iter(dropped) {
            self.delete(topic);
        }
    }

    /// Restores the set of producer sequence numbers of `producer` that already have message IDs in `topic`.
    /// `sequences` was read from disk or copied from another store, and replaces the tracked set.
    ///
    /// Any of these numbers that this store was tracking as appended and waiting for an ID stop counting as waiting.
    pub fn recover(&mut self, topic: TopicId, producer: ProducerId, sequences: IntervalSet) {
        self.edit(topic, producer, |state| {
            sequences.iter().for_each(|range| state.appended.remove(range));
            state.sequenced = sequences;
        });
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::access::{Principal, PrincipalQuota};
    use trunkline_types::limits::PRODUCERS_PER_PRINCIPAL_DEFAULT;

    use super::*;

    const TOPIC: TopicId = TopicId(1 << 16);
    const OTHER: TopicId = TopicId(2 << 16);

    fn key(producer: u64, sequence: u64) -> ProducerSeq {
        ProducerSeq { producer: ProducerId(u128::from(producer).to_be_bytes()), sequence }
    }

    impl ProducerTracker {
        fn check(&self, topic: TopicId, key: &ProducerSeq) -> Result<(), ProducerLimitError> {
            self.check_run(topic, key, 1)
        }

        /// Appends one record, and returns whether it is known to be a duplicate.
        fn record_appended(&mut self, topic: TopicId, key: &ProducerSeq) -> bool {
            !self.try_append(&[Run::single(topic, Some(*key))]).unwrap().is_empty()
        }
    }

    fn run(first: ProducerSeq, count: u64) -> Run {
        Run { count, ..Run::single(TOPIC, Some(first)) }
    }

    fn principal(name: &str) -> Principal {
        Principal::new(name.parse().unwrap(), false)
    }

    fn key_of(principal: &Principal, producer: u64, sequence: u64) -> ProducerSeq {
        ProducerSeq { producer: principal.scope_producer(key(producer, 1).producer), sequence }
    }

    /// Returns a tracker in which Alice and Bob each have this limit on producers.
    fn with_quota(producers: Option<u64>) -> ProducerTracker {
        let quota = PrincipalQuota { producers, ..PrincipalQuota::default() };
        let principal_quotas = ["alice", "bob"].map(|name| (principal(name).name().clone(), quota)).into();
        let mut tracker = ProducerTracker::default();
        tracker.apply_policy(&AccessPolicy { version: 1, principal_quotas, ..AccessPolicy::default() });
        tracker
    }

    /// Records the push if it passes the check.
    fn push(
        producers: &mut ProducerTracker,
        topic: TopicId,
        key: ProducerSeq,
    ) -> Result<(), ProducerLimitError> {
        producers.try_append(&[Run::single(topic, Some(key))])?;
        producers.record_sequenced(topic, key, 1);
        Ok(())
    }

    #[test]
    fn default_quota_spans_topics_and_spares_other_principals() {
        let (mut producers, alice, bob) = (with_quota(None), principal("alice"), principal("bob"));
        let pushed = 2 * PRODUCERS_PER_TOPIC_MAX as u64;
        let elsewhere = PRODUCERS_PER_PRINCIPAL_DEFAULT - pushed;
        producers.counts.update(TopicId(3 << 16), &key_of(&alice, 0, 1).producer, 0, elsewhere);
        for nth in 0..pushed {
            let topic = TopicId((1 + nth / PRODUCERS_PER_TOPIC_MAX as u64) << 16);
            push(&mut producers, topic, key_of(&alice, nth, 1)).unwrap();
        }
        let (empty, new) = (TopicId(99 << 16), key_of(&alice, u64::MAX, 1));
        let expected = Err(ProducerLimitError::Principal(PRODUCERS_PER_PRINCIPAL_DEFAULT));
        assert_eq!(producers.check(empty.delay_log(), &new), expected);
        assert_eq!(producers.check(TOPIC, &key_of(&alice, 0, 2)), Ok(()), "a known producer continues");
        assert_eq!(push(&mut producers, TOPIC, key_of(&bob, 0, 1)), Ok(()), "Alice has filled this topic");
        assert_eq!(Vec::from_iter(producers.principals_at_quota()), ["alice"]);
        producers.delete(OTHER);
        assert_eq!(producers.check(empty, &new), Ok(()));
    }

    #[test]
    fn gaps_and_generated_ids_count_toward_the_quota() {
        let (mut producers, alice) = (with_quota(Some(4)), principal("alice"));
        let generated = ProducerSeq { producer: alice.scope_producer(ProducerId([0xff; 16])), sequence: 1 };
        assert_eq!(producers.check(TOPIC, &generated), Ok(()));
        let odd = (0..1_000).map(|nth| key_of(&alice, 1, 2 * nth + 1));
        let accepted = odd.take_while(|key| push(&mut producers, TOPIC, *key).is_ok()).count();
        assert_eq!((accepted, producers.count()), (4 * RANGES_PER_PRODUCER - 1, 4));
        assert_eq!(producers.check(TOPIC, &generated), Err(ProducerLimitError::Principal(2)));
        assert_eq!(producers.check(TOPIC, &key_of(&alice, 1, 2)), Ok(()), "it closes a gap");
        producers.forget(TOPIC, &key_of(&alice, 1, 1).producer);
        assert_eq!((producers.count(), producers.principals_at_quota().len()), (0, 0));
    }

    #[test]
    fn members_of_identity_groups_have_the_default_quota() {
        let (mut producers, member) = (ProducerTracker::default(), principal("corp:carol"));
        let default_quota = PrincipalQuota { producers: Some(1), ..PrincipalQuota::default() };
        let grants = [("group:corp:ops".parse().unwrap(), BTreeSet::new())].into();
        producers.apply_policy(&AccessPolicy {
            version: 1,
            grants,
            default_quota,
            ..AccessPolicy::default()
        });
        push(&mut producers, TOPIC, key_of(&member, 1, 1)).unwrap();
        assert_eq!(producers.check(TOPIC, &key_of(&member, 2, 1)), Err(ProducerLimitError::Principal(1)));
        assert_eq!(producers.principals_at_quota().len(), 1);
        assert_eq!(push(&mut producers, TOPIC, key_of(&principal("corp:dave"), 1, 1)), Ok(()));

        producers.counts.update(OTHER, &key(1, 1).producer, 0, 2 * PRODUCERS_PER_STORE_MAX);
        let refused = producers.check(TOPIC, &key_of(&principal("corp:erin"), 1, 1));
        assert_eq!(refused, Err(ProducerLimitError::Store(PRODUCERS_PER_STORE_MAX)));
    }

    #[test]
    fn full_store_has_a_reserve_for_each_principal() {
        let (mut producers, alice) = (with_quota(None), principal("alice"));
        producers.counts.update(OTHER, &key(1, 1).producer, 0, PRODUCERS_PER_STORE_MAX);
        for nth in 0..PRODUCERS_PER_PRINCIPAL_RESERVED {
            push(&mut producers, TOPIC, key_of(&alice, nth, 1)).unwrap();
        }
        for key in [key_of(&alice, u64::MAX, 1), key(2, 1)] {
            assert_eq!(producers.check(TOPIC, &key), Err(ProducerLimitError::Store(PRODUCERS_PER_STORE_MAX)));
        }
    }

    #[test]
    fn redrives_cannot_fill_the_store() {
        let redrive = |nth: u8| {
            let mut id = *b"rdv-------------";
            id[15] = nth;
            ProducerSeq { producer: ProducerId(id), sequence: 1 }
        };
        let mut producers = ProducerTracker::default();
        producers.counts.update(OTHER, &redrive(0).producer, 0, REDRIVE_PRODUCERS_MAX);
        for nth in 0..4 {
            assert_eq!(push(&mut producers, TOPIC, redrive(nth)), Ok(()), "each topic has a reserve");
        }
        assert_eq!(producers.check(TOPIC, &redrive(4)), Err(ProducerLimitError::Redrives));
        assert_eq!(producers.check(TOPIC, &key(1, 1)), Ok(()));
    }

    #[test]
    fn only_events_reveal_duplicates() {
        let mut producers = ProducerTracker::default();
        assert!(!producers.record_appended(TOPIC, &key(1, 2)));
        assert!(!producers.record_appended(TOPIC, &key(1, 2)), "either record may be sequenced first");
        producers.record_sequenced(TOPIC, key(1, 1), 2);
        for (topic, producer_seq, duplicate) in [
            (TOPIC, key(1, 1), true),
            (TOPIC, key(1, 3), false),
            (TOPIC, key(2, 1), false),
            (OTHER, key(1, 1), false),
        ] {
            assert_eq!(
                producers.record_appended(topic, &producer_seq),
                duplicate,
                "{topic} {producer_seq:?}"
            );
        }
    }

    #[test]
    fn batch_reports_the_offsets_of_its_duplicates() {
        let mut producers = ProducerTracker::default();
        producers.record_sequenced(TOPIC, key(1, 1), 2);
        producers.record_sequenced(TOPIC, key(1, 5), 1);
        let runs = [Run::single(TOPIC, None), run(key(1, 1), 5), run(key(1, 2), 2)];
        assert_eq!(Vec::from_iter(producers.try_append(&runs).unwrap().iter()), [1..3, 5..7]);
    }

    #[test]
    fn rejected_batch_changes_nothing() {
        let (mut producers, alice) = (with_quota(Some(4)), principal("alice"));
        push(&mut producers, TOPIC, key_of(&alice, 0, 1)).unwrap();
        let runs = Vec::from_iter((0..5).map(|nth| run(key_of(&alice, nth, 2), 10)));
        assert_eq!(producers.try_append(&runs), Err(ProducerLimitError::Principal(4)));
        assert_eq!(producers.count(), 1);
        assert!(!producers.has_unsequenced(TOPIC, &key_of(&alice, 0, 1).producer));
        assert_eq!(producers.try_append(&runs[..4]), Ok(IntervalSet::new()));
    }

    #[test]
    fn range_limit_allows_filling_gaps() {
        let mut producers = ProducerTracker::default();
        let max = PRODUCER_RANGES_MAX as u64;
        for nth in 0..max {
            let odd = key(1, 2 * nth + 1);
            assert_eq!(producers.check(TOPIC, &odd), Ok(()));
            if nth % 2 == 0 {
                producers.record_appended(TOPIC, &odd);
            } else {
                producers.record_sequenced(TOPIC, odd, 1);
            }
        }
        for (sequence, expected) in [
            (1, Ok(())),
            (2, Ok(())),
            (2 * max, Ok(())),
            (2 * max + 1, Err(ProducerLimitError::Ranges)),
            (9 * max, Err(ProducerLimitError::Ranges)),
        ] {
            assert_eq!(producers.check(TOPIC, &key(1, sequence)), expected, "{sequence}");
        }
        assert_eq!(producers.check(TOPIC, &key(2, 9 * max)), Ok(()), "another producer");
        producers.record_sequenced(TOPIC, key(1, 1), 2 * max);
        assert_eq!(producers.check(TOPIC, &key(1, 9 * max)), Ok(()), "the gaps are filled");
        assert_eq!(producers.sequences(TOPIC, &key(1, 1).producer).map(IntervalSet::range_count), Some(1));
    }

    #[test]
    fn topic_limit_rejects_new_producers() {
        let mut producers = ProducerTracker::default();
        for nth in 0..PRODUCERS_PER_TOPIC_MAX as u64 {
            let first = key(nth, 1);
            assert_eq!(producers.check(TOPIC, &first), Ok(()));
            producers.record_sequenced(TOPIC, first, 1);
        }
        let next = key(u64::MAX, 1);
        assert_eq!(
            producers.check(TOPIC, &next),
            Err(ProducerLimitError::Topic(PRODUCERS_PER_TOPIC_MAX as u64))
        );
        assert_eq!((producers.check(TOPIC, &key(7, 2)), producers.check(OTHER, &next)), (Ok(()), Ok(())));
        producers.forget(TOPIC, &key(7, 1).producer);
        assert_eq!(
            (producers.check(TOPIC, &next), producers.count()),
            (Ok(()), PRODUCERS_PER_TOPIC_MAX as u64 - 1)
        );
        producers.delete(TOPIC);
        assert_eq!(producers.count(), 0);
    }

    #[test]
    fn generated_producers_get_half_the_limit() {
        let mut producers = ProducerTracker::default();
        let generated = |nth: u64| {
            let mut producer = [0xff; 16];
            producer[8..].copy_from_slice(&nth.to_be_bytes());
            ProducerSeq { producer: ProducerId(producer), sequence: 1 }
        };
        let half = PRODUCERS_PER_TOPIC_MAX as u64 / 2;
        for nth in 0..half {
            assert_eq!(producers.check(TOPIC, &generated(nth)), Ok(()));
            producers.record_appended(TOPIC, &generated(nth));
        }
        assert_eq!(producers.check(TOPIC, &generated(half)), Err(ProducerLimitError::Topic(half)));
        assert_eq!(producers.check(TOPIC, &key(7, 1)), Ok(()));
    }

    #[test]
    fn forget_keeps_unsequenced_records() {
        let mut producers = ProducerTracker::default();
        producers.record_sequenced(TOPIC, key(1, 1), 1);
        producers.record_appended(TOPIC, &key(1, 5));
        producers.forget(TOPIC, &key(1, 1).producer);
        assert_eq!(producers.count(), 1);
        assert!(!producers.record_appended(TOPIC, &key(1, 1)));
        producers.record_sequenced(TOPIC, key(1, 5), 1);
        producers.record_sequenced(TOPIC, key(1, 1), 1);
        producers.forget(TOPIC, &key(1, 1).producer);
        assert_eq!(producers.count(), 0);
    }
}
