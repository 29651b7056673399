//! The leader's once-per-second retention decisions.
//!
//! It trims messages that exceed their topic's retention or whose trim a client has requested, but only those that every
//! datacenter has. It also announces when the events that discarded records are durable in every datacenter.

use std::collections::BTreeMap;

use trunkline_types::limits::POSITION_QUERIES_MAX;
use trunkline_types::{MessageId, TopicId};

use super::sessions::Sessions;
use crate::group::commit_time::EntryTime;
use crate::group::entry::{Trim, TrimPart};
use crate::group::replicas::Replicas;
use crate::group::state::GroupState;
use crate::group::topics::Topic;

/// Maximum number of topics in one *trim*, the Raft entry that expires old messages.
const TRIM_TOPICS_MAX: usize = 1_024;
/// Maximum number of topics per second that an ordering group's leader checks for messages to expire.
const TRIM_TOPICS_CHECKED_MAX: usize = 1 << 14;
/// Ticks (seconds) after which a topic's acknowledged position is stale and must be queried again.
const ACKNOWLEDGED_TICKS_MAX: u64 = 15;
/// Minimum ticks between two `durable_everywhere` updates while records are still being discarded.
const DURABLE_EVERYWHERE_TICKS: u64 = 10;
/// Ticks between two removals of the progress that stores have reported for deleted topics.
const FORGET_TICKS: u64 = 30;

/// Scans the group's topics for messages to trim, a limited number of topics at a time.
#[derive(Clone, Debug, Default)]
pub(super) struct TrimPlanner {
    ticks: u64,
    /// The topic at which the next round-robin check starts.
    next: TopicId,
    /// For topics that retain unacknowledged messages: the ID below which every subscription has acknowledged
    /// all messages, and the tick at which that was reported.
    acknowledged: BTreeMap<TopicId, (MessageId, u64)>,
    /// The last topic whose positions were queried. Topics are queried round-robin.
    last_queried: TopicId,
    /// The tick of the last `durable_everywhere` update.
    durable_everywhere_tick: u64,
    /// The tick at which the progress of deleted topics was last removed.
    forget_tick: u64,
}

