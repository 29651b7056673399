//! The leader's once-per-second retention decisions.
//!
//! It trims messages that exceed their topic's retention, but only those that every datacenter has. It also
//! announces when the events that discarded records are durable in every datacenter.

use std::collections::BTreeMap;

use trunkline_types::TopicId;
use trunkline_types::limits::{POSITION_QUERIES_MAX, TRIM_TOPICS_CHECKED_MAX, TRIM_TOPICS_MAX};

use super::super::entry::{Entry, Trim, TrimPart};
use super::super::state::GroupState;
use super::super::topics::Topic;
use super::{EntryTime, InFlight, Leader, Proposal};

/// Ticks (seconds) after which a topic's acknowledged position is stale and must be queried again.
const ACKNOWLEDGED_TICKS_MAX: u64 = 15;
/// Minimum ticks between two `durable_everywhere` updates while records are still being discarded.
const DURABLE_EVERYWHERE_TICKS: u64 = 10;

/// The leader's state for retention, apart from the stores' progress reports.
#[derive(Clone, Debug, Default)]
pub(super) struct TrimState {
    ticks: u64,
    /// The topic at which the next round-robin check starts.
    next: TopicId,
    /// For topics that retain unacknowledged messages: the ID below which every subscription has acknowledged
    /// all messages, and the tick at which that was reported.
    acknowledged: BTreeMap<TopicId, (u64, u64)>,
    /// The last topic whose positions were queried. Topics are queried round-robin.
    last_queried: TopicId,
    /// The tick of the last `durable_everywhere` update.
    durable_everywhere_tick: u64,
}

impl Leader {
    /// Returns the trim that is due at `time`, if any. Call it once a second, after
    /// [`Leader::periodic_tasks`].
    pub fn propose_trim(&mut self, state: &GroupState, time: EntryTime) -> Option<Proposal> {
        self.trims.ticks += 1;
        let ticks = self.trims.ticks;
        self.trims.acknowledged.retain(|_, (_, reported_at)| ticks - *reported_at <= ACKNOWLEDGED_TICKS_MAX);
        if self.in_flight.values().any(|kind| matches!(kind, InFlight::Trim)) {
            return None;
        }
        let topics = self.trimmable_topics(state, time.retention_ms);
        let durable_everywhere = self.durable_everywhere_index(state);
        if topics.is_empty() && durable_everywhere == 0 {
            return None;
        }
        Some(self.proposal(Entry::Trim(Trim { time, durable_everywhere, topics }), InFlight::Trim))
    }

    /// Returns an entry that only commits `time`, if the committed time is stale. Without it, a restart would lose the
    /// retention time that has passed in an idle group.
    pub fn checkpoint_time(&mut self, state: &GroupState, time: EntryTime) -> Option<Proposal> {
        let is_due = !state.topics().is_empty() && time.needs_checkpoint(state.time());
        let is_free = !self.in_flight.values().any(|kind| matches!(kind, InFlight::Trim));
        (is_due && is_free)
            .then(|| self.proposal(Entry::Trim(Trim { time, ..Trim::default() }), InFlight::Trim))
    }

    /// Returns the topics whose subscription positions the caller must query: they exceed their retention age
    /// or size, but retain unacknowledged messages. If there are many, successive calls rotate through them.
    ///
    /// Each topic comes with its next message ID. The caller must cap the queried position at that ID,
    /// because a new subscription may be created before later IDs are assigned.
    pub fn topics_awaiting_acks(&mut self, state: &GroupState, retention_ms: u64) -> Vec<(TopicId, u64)> {
        let waits = |topic: &&Topic| {
            let excess_below =
                topic.older_than(topic.retention.age_ms, retention_ms).max(self.excess_below(topic));
            topic.retention.until_acknowledged_ms > 0 && excess_below > topic.earliest_id
        };
        let (topics, last_queried) = (state.topics(), self.trims.last_queried);
        let rotation = topics
            .iter_from(TopicId(last_queried.0 + 1))
            .chain(topics.iter().take_while(|t| t.id <= last_queried));
        let next: Vec<_> = rotation
            .filter(waits)
            .take(POSITION_QUERIES_MAX)
            .map(|topic| (topic.id, topic.next_id))
            .collect();
        self.trims.last_queried = next.last().map(|(topic, _)| *topic).unwrap_or_default();
        next
    }

