//! The group's decisions on compaction (ADR 41): its bounds, the store that writes it, and the switch to its result.
//!
//! The messages that a compaction keeps are copied to the partition's compacted log, whose IDs are called *positions*. The
//! positions of the current compaction precede those of an unfinished one.

use trunkline_types::compaction::Compaction;
use trunkline_types::limits::PEER_NUMBER_MAX;
use trunkline_types::{MessageId, NodeId, TopicId};

use super::archive;
use super::entry::{
    CompactEntry, CompactionBounds, CompactionOutcome, CompactionStep, TrimPart, WrittenCopies,
};
use super::event::OrderEvent;
use super::retention::CompactionPolicy;
use super::topics::{CompactionState, Topic, TopicTable, Unfinished};

/// Another store may replace an unfinished compaction that has made no progress for this many milliseconds.
const TAKEOVER_AFTER_MS: u64 = 60_000;
/// The number of compactions that can be abandoned in a row before [`CompactionState::retry_at_ms`] delays the next one.
const PROMPT_RETRIES: u64 = 3;
/// The record numbers of a compaction start at its serial number, shifted left by this many bits.
const NUMBER_SHIFT: u32 = 32;
/// The highest serial number whose record numbers are valid producer sequence numbers.
const SERIAL_MAX: u64 = (1 << 31) - 2;

impl CompactionState {
    /// Returns `false` if a value from a snapshot could overflow.
    pub(super) fn is_in_range(&self) -> bool {
        self.serial <= SERIAL_MAX
    }

    /// Returns the retention time before which no store may begin. Abandoned copies that follow the current compaction stay
    /// until another one finishes. The delay therefore doubles with each attempt, which allows about 25 in a year.
    fn retry_at_ms(&self) -> u64 {
        let Some((current, last)) = self.current.zip(self.unfinished) else { return 0 };
        let attempts = self.serial.saturating_sub(self.finished_number >> NUMBER_SHIFT);
        match attempts.checked_sub(PROMPT_RETRIES + 1) {
            Some(doublings) if last.first_position > current.end_position => {
                last.active_ms.saturating_add(TAKEOVER_AFTER_MS << doublings.min(32))
            }
            _ => 0,
        }
    }

    /// Returns the number of `finishes` whose tombstones may be removed at `now_ms`.
    fn old_finishes(&self, policy: CompactionPolicy, now_ms: u64) -> usize {
        self.finishes.partition_point(|(_, at_ms)| at_ms.saturating_add(policy.tombstone_ms) <= now_ms)
    }

    /// Adds a finish. Of the earlier ones, keeps the last that is old enough and the one that will be so next. A tombstone
    /// thus stays at most twice as long as it must.
    fn record_finish(&mut self, below: MessageId, policy: CompactionPolicy, now_ms: u64) {
        if self.finishes.last().is_some_and(|(last, _)| *last >= below) {
            return;
        }
        let old = self.old_finishes(policy, now_ms);
        self.finishes.truncate(old + 1);
        self.finishes.drain(..old.saturating_sub(1));
        self.finishes.push((below, now_ms));
    }
}

impl Topic {
    /// Returns the bounds of a compaction that `store` begins at retention time `now_ms`, if every datacenter has the IDs
    /// below `replicated_below`.
    ///
    /// Returns `None` if the partition is not compacted, no message can be covered, another store is compacting it, or
    /// several attempts have failed recently. A compaction covers all archived messages, so it waits until they are old enough.
    pub fn plan_compaction(
        &self,
        store: NodeId,
        replicated_below: MessageId,
        now_ms: u64,
    ) -> Option<CompactionBounds> {
        let (policy, none) = (self.retention.compaction?, CompactionState::default());
        let state = self.compaction.as_deref().unwrap_or(&none);
        if now_ms < state.retry_at_ms() {
            return None;
        }
        let is_taken = state.unfinished.is_some_and(|other| {
            other.store != store && now_ms < other.active_ms.saturating_add(TAKEOVER_AFTER_MS)
        });
        let earliest = self.first_readable_id();
        let below = self.older_than(policy.lag_min_ms, now_ms).min(replicated_below);
        if is_taken || below <= earliest || below < self.earliest_id || state.serial == SERIAL_MAX {
            return None;
        }
        let old = &state.finishes[..state.old_finishes(policy, now_ms)];
        let tombstones_below = old.last().map_or(MessageId(0), |(below, _)| *below);
        let overdue_below = self.older_than(policy.lag_max_ms, now_ms);
        Some(CompactionBounds { earliest, below, tombstones_below, overdue_below })
    }

