//! The leader's once-per-second retention decisions.
//!
//! It trims messages that exceed their topic's retention, but only those that every datacenter has. It also
//! announces when the events that discarded records are durable in every datacenter.

use std::collections::BTreeMap;

use trunkline_types::TopicId;
use trunkline_types::limits::{POSITIONS_ASKED_MAX, TRIM_TOPICS_LOOKED_AT, TRIM_TOPICS_MAX};

use super::super::entry::{Entry, Trim, TrimPart};
use super::super::state::State;
use super::super::topics::Topic;
use super::{EntryTime, InFlight, Leader, Proposal};

/// Ticks (seconds) after which a topic's acknowledged position is stale and must be queried again.
const ACKNOWLEDGED_TICKS_MAX: u64 = 15;
/// Minimum ticks between two `durable_everywhere` updates while records are still being discarded.
const EVERYWHERE_TICKS: u64 = 10;

/// The leader's state for retention, apart from the stores' progress reports.
#[derive(Clone, Debug, Default)]
pub(super) struct Trims {
    ticks: u64,
    /// The topic at which the next round-robin check starts.
    next: TopicId,
    /// For topics that retain unacknowledged messages: the ID below which every subscription has acknowledged
    /// all messages, and the tick at which that was reported.
    acknowledged: BTreeMap<TopicId, (u64, u64)>,
    /// The last topic whose positions were queried. Topics are queried round-robin.
    asked: TopicId,
    /// The tick of the last `durable_everywhere` update.
    everywhere_at: u64,
}

impl Leader {
    /// Returns the trim that is due at `time`, if any. Call it once a second, after
    /// [`Leader::periodic_tasks`].
    pub fn trims(&mut self, state: &State, time: EntryTime) -> Option<Proposal> {
        self.trims.ticks += 1;
        let ticks = self.trims.ticks;
        self.trims.acknowledged.retain(|_, (_, said_at)| ticks - *said_at <= ACKNOWLEDGED_TICKS_MAX);
        if self.in_flight.values().any(|what| matches!(what, InFlight::Trim)) {
            return None;
        }
        let topics = self.trimmable_topics(state, time.retention_ms);
        let everywhere = self.known_everywhere(state);
        if topics.is_empty() && everywhere == 0 {
            return None;
        }
        Some(self.proposal(Entry::Trim(Trim { time, everywhere, topics }), InFlight::Trim))
    }

    /// Returns an entry that only commits `time`, if the committed time is stale. Without it, a restart would lose the
    /// retention time that has passed in an idle group.
    pub fn checkpoint_time(&mut self, state: &State, time: EntryTime) -> Option<Proposal> {
        let is_due = !state.topics().is_empty() && time.needs_checkpoint(state.time());
        let is_free = !self.in_flight.values().any(|what| matches!(what, InFlight::Trim));
        (is_due && is_free)
            .then(|| self.proposal(Entry::Trim(Trim { time, ..Trim::default() }), InFlight::Trim))
    }

    /// Returns the topics whose subscription positions the caller must query: they exceed their retention age
    /// or size, but retain unacknowledged messages. If there are many, successive calls rotate through them.
    ///
    /// Each topic comes with its next message ID. The caller must cap the queried position at that ID,
    /// because a new subscription may be created before later IDs are assigned.
    pub fn waited_for(&mut self, state: &State, retention_ms: u64) -> Vec<(TopicId, u64)> {
        let waits = |topic: &&Topic| {
            let beyond = topic.older_than(topic.retention.age_ms, retention_ms).max(self.beyond(topic));
            topic.retention.until_acknowledged_ms > 0 && beyond > topic.trimmed
        };
        let (topics, asked) = (state.topics(), self.trims.asked);
        let in_turn = topics.from(TopicId(asked.0 + 1)).chain(topics.iter().take_while(|t| t.id <= asked));
        let next: Vec<_> =
            in_turn.filter(waits).take(POSITIONS_ASKED_MAX).map(|topic| (topic.id, topic.next_id)).collect();
        self.trims.asked = next.last().map(|(topic, _)| *topic).unwrap_or_default();
        next
    }

    /// Records, for each topic, the ID below which every subscription has acknowledged all messages. The
    /// values must be fresh and must cover all position groups.
    pub fn acknowledged(&mut self, below: BTreeMap<TopicId, u64>) {
        let now = self.trims.ticks;
        self.trims.acknowledged.extend(below.into_iter().map(|(topic, below)| (topic, (below, now))));
    }

    fn trimmable_topics(&mut self, state: &State, now_ms: u64) -> Vec<TrimPart> {
        let mut parts = Vec::new();
        let (mut looked_at, mut next) = (0, TopicId(0));
        for topic in state.topics().from(self.trims.next) {
            looked_at += 1;
            if looked_at > TRIM_TOPICS_LOOKED_AT || parts.len() >= TRIM_TOPICS_MAX {
                next = topic.id;
                break;
            }
            let below = self.may_go(topic, now_ms);
            if below > topic.trimmed {
                parts.push(TrimPart { topic: topic.id, configured: topic.configured, below });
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
    fn may_go(&self, topic: &Topic, now_ms: u64) -> u64 {
        let acknowledged = self.trims.acknowledged.get(&topic.id).map(|(below, _)| *below);
        let by_age = topic.aged(now_ms, acknowledged);
        let by_bytes = topic.unless_waited_for(self.beyond(topic), now_ms, acknowledged);
        let below = by_age.max(by_bytes);
        if below <= topic.trimmed {
            return below;
        }
        let readable = |store| self.sessions.topic(store, topic.id).map(|held| held.readable);
        below.min(self.replicas.reached_by_every_datacenter(topic.id.bucket(), readable))
    }

    /// Returns the ID below which every datacenter reports that messages exceed the topic's retention size.
    /// Reports that were made under another limit are ignored.
    fn beyond(&self, topic: &Topic) -> u64 {
        if topic.retention.bytes == 0 {
            return 1;
        }
        let beyond = |store| {
            let held = self.sessions.topic(store, topic.id)?;
            (held.bytes_limit == topic.retention.bytes).then_some(held.beyond)
        };
        self.replicas.reached_by_every_datacenter(topic.id.bucket(), beyond)
    }

    /// Returns the index up to which events are durable in every datacenter, if discarded records are waiting
    /// for it and an update is due. Otherwise returns 0.
    fn known_everywhere(&mut self, state: &State) -> u64 {
        let Some(last) = state.gone().waits_for() else { return 0 };
        let index = |store| self.sessions.facts_index(store);
        let known =
            self.replicas.buckets().map(|bucket| self.replicas.reached_by_every_datacenter(bucket, index));
        let known = known.min().unwrap_or(0).min(last);
        let is_due = known == last || self.trims.ticks >= self.trims.everywhere_at + EVERYWHERE_TICKS;
        if known <= state.gone().everywhere() || !is_due {
            return 0;
        }
        self.trims.everywhere_at = self.trims.ticks;
        known
    }
}