    /// Records, for each topic, the ID below which every subscription has acknowledged all messages. The
    /// values must be fresh and must cover all position groups.
    pub fn record_acknowledged(&mut self, below: BTreeMap<TopicId, u64>) {
        let now = self.trims.ticks;
        self.trims.acknowledged.extend(below.into_iter().map(|(topic, below)| (topic, (below, now))));
    }

    fn trimmable_topics(&mut self, state: &GroupState, now_ms: u64) -> Vec<TrimPart> {
        let mut parts = Vec::new();
        let (mut checked, mut next) = (0, TopicId(0));
        for topic in state.topics().iter_from(self.trims.next) {
            checked += 1;
            if checked > TRIM_TOPICS_CHECKED_MAX || parts.len() >= TRIM_TOPICS_MAX {
                next = topic.id;
                break;
            }
            let below = self.trimmable_below(topic, now_ms);
            if below > topic.earliest_id {
                parts.push(TrimPart { topic: topic.id, config_index: topic.config_index, below });
            }
        }
        if next == TopicId(0) {
            // The round is complete, so drop the reported progress of deleted topics.
            self.sessions.forget_topics(|topic| state.topics().get(topic).is_some());
        }
        self.trims.next = next;
        parts
    }

    /// Returns the ID below which the topic's messages may be trimmed now.
    fn trimmable_below(&self, topic: &Topic, now_ms: u64) -> u64 {
        let acknowledged = self.trims.acknowledged.get(&topic.id).map(|(below, _)| *below);
        let by_age = topic.expired_below(now_ms, acknowledged);
        let by_bytes = topic.retain_unacknowledged(self.excess_below(topic), now_ms, acknowledged);
        let below = by_age.max(by_bytes);
        if below <= topic.earliest_id {
            return below;
        }
        let readable = |store| self.sessions.topic(store, topic.id).map(|progress| progress.readable_end);
        below.min(self.replicas.reached_by_every_datacenter(topic.id.bucket(), readable))
    }

    /// Returns the ID below which every datacenter reports that messages exceed the topic's retention size.
    /// Reports that were made under another limit are ignored.
    fn excess_below(&self, topic: &Topic) -> u64 {
        if topic.retention.bytes == 0 {
            return 1;
        }
        let excess_below = |store| {
            let progress = self.sessions.topic(store, topic.id)?;
            (progress.bytes_limit == topic.retention.bytes).then_some(progress.excess_below)
        };
        self.replicas.reached_by_every_datacenter(topic.id.bucket(), excess_below)
    }

    /// Returns the index up to which events are durable in every datacenter, if discarded records are waiting
    /// for it and an update is due. Otherwise returns 0.
    fn durable_everywhere_index(&mut self, state: &GroupState) -> u64 {
        let Some(last) = state.discards().pending_index() else { return 0 };
        let index = |store| self.sessions.event_index(store);
        let durable_index =
            self.replicas.buckets().map(|bucket| self.replicas.reached_by_every_datacenter(bucket, index));
        let durable_index = durable_index.min().unwrap_or(0).min(last);
        let is_due = durable_index == last
            || self.trims.ticks >= self.trims.durable_everywhere_tick + DURABLE_EVERYWHERE_TICKS;
        if durable_index <= state.discards().durable_everywhere() || !is_due {
            return 0;
        }
        self.trims.durable_everywhere_tick = self.trims.ticks;
        durable_index
    }
}
