//! The fake orderer's decisions on compaction. A tombstone's retention ends with the first compaction that covers it.

use trunkline_types::compaction::Compaction;
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::compact_request::Step;
use trunkline_wire::internal::{CompactRequest, CompactResponse, CompactionPlan};

use super::Orderer;

/// The compactions of one topic.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Compactions {
    current: Option<Compaction>,
    /// The plan and the first position of the compaction that began last.
    begun: Option<(CompactionPlan, u64)>,
    /// The store that writes an unfinished compaction. No other one may replace it.
    writer: Option<u64>,
    /// Whether `finish` must wait, as it does for a datacenter that is away.
    is_waiting: bool,
}

impl Orderer {
    /// Makes the topic's compactions wait before they finish, or lets them finish.
    pub(crate) fn hold_compactions(&self, topic: TopicId, is_waiting: bool) {
        self.with(|state| state.compactions.entry(topic).or_default().is_waiting = is_waiting);
    }

    /// Returns the topic's last finished compaction.
    pub(crate) fn compaction(&self, topic: TopicId) -> Option<Compaction> {
        self.state.lock().unwrap().compactions.get(&topic)?.current
    }

    /// Returns the next ID of a topic or hidden log.
    pub(crate) fn next_id(&self, topic: TopicId) -> u64 {
        let state = self.state.lock().unwrap();
        let group = &state.groups[&state.map.ordering_group(topic.bucket()).number];
        group.next_id.get(&topic.0).copied().unwrap_or(1)
    }

    pub(super) fn compact(&self, request: &CompactRequest) -> CompactResponse {
        let topic = TopicId(request.topic_id);
        let (mut known, leader) = self.with(|state| {
            let group = state.map.ordering_group(topic.bucket());
            let leader = trunkline_placement::voters(&state.map, group)[0].id.0;
            (*state.compactions.entry(topic).or_default(), leader)
        });
        let store = request.envelope.as_ref().unwrap().node;
        if known.writer.is_some_and(|writer| writer != store) {
            return CompactResponse { leader, ..CompactResponse::default() };
        }
        let next_position = self.next_id(topic.compacted_log());
        let plan = CompactionPlan {
            earliest: known.current.map_or(1, |current| current.earliest.0),
            below: self.next_id(topic),
            tombstones_below: known.current.map_or(0, |current| current.below.0),
            first_number: known.begun.map_or(0, |(plan, _)| plan.first_number) + (1 << 32),
            ..CompactionPlan::default()
        };
        let mut response = CompactResponse { accepted: true, waiting: false, plan: Some(plan), leader };
        match request.step.as_ref().unwrap() {
            Step::Plan(_) => {}
            Step::Begin(_) => {
                known.writer = Some(store);
                if known.begun.replace((plan, next_position)).is_none() {
                    self.create_compacted_log(topic);
                }
            }
            Step::Finish(finish) => {
                let (begun, first_position) = known.begun.unwrap();
                let is_valid = finish.first_number == begun.first_number;
                (response.accepted, response.waiting) =
                    (is_valid && !known.is_waiting, is_valid && known.is_waiting);
                if response.accepted {
                    assert_eq!(finish.count, next_position - first_position);
                    let compaction = Compaction {
                        earliest: MessageId(begun.earliest.max(finish.excess_below)),
                        below: MessageId(begun.below),
                        tombstones_below: MessageId(begun.tombstones_below),
                        first_position: MessageId(first_position),
                        end_position: MessageId(next_position),
                    };
                    (known.current, known.writer) = (Some(compaction), None);
                    self.set_compaction(topic, compaction);
                }
            }
        }
        self.with(|state| state.compactions.insert(topic, known));
        response
    }
}
