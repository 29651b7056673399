//! Serves the state of delay logs, and commits the rounds that release their messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;
use trunkline_ordering::group::{ApplyResult, Entry};
use trunkline_ports::NodeContext;
use trunkline_types::TopicId;
use trunkline_types::limits::RELEASE_ROUND_MESSAGES_MAX;
use trunkline_wire::internal::{GetReleasesRequest, GetReleasesResponse, ReleaseRequest, ReleaseResponse};

use crate::clocks::Clocks;
use crate::error::{GroupError, InvalidField};
use crate::leader::LeaderTime;
use crate::member::{Member, Members};

/// Serves the requests about the delay logs of this node's ordering groups.
pub(crate) struct ReleaseServer {
    ctx: NodeContext,
    members: Arc<Members>,
    clocks: Arc<Clocks>,
    /// Has an entry for each member, by group number.
    leader_times: BTreeMap<u16, LeaderTime>,
}

impl ReleaseServer {
    pub(crate) fn new(
        ctx: NodeContext,
        members: Arc<Members>,
        clocks: Arc<Clocks>,
        leader_times: BTreeMap<u16, LeaderTime>,
    ) -> Self {
        Self { ctx, members, clocks, leader_times }
    }

    /// Returns the state of a delay log. The read is linearizable if `request.confirmed` is set.
    pub(crate) async fn get(
        &self,
        deadline: Instant,
        request: GetReleasesRequest,
    ) -> Result<GetReleasesResponse, GroupError> {
        let log = TopicId(request.topic_id);
        let member = self.member(log)?;
        if request.confirmed {
            member.confirm(deadline).await?;
        }
        Ok(self.state(member, log))
    }

    /// Commits a round with the leader's time. Any other voter only returns its state, which names the leader.
    /// So does a leader that does not yet know the other voters' clocks, because a release cannot be undone.
    pub(crate) async fn release(
        &self,
        deadline: Instant,
        request: ReleaseRequest,
    ) -> Result<ReleaseResponse, GroupError> {
        if request.ids.len() > RELEASE_ROUND_MESSAGES_MAX {
            let problem = format!("must have at most {RELEASE_ROUND_MESSAGES_MAX} entries");
            return Err(InvalidField::new("ids", problem).into());
        }
        let (log, mut accepted) = (TopicId(request.topic_id), false);
        let member = self.member(log)?;
        let next_round = member.read(|state| Some(state.topics().get(log)?.releases.as_ref()?.round + 1));
        if next_round == Some(request.number)
            && self.clocks.knows_majority(member.id())
            && let Some(time) = self.leader_times[&member.number()].now().await
        {
            let entry = Entry::Release { log, time, round: request.round() };
            let (index, result) = member.commit(&entry, deadline).await?;
            member.wait_applied(index, deadline).await?;
            accepted = result == ApplyResult::Changed(1);
        }
        Ok(ReleaseResponse { accepted, state: Some(self.state(member, log)) })
    }

    fn state(&self, member: &Member, log: TopicId) -> GetReleasesResponse {
        let (releases, next_id, topic_next_id) = member.read(|state| {
            let topic_next_id = state.topics().get(log.base()).map_or(0, |topic| topic.next_id.0);
            match state.topics().get(log) {
                Some(log) => (log.releases.as_deref().map(Into::into), log.next_id.0, topic_next_id),
                None => (None, 1, topic_next_id),
            }
        });
        GetReleasesResponse {
            topic_next_id,
            releases,
            next_id,
            commit_time_ms: self.clocks.agreed_ms(member.id()).max(member.view().commit_ms_min()),
            leader: member.leadership().leader.map_or(0, |leader| leader.0),
        }
    }

    fn member(&self, log: TopicId) -> Result<&Arc<Member>, GroupError> {
        self.members.healthy(self.ctx.map().ordering_group(log.bucket()))
    }
}
