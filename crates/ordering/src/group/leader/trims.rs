//! What a leader lets go, once a second: messages beyond what their topic keeps, as far as every datacenter has them;
//! and what was decided to be no message, once every datacenter knows.

use std::collections::BTreeMap;

use trunkline_types::TopicId;
use trunkline_types::limits::{POSITIONS_ASKED_MAX, TRIM_TOPICS_LOOKED_AT, TRIM_TOPICS_MAX};

use super::super::entry::{Entry, Trim, TrimPart};
use super::super::state::State;
use super::super::topics::Topic;
use super::{EntryTime, InFlight, Leader, Proposal};

/// Ticks after which what subscriptions have acknowledged must be asked again.
const ACKNOWLEDGED_TICKS_MAX: u64 = 15;
/// Ticks between two entries that say how far every datacenter knows, while more is decided to be no message.
const EVERYWHERE_TICKS: u64 = 10;

/// What a leader knows for its trims, beside what stores have said.
#[derive(Clone, Debug, Default)]
pub(super) struct Trims {
    ticks: u64,
    /// Topics are looked at in turn: from this one on.
    next: TopicId,
    /// Of topics that keep messages until they are acknowledged: the IDs below are, by every subscription, as was said
    /// at this tick.
    acknowledged: BTreeMap<TopicId, (u64, u64)>,
    /// They are asked about in turn: this one was last.
    asked: TopicId,
    everywhere_at: u64,
}

impl Leader {
    /// Returns the trim that is due at `time`, if any. Call it once a second, after [`Leader::duties`].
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

    /// Topics of which something is beyond its age or bytes, and may still be waited for: what all subscriptions have
    /// acknowledged is to be asked. The next ones, where there are many.
    ///
    /// Each with its next ID. No answer holds from there on: somebody may subscribe before that is given.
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

    /// The IDs below are acknowledged by every subscription of each topic, as every position group has said just now.
    /// (Of topics that are not named that is not known.)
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
            // All were looked at: what was said of topics that are gone is of no use.
            self.sessions.forget_topics(|topic| state.topics().get(topic).is_some());
        }
        self.trims.next = next;
        parts
    }

    /// The messages of a topic below this ID may go.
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

    /// What is beyond the bytes that a topic keeps, as every datacenter counts them. Who does not know yet how many these
    /// are has said nothing of it.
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

    /// How far every datacenter has the facts on disk, where something waits for that; else 0.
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
