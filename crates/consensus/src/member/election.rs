//! Decides when a voter starts an election. It replaces openraft's timer, which cannot tell a slow leader from a dead one.
//!
//! - Every append or heartbeat counts when it arrives, however long this voter then takes to handle it.
//! - Time in which this node has stalled counts only a little, because the leader's messages may be waiting unread.
//! - The short timeout applies if there is other evidence that the group has no leader, such as a closed connection.
//! - Each election that does not establish a leader doubles the wait for the next one.
//!
//! The timer affects only availability. No read relies on a lease.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use trunkline_rpc::peer_timer::STALL_MIN;
use trunkline_rpc::process::next_multiple;
use trunkline_types::NodeId;

use super::Member;
use crate::raft::{LeaderId, ServerState, TransferRequest, Vote, WatchReceiver as _};
use crate::timing::Timing;

/// The shortest time between two checks while the leader is overdue. A random time of up to the same length is added, so
/// that voters that lose the same leader do not campaign simultaneously.
const CHECK_INTERVAL_MS: u64 = 20;
/// How often the wait doubles after failed elections.
const DOUBLINGS_MAX: u32 = 3;

/// The next step towards an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// End the leader's lease on this voter, so that it grants votes. This precedes the timeout, because other voters may
    /// have had their last contact a little earlier.
    EndLease,
    /// End the lease, and ask for pre-votes.
    Campaign,
}

/// Measures how long a voter has been without a leader.
#[derive(Debug)]
pub(crate) struct ElectionTimer {
    timing: Timing,
    /// The highest leader or candidate that this voter has accepted.
    latest: Option<LeaderId>,
    /// The number of terms that have begun since the last contact with a leader.
    elections: u32,
    /// Whether the short timeout applies.
    is_suspect: bool,
    /// The time since the last contact or vote, without most of this node's stalls.
    silence: Duration,
    counted_until: Instant,
    /// The last action, and the value of `silence` at that time.
    last_action: Option<(Action, Duration)>,
}

impl ElectionTimer {
    pub(super) fn new(timing: Timing) -> Self {
        Self {
            timing,
            latest: None,
            elections: 0,
            is_suspect: true,
            silence: Duration::ZERO,
            counted_until: Instant::now(),
            last_action: None,
        }
    }

    /// Records an append or a heartbeat of `leader`, unless `own_vote` shows that it has been replaced.
    pub(crate) fn record_contact(&mut self, leader: LeaderId, own_vote: Option<Vote>) {
        if Some(leader) >= self.latest.max(own_vote.map(|vote| vote.leader_id)) {
            *self = Self { latest: Some(leader), is_suspect: false, ..Self::new(self.timing) };
        }
    }

    /// Records that `node` asks for pre-votes. If it was the leader, it has restarted or stepped down.
    pub(crate) fn record_candidate(&mut self, node: NodeId) {
        self.is_suspect |= self.latest.is_some_and(|latest| latest.node_id == node);
    }

    /// Applies the short timeout until the next contact with a leader.
    pub(crate) fn suspect(&mut self) {
        self.is_suspect = true;
    }

    /// Records this voter's vote. A new one restarts the timer, so that its election has time to finish.
    fn record_vote(&mut self, candidate: LeaderId) {
        if Some(candidate) > self.latest {
            let is_new_term = self.latest.is_none_or(|latest| latest.term < candidate.term);
            let elections = self.elections.saturating_add(is_new_term.into());
            *self = Self { latest: Some(candidate), elections, ..Self::new(self.timing) };
        }
    }

    /// Returns whether the timer must be checked more often than once per heartbeat interval.
    fn is_overdue(&self) -> bool {
        self.is_suspect || self.silence > self.timing.heartbeat * 5 / 4
    }

    /// Counts the time until `now`, and returns the action that is due. `has_stalled` is whether this check is late.
    fn check(&mut self, now: Instant, has_stalled: bool) -> Option<Action> {
        let elapsed = now.saturating_duration_since(self.counted_until);
        self.silence += if has_stalled { STALL_MIN.min(elapsed / 4) } else { elapsed };
        self.counted_until = now;
        let timeout = if self.is_suspect {
            self.timing.short_timeout * (1 << self.elections.saturating_sub(1).min(DOUBLINGS_MAX))
        } else {
            self.timing.election_timeout
        };
        let action = match self.last_action {
            // A pre-vote writes nothing and disturbs no leader, so it needs no backoff.
            Some((Action::Campaign, at)) if self.silence < at + self.timing.heartbeat * 3 / 2 => return None,
            _ if self.silence >= timeout => Action::Campaign,
            None if self.silence >= timeout * 3 / 4 => Action::EndLease,
            _ => return None,
        };
        self.last_action = Some((action, self.silence));
        Some(action)
    }
}