impl TrimPlanner {
    /// Advances time by one tick, and drops stale acknowledged positions.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        self.acknowledged.retain(|_, (_, reported_at)| self.ticks - *reported_at <= ACKNOWLEDGED_TICKS_MAX);
    }

    /// Returns the trim that is due at `time`, if any.
    pub(super) fn next_trim(
        &mut self,
        state: &GroupState,
        replicas: &Replicas,
        sessions: &mut Sessions,
        map_version: u64,
        time: EntryTime,
    ) -> Option<Trim> {
        let topics = self.trimmable_topics(state, replicas, sessions, time.retention_ms);
        let durable_everywhere = self.durable_everywhere_index(state, replicas, sessions);
        (!topics.is_empty() || durable_everywhere > 0).then_some(Trim {
            map_version,
            time,
            durable_everywhere,
            topics,
        })
    }

    /// Returns the next topics that exceed their retention age or size but retain unacknowledged messages,
    /// each with its next message ID.
    pub(super) fn topics_awaiting_acks(
        &mut self,
        state: &GroupState,
        replicas: &Replicas,
        sessions: &Sessions,
        retention_ms: u64,
    ) -> Vec<(TopicId, MessageId)> {
        let waits = |topic: &&Topic| {
            let below = topic
                .older_than(topic.retention.age_ms, retention_ms)
                .max(excess_below(topic, replicas, sessions));
            topic.retention.until_acknowledged_ms > 0 && below > topic.first_readable_id()
        };
        let (topics, last_queried) = (state.topics(), self.last_queried);
        let rotation = topics
            .iter_from(TopicId(last_queried.0 + 1))
            .chain(topics.iter().take_while(|t| t.id <= last_queried));
        let next: Vec<_> = rotation
            .filter(waits)
            .take(POSITION_QUERIES_MAX)
            .map(|topic| (topic.id, topic.next_id))
            .collect();
        self.last_queried = next.last().map(|(topic, _)| *topic).unwrap_or_default();
        next
    }

    /// Records, for each topic, the ID below which every subscription has acknowledged all messages.
    pub(super) fn record_acknowledged(&mut self, below: BTreeMap<TopicId, MessageId>) {
        let now = self.ticks;
        self.acknowledged.extend(below.into_iter().map(|(topic, below)| (topic, (below, now))));
    }

    fn trimmable_topics(
        &mut self,
        state: &GroupState,
        replicas: &Replicas,
        sessions: &mut Sessions,
        now_ms: u64,
    ) -> Vec<TrimPart> {
        let mut parts = Vec::new();
        let (mut checked, mut next) = (0, TopicId(0));
        for topic in state.topics().iter_from(self.next) {
            checked += 1;
            if checked > TRIM_TOPICS_CHECKED_MAX || parts.len() >= TRIM_TOPICS_MAX {
                next = topic.id;
                break;
            }
            let below = self.trimmable_below(topic, replicas, sessions, now_ms);
            if below > topic.first_readable_id() {
                parts.push(TrimPart { topic: topic.id, config_index: topic.config_index, below });
            }
        }
        if self.ticks >= self.forget_tick + FORGET_TICKS {
            self.forget_tick = self.ticks;
            sessions.forget_topics(|topic| state.topics().get(topic).is_some());
        }
        self.next = next;
        parts
    }

    /// Returns the ID below which the topic's messages may be trimmed now.
    fn trimmable_below(
        &self,
        topic: &Topic,
        replicas: &Replicas,
        sessions: &Sessions,
        now_ms: u64,
    ) -> MessageId {
        let acknowledged = self.acknowledged.get(&topic.id).map(|(below, _)| *below);
        let by_age = topic.expired_below(now_ms, acknowledged);
        let mut by_bytes = excess_below(topic, replicas, sessions);
        if !topic.retention.is_size_strict {
            by_bytes = topic.retain_unacknowledged(by_bytes, now_ms, acknowledged);
        }
        let below = by_age.max(by_bytes).max(topic.trim_below);
        if below <= topic.first_readable_id() {
            return below;
        }
        let readable = |store| sessions.topic(store, topic.id).map(|progress| progress.readable_end);
        below.min(replicas.reached_by_every_datacenter(topic.id.bucket(), readable))
    }

    /// Returns the index up to which events are durable in every datacenter, if discarded records are waiting
    /// for it and an update is due. Otherwise returns 0.
    fn durable_everywhere_index(
        &mut self,
        state: &GroupState,
        replicas: &Replicas,
        sessions: &Sessions,
    ) -> u64 {
        let Some(last) = state.discards().pending_index() else { return 0 };
        let index = |store| sessions.event_index(store);
        let durable_index =
            replicas.buckets().map(|bucket| replicas.reached_by_every_datacenter(bucket, index));
        let durable_index = durable_index.min().unwrap_or(0).min(last);
        let is_due =
            durable_index == last || self.ticks >= self.durable_everywhere_tick + DURABLE_EVERYWHERE_TICKS;
        if durable_index <= state.discards().durable_everywhere() || !is_due {
            return 0;
        }
        self.durable_everywhere_tick = self.ticks;
        durable_index
    }
}

/// Returns the ID below which every datacenter reports that messages exceed the topic's retention size.
/// Reports that were made under another limit are ignored.
fn excess_below(topic: &Topic, replicas: &Replicas, sessions: &Sessions) -> MessageId {
    if topic.retention.bytes == 0 {
        return MessageId::FIRST;
    }
    let excess_below = |store| {
        let progress = sessions.topic(store, topic.id)?;
        (progress.bytes_limit == topic.retention.bytes).then_some(progress.excess_below)
    };
    let below = replicas.reached_by_every_datacenter(topic.id.bucket(), excess_below);
    // Stores measure archived messages, but not compacted ones. The latter expire if the newer ones alone exceed the limit.
    let measured_from = topic.archive().first().unwrap_or(topic.earliest_id);
    if below > measured_from { below } else { MessageId::FIRST }
}