    /// Returns whether the compaction with this first record number is the one that finished last.
    pub(super) fn has_finished(&self, first_number: u64) -> bool {
        first_number > 0
            && self.compaction.as_ref().is_some_and(|state| state.finished_number == first_number)
    }
}

/// Applies a step at Raft index `index` and retention time `now_ms`.
pub(super) fn apply(
    topics: &mut TopicTable,
    index: u64,
    entry: &CompactEntry,
    now_ms: u64,
    events: &mut Vec<OrderEvent>,
) -> CompactionOutcome {
    let outcome = match entry.step {
        CompactionStep::Begin { store, .. } => begin(topics, index, entry, store, now_ms, events),
        CompactionStep::Finish(written) => finish(topics, entry.topic, written, now_ms, events),
    };
    outcome.unwrap_or(CompactionOutcome::Refused)
}

fn begin(
    topics: &mut TopicTable,
    index: u64,
    entry: &CompactEntry,
    store: NodeId,
    now_ms: u64,
    events: &mut Vec<OrderEvent>,
) -> Option<CompactionOutcome> {
    let partition = topics.get(entry.topic)?;
    let policy = partition.retention.compaction?;
    let bounds = partition.plan_compaction(store, entry.replicated_below, now_ms)?;
    topics.create_compacted_log(index, entry.topic, events);
    let first_position = topics.get(entry.topic.compacted_log())?.next_id;
    let state = state_mut(topics, entry.topic)?;
    state.serial += 1;
    let first_number = state.serial << NUMBER_SHIFT;
    state.unfinished =
        Some(Unfinished { store, bounds, policy, first_number, first_position, active_ms: now_ms });
    free_abandoned(topics, entry.topic);
    Some(CompactionOutcome::Begun { bounds, first_number })
}

/// **Invariant** (I10): the originals are trimmed only if exactly the records that the store has written have positions.
fn finish(
    topics: &mut TopicTable,
    topic: TopicId,
    written: WrittenCopies,
    now_ms: u64,
    events: &mut Vec<OrderEvent>,
) -> Option<CompactionOutcome> {
    let partition = topics.get(topic)?;
    if partition.has_finished(written.first_number) {
        return Some(CompactionOutcome::Finished);
    }
    let (policy, next) = (partition.retention.compaction?, finished_state(topics, topic, written)?);
    let state = state_mut(topics, topic)?;
    (state.current, state.unfinished, state.finished_number) = (Some(next), None, written.first_number);
    // A restored part can have a key's old value besides its tombstone. Its readers notice the removal of that tombstone only
    // if `tombstones_below` rises, which takes a compaction that covers further IDs.
    if next.below > next.tombstones_below {
        state.record_finish(next.below, policy, now_ms);
    }
    topics.get_mut(topic)?.ages.forget_below(next.earliest);
    events.push(OrderEvent::Compacted { topic, compaction: Some(next) });
    archive::remove_below(topics, topic, next.below, events);
    topics.drop_below(topic, next.below, events);
    topics.drop_below(topic.compacted_log(), next.first_position, events);
    Some(CompactionOutcome::Finished)
}

/// Returns the compaction that results from `written`, or `None` if that may not finish.
pub(super) fn finished_state(
    topics: &TopicTable,
    topic: TopicId,
    written: WrittenCopies,
) -> Option<Compaction> {
    let (partition, end_position) = (topics.get(topic)?, topics.get(topic.compacted_log())?.next_id);
    let Unfinished { bounds, policy, first_number, first_position, .. } =
        partition.compaction.as_ref()?.unfinished?;
    let (now, mut earliest) = (partition.retention.compaction?, partition.first_readable_id());
    let is_valid = first_number == written.first_number
        && written.count > 0
        && written.count == end_position.saturating_since(first_position)
        && earliest < bounds.below
        && now.lag_min_ms <= policy.lag_min_ms
        && now.tombstone_ms <= policy.tombstone_ms;
    if !is_valid {
        return None;
    }
    if written.bytes_limit > 0 && written.bytes_limit == partition.retention.bytes {
        earliest = written.excess_below.clamp(earliest, bounds.below - 1);
    }
    let removed_below = partition.compacted().map_or(MessageId(0), |previous| previous.tombstones_below);
    let tombstones_below = bounds.tombstones_below.max(removed_below);
    Some(Compaction { earliest, below: bounds.below, tombstones_below, first_position, end_position })
}