/// Checks the election timer of `member` until the group stops.
pub(super) async fn run(member: Arc<Member>) {
    if member.is_initialized() {
        // A single voter need not wait for a leader. openraft reports the voters once its task has run.
        sleep(Duration::from_millis(CHECK_INTERVAL_MS)).await;
        if member.voters() == [member.node_id] {
            execute(&member, Action::Campaign).await;
        }
    }
    loop {
        let is_overdue = member.election().is_overdue();
        let due = if is_overdue {
            // Votes and forwarded requests will need the links.
            member.peers.probe_all();
            let jitter_ms = member.ctx.process.random() % CHECK_INTERVAL_MS;
            Instant::now() + Duration::from_millis(CHECK_INTERVAL_MS + jitter_ms)
        } else {
            next_multiple(member.timing.heartbeat)
        };
        tokio::select! {
            biased;
            () = member.stopped.cancelled() => return,
            () = sleep_until(due) => {}
        }
        if let Some(action) = check(&member, due.elapsed() >= STALL_MIN) {
            execute(&member, action).await;
        }
    }
}

fn check(member: &Member, has_stalled: bool) -> Option<Action> {
    let is_leader = member.raft.server_metrics().borrow_watched().state == ServerState::Leader;
    let vote = member.log.vote();
    let mut timer = member.election();
    if let Some(Vote { leader_id, committed }) = vote {
        timer.record_vote(leader_id);
        if leader_id.node_id == member.node_id {
            if is_leader {
                timer.record_contact(leader_id, vote);
            }
        } else if committed && !member.peers.is_up(leader_id.node_id) {
            timer.suspect();
        }
    }
    timer.check(Instant::now(), has_stalled)
}

async fn execute(member: &Member, action: Action) {
    // openraft rejects votes during the lease. A transfer from the leader to itself ends the lease and has no other effect.
    if let Some(vote) =
        member.log.vote().filter(|vote| vote.committed && vote.leader_id.node_id != member.node_id)
    {
        let _stopped = member
            .raft
            .handle_transfer_leader(TransferRequest::new(vote, vote.leader_id.node_id, None))
            .await;
    }
    if action == Action::Campaign && !member.log.is_stuck() {
        let _stopped = member.raft.trigger().elect(true).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Options;

    fn leader(term: u64) -> LeaderId {
        LeaderId { term, node_id: NodeId(1) }
    }

    fn following() -> ElectionTimer {
        let mut timer = ElectionTimer::new(Timing::new(Duration::ZERO, &Options::default()));
        timer.record_contact(leader(1), None);
        timer
    }

    /// Checks the timer every `step_ms`, and returns the milliseconds until it returns `action`.
    fn ms_until(timer: &mut ElectionTimer, action: Action, step_ms: u64) -> u64 {
        let (start, step) = (timer.counted_until, Duration::from_millis(step_ms));
        let checks =
            (1..1_000).find(|&count| timer.check(start + step * count, step > STALL_MIN) == Some(action));
        u64::from(checks.unwrap()) * step_ms
    }

    #[test]
    fn lease_ends_before_the_campaign_and_pre_votes_are_repeated() {
        let mut timer = following();
        let times = [Action::EndLease, Action::Campaign, Action::Campaign]
            .map(|action| ms_until(&mut timer, action, 10));
        assert_eq!(times, [1_050, 350, 300]);
    }

    #[test]
    fn stalls_count_only_a_little() {
        let times = [200, 2_000].map(|step_ms| ms_until(&mut following(), Action::Campaign, step_ms));
        assert_eq!(times, [5_600, 28_000]);
    }

    #[test]
    fn leader_that_campaigns_is_replaced_sooner() {
        for (candidate, expected) in [(1, 430), (2, 1_400)] {
            let mut timer = following();
            timer.record_candidate(NodeId(candidate));
            assert_eq!(ms_until(&mut timer, Action::Campaign, 10), expected);
        }
    }

    #[test]
    fn failed_elections_back_off_until_a_current_leader_sends() {
        let mut timer = following();
        let times = [2, 3, 4, 5, 6].map(|term| {
            timer.record_vote(leader(term));
            timer.record_contact(leader(1), None);
            ms_until(&mut timer, Action::Campaign, 10)
        });
        assert_eq!(times, [430, 860, 1_720, 3_440, 3_440]);
        timer.record_contact(leader(6), None);
        timer.suspect();
        assert_eq!(ms_until(&mut timer, Action::Campaign, 10), 430);
    }
}
