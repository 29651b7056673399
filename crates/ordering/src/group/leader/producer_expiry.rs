//! Decides when the deduplication state of an idle producer is dropped.

use trunkline_types::limits::{PRODUCERS_CHECKED_MAX, PRODUCERS_FORGOTTEN_MAX};
use trunkline_types::{NodeId, TopicId};

use super::assigner::Assigner;
use super::sessions::Sessions;
use crate::group::entry::Entry;
use crate::group::producers::Producer;
use crate::group::replicas::Replicas;
use crate::group::run::Run;
use crate::group::state::GroupState;

/// Scans the group's producers for expired ones, a limited number at a time.
#[derive(Clone, Debug, Default)]
pub(super) struct ProducerExpiry {
    /// The last (topic, producer number) that was checked.
    cursor: (TopicId, u32),
}

impl ProducerExpiry {
    /// Returns an entry that forgets expired producers of one topic, if no replica can have records from them
    /// that still need ordering.
    pub(super) fn next_entry(
        &mut self,
        state: &GroupState,
        replicas: &Replicas,
        sessions: &Sessions,
        assigner: &Assigner,
        map_version: u64,
    ) -> Option<Entry> {
        // All replicas must confirm this, because an offline store may have records that no other store has.
        let is_fully_sequenced = |topic: TopicId, producer: &Producer| {
            let confirms =
                |store| has_no_unsequenced_records(state, sessions, assigner, store, topic, producer);
            replicas.all_confirm(topic.bucket(), confirms)
        };
        let now = state.time().retention_ms;
        let (mut checked, mut forgotten) = (0, Vec::new());
        let mut topic = None;
        for (key, producer) in state.producers().after(self.cursor).take(PRODUCERS_CHECKED_MAX) {
            // An entry covers one topic. The next call continues with the following topic.
            if topic.is_some_and(|topic| topic != key.0) || forgotten.len() == PRODUCERS_FORGOTTEN_MAX {
                break;
            }
            (self.cursor, checked) = (key, checked + 1);
            if state.producers().is_expired(key.0, producer, now, state.topics().max_age_ms(key.0))
                && is_fully_sequenced(key.0, producer)
            {
                topic = Some(key.0);
                forgotten.push((key.1, producer.last.index));
            }
        }
        if checked == 0 {
            self.cursor = (TopicId(0), 0);
        }
        Some(Entry::ForgetProducers { map_version, topic: topic?, producers: forgotten })
    }
}

/// Returns `true` if `store` has seen the producer's last push, the leader knows all of the store's unordered
/// records in the topic's bucket, and none of them is from `producer`.
fn has_no_unsequenced_records(
    state: &GroupState,
    sessions: &Sessions,
    assigner: &Assigner,
    store: NodeId,
    topic: TopicId,
    producer: &Producer,
) -> bool {
    let has_seen_last_push = sessions.event_index(store).is_some_and(|index| index >= producer.last.index);
    if !has_seen_last_push || !sessions.is_synced(store) {
        return false;
    }
    let is_from_producer = |run: &Run| {
        run.topic.base() == topic
            && run.producer_seq.is_some_and(|producer_seq| producer_seq.producer == producer.id)
    };
    let logs = sessions.logs(store).filter(|(log, _)| log.bucket == topic.bucket());
    let mut waiting = logs.filter_map(|(log_id, durable_end)| {
        let ordered = state.logs().first_unordered(&log_id).filter(|ordered| *ordered < durable_end)?;
        Some((log_id, ordered, durable_end))
    });
    waiting.all(|(log_id, ordered, durable_end)| {
        let runs = assigner.reported_runs(&log_id, ordered, durable_end);
        let reported: u64 = runs.iter().map(|run| run.count).sum();
        reported == durable_end - ordered && !runs.iter().any(is_from_producer)
    })
}