/// Gives a new partition the compacted part of a backup. A restore then fills its positions.
pub(super) fn restore(
    topics: &mut TopicTable,
    index: u64,
    topic: TopicId,
    compaction: Compaction,
    events: &mut Vec<OrderEvent>,
) {
    let is_valid = topics.get(topic).is_some_and(|partition| partition.next_id == compaction.below)
        && (MessageId::FIRST..compaction.below).contains(&compaction.earliest)
        && compaction.tombstones_below <= compaction.below
        && compaction.first_position == MessageId::FIRST
        && (2..=PEER_NUMBER_MAX).contains(&compaction.end_position.0);
    if is_valid {
        topics.create_compacted_log(index, topic, events);
        state_mut(topics, topic).expect("it was created above").current = Some(compaction);
        events.push(OrderEvent::Compacted { topic, compaction: Some(compaction) });
    }
}

/// Returns the number that a record needs to get the next position in the compacted log `log`, or `None` if no record can.
/// `is_restored` distinguishes the records of a restore from those of a compaction.
pub(super) fn next_number(topics: &TopicTable, log: TopicId, is_restored: bool) -> Option<u64> {
    let next = topics.get(log)?.next_id;
    let state = topics.get(log.base())?.compaction.as_ref()?;
    if is_restored {
        return state.current.filter(|current| next < current.end_position).map(|_| next.0);
    }
    let unfinished = state.unfinished?;
    unfinished.first_number.checked_add(next.saturating_since(unfinished.first_position))
}

/// Records that the compacted log `log` has got positions at `now_ms`.
pub(super) fn record_progress(topics: &mut TopicTable, log: TopicId, now_ms: u64) {
    let Some(partition) = topics.get_mut(log.base()) else { return };
    match partition.compaction.as_mut().and_then(|state| state.unfinished.as_mut()) {
        Some(unfinished) => unfinished.active_ms = now_ms,
        // The age of a restored message counts from its restore.
        None => partition.last_assigned_ms = now_ms,
    }
}

/// Expires the compacted messages below this ID. Their positions are trimmed once all have expired.
fn expire(topics: &mut TopicTable, topic: TopicId, below: MessageId, events: &mut Vec<OrderEvent>) {
    let Some(state) = state_mut(topics, topic) else { return };
    let Some(old) = state.current else { return };
    let compaction = (below < old.below).then_some(Compaction { earliest: below, ..old });
    state.current = compaction;
    events.push(OrderEvent::Compacted { topic, compaction });
    if compaction.is_none() {
        let log = topic.compacted_log();
        let end = topics.get(log).map_or(MessageId::FIRST, |log| log.next_id.min(old.end_position));
        topics.drop_below(log, end, events);
        free_abandoned(topics, topic);
    }
}

/// Ends the unfinished compaction of a partition that is no longer compacted.
pub(super) fn abandon(topics: &mut TopicTable, topic: TopicId) {
    if let Some(state) = state_mut(topics, topic) {
        state.unfinished = None;
        free_abandoned(topics, topic);
    }
}

/// Lets the leader trim the positions that precede those of the current and of the unfinished compaction.
fn free_abandoned(topics: &mut TopicTable, topic: TopicId) {
    let Some(state) = state_mut(topics, topic) else { return };
    let unfinished = state.unfinished.map(|unfinished| unfinished.first_position);
    let first_needed = state.current.map(|current| current.first_position).or(unfinished);
    if let Some(log) = topics.get_mut(topic.compacted_log()) {
        log.trim_below = first_needed.unwrap_or(log.next_id);
    }
}

fn state_mut(topics: &mut TopicTable, topic: TopicId) -> Option<&mut CompactionState> {
    topics.get_mut(topic)?.compaction.as_deref_mut()
}

/// Removes a topic's oldest messages, including compacted and archived ones, at retention time `retention_ms`. Adds no event if
/// the trim is rejected.
///
/// **Invariant** (I10): a message is trimmed by age only if it is old enough at that time. A trim is
/// rejected if it was proposed under other topic options or extends beyond the assigned IDs.
pub(super) fn trim(topics: &mut TopicTable, part: TrimPart, retention_ms: u64, events: &mut Vec<OrderEvent>) {
    let is_valid = |topic: &&mut Topic| {
        topic.config_index == part.config_index && topic.may_trim(part.below, retention_ms)
    };
    let Some(topic) = topics.get_mut(part.topic).filter(is_valid) else { return };
    topic.ages.forget_below(part.below);
    expire(topics, part.topic, part.below, events);
    archive::remove_below(topics, part.topic, part.below, events);
    topics.drop_below(part.topic, part.below, events);
}
