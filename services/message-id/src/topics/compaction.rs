//! Serves the steps of the compactions that stores write.

use tokio::time::Instant;
use trunkline_ordering::group::{
    ApplyResult, CompactionBounds, CompactionOutcome, CompactionStep, WrittenCopies,
};
use trunkline_types::{MessageId, NodeId, TopicId};
use trunkline_wire::internal::compact_request::Step;
use trunkline_wire::internal::{CompactRequest, CompactResponse, CompactionPlan};

use crate::error::{GroupError, InvalidField};
use crate::groups::member::Member;
use crate::leader::queries::LeaderQueries;
use crate::voter::Voter;

/// Serves the `Compact` requests for this node's ordering groups.
pub(crate) struct CompactionServer {
    voter: Voter,
    leaders: LeaderQueries,
}

impl CompactionServer {
    pub(crate) fn new(voter: Voter, leaders: LeaderQueries) -> Self {
        Self { voter, leaders }
    }

    /// Answers a plan from this voter's state, or commits a step. A voter that is not the leader only names the leader.
    pub(crate) async fn compact(
        &self,
        deadline: Instant,
        request: CompactRequest,
    ) -> Result<CompactResponse, GroupError> {
        let topic = TopicId(request.topic_id);
        let store = NodeId(request.envelope.as_ref().map_or(0, |envelope| envelope.node));
        let member = self.voter.member_for_id(topic)?;
        let is_finish = matches!(request.step, Some(Step::Finish(_)));
        let outcome = match request.step.ok_or_else(|| InvalidField::new("step", "must be set"))? {
            Step::Plan(_) => {
                let now_ms = member.retention_ms();
                let bounds = member.read(|state| {
                    let partition = state.topics().get(topic)?;
                    partition.plan_compaction(store, state.transactions().stable_end(partition), now_ms)
                });
                bounds.map_or(CompactionOutcome::Refused, |bounds| CompactionOutcome::Begun {
                    bounds,
                    first_number: 0,
                })
            }
            Step::Begin(begin) => {
                let below_max =
                    if begin.below_max == 0 { MessageId::MAX } else { MessageId(begin.below_max) };
                self.commit(member, topic, CompactionStep::Begin { store, below_max }, deadline).await?
            }
            Step::Finish(finish) => {
                let written = WrittenCopies {
                    first_number: finish.first_number,
                    count: finish.count,
                    excess_below: MessageId(finish.excess_below),
                    bytes_limit: finish.bytes_limit,
                };
                self.commit(member, topic, CompactionStep::Finish(written), deadline).await?
            }
        };
        let plan = match outcome {
            CompactionOutcome::Begun { bounds, first_number } => {
                Some(plan(bounds, first_number, member.reached_ms(&self.voter.clocks)))
            }
            CompactionOutcome::Finished | CompactionOutcome::Waiting | CompactionOutcome::Refused => None,
        };
        Ok(CompactResponse {
            accepted: plan.is_some() || outcome == CompactionOutcome::Finished,
            waiting: is_finish && outcome == CompactionOutcome::Waiting,
            plan,
            leader: member.leadership().leader.map_or(0, |leader| leader.0),
        })
    }

    async fn commit(
        &self,
        member: &Member,
        topic: TopicId,
        step: CompactionStep,
        deadline: Instant,
    ) -> Result<CompactionOutcome, GroupError> {
        if !member.leadership().is_leader {
            return Ok(CompactionOutcome::Waiting);
        }
        // A new leader may not have applied the compaction's records, and would then refuse to finish it.
        member.confirm(deadline).await?;
        let decision = self.leaders.run(member, deadline, move |view| {
            view.leader.compaction_entry(view.state, view.map_version, view.time, topic, step)
        });
        let entry = match decision.await {
            Some(Ok(entry)) => entry,
            Some(Err(outcome)) => return Ok(outcome),
            None => return Ok(CompactionOutcome::Waiting),
        };
        match member.commit(&entry, deadline).await?.1 {
            ApplyResult::Compaction(outcome) => Ok(outcome),
            other => Err(GroupError::UnexpectedResult(format!("{other:?}"))),
        }
    }
}

fn plan(bounds: CompactionBounds, first_number: u64, commit_time_ms: u64) -> CompactionPlan {
    CompactionPlan {
        earliest: bounds.earliest.0,
        below: bounds.below.0,
        tombstones_below: bounds.tombstones_below.0,
        commit_time_ms,
        overdue_below: bounds.overdue_below.0,
        first_number,
    }
}
