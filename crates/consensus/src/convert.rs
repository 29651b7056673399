//! Conversions between openraft's types and the messages of `raft.proto`, which are used both on the wire and
//! on disk.

use trunkline_types::NodeId;
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal as wire;

use crate::entry;
use crate::notices::DurableEnds;
use crate::raft::{
    AppendRequest, AppendResponse, Entry, LeaderId, LogId, SnapshotMeta, StoredMembership, TransferRequest,
    Vote, VoteRequest, VoteResponse,
};

pub(crate) fn from_leader(leader: &LeaderId) -> wire::RaftLeader {
    wire::RaftLeader { term: leader.term, node: leader.node_id.0 }
}

/// Decodes a leader ID. Rejects an implausibly large term, because this crate and openraft increment terms
/// and indexes, which must not overflow.
pub(crate) fn to_leader(leader: &wire::RaftLeader) -> Result<LeaderId, Malformed> {
    Ok(LeaderId { term: number(leader.term, "leader.term")?, node_id: NodeId(leader.node) })
}

pub(crate) fn from_vote(vote: &Vote) -> wire::RaftVote {
    wire::RaftVote { leader: Some(from_leader(&vote.leader_id)), committed: vote.committed }
}

pub(crate) fn to_vote(vote: Option<&wire::RaftVote>) -> Result<Vote, Malformed> {
    let vote = vote.ok_or(Malformed("vote"))?;
    let leader = vote.leader.as_ref().ok_or(Malformed("vote.leader"))?;
    Ok(Vote { leader_id: to_leader(leader)?, committed: vote.committed })
}

pub(crate) fn from_log_id(log_id: &LogId) -> wire::RaftLogId {
    wire::RaftLogId { leader: Some(from_leader(log_id.committed_leader_id())), index: log_id.index() }
}

pub(crate) fn to_log_id(log_id: &wire::RaftLogId) -> Result<LogId, Malformed> {
    let leader = log_id.leader.as_ref().ok_or(Malformed("log_id.leader"))?;
    Ok(LogId::new(to_leader(leader)?, number(log_id.index, "log_id.index")?))
}

pub(crate) fn to_log_id_or_none(log_id: Option<&wire::RaftLogId>) -> Result<Option<LogId>, Malformed> {
    log_id.map(to_log_id).transpose()
}

/// Removes the leader from `log_id` if it equals `leader`.
///
/// This shortens appends and their responses, in which almost every log ID belongs to the sending leader.
pub(crate) fn elide_leader(mut log_id: wire::RaftLogId, leader: &LeaderId) -> wire::RaftLogId {
    log_id.leader.take_if(|id_leader| *id_leader == from_leader(leader));
    log_id
}

/// Decodes a log ID, and fills in `leader` if [`elide_leader`] has removed it.
pub(crate) fn restore_leader(log_id: &wire::RaftLogId, leader: &LeaderId) -> Result<LogId, Malformed> {
    to_log_id(&wire::RaftLogId { leader: log_id.leader.or_else(|| Some(from_leader(leader))), ..*log_id })
}

/// Returns an append that only shows that the leader of `vote` still leads.
pub(crate) fn heartbeat(vote: &Vote) -> wire::RaftAppend {
    wire::RaftAppend { vote: Some(from_vote(vote)), ..wire::RaftAppend::default() }
}

pub(crate) fn from_notice(ends: &DurableEnds) -> wire::RaftDurable {
    let mut notice = wire::RaftDurable::default();
    for (voter, end) in &ends.0 {
        if *voter == end.committed_leader_id().node_id {
            notice.last = Some(from_log_id(end));
        } else {
            notice.followers.insert(voter.0, from_log_id(end));
        }
    }
    notice
}

pub(crate) fn to_notice(notice: &wire::RaftDurable) -> Result<DurableEnds, Malformed> {
    let leader =
        to_log_id_or_none(notice.last.as_ref())?.map(|last| Ok((last.committed_leader_id().node_id, last)));
    let followers = notice.followers.iter().map(|(voter, end)| Ok((NodeId(*voter), to_log_id(end)?)));
    followers.chain(leader).collect::<Result<_, _>>().map(DurableEnds)
}

/// Encodes snapshot metadata. The caller must set `size`, `checksum`, `chunks` and `number`.
pub(crate) fn from_snapshot_meta(meta: &SnapshotMeta) -> wire::RaftSnapshot {
    wire::RaftSnapshot {
        last: meta.last_log_id.as_ref().map(from_log_id),
        membership_at: meta.last_membership.log_id().as_ref().map(from_log_id),
        membership: Some(entry::from_membership(meta.last_membership.membership())),
        ..wire::RaftSnapshot::default()
    }
}

pub(crate) fn to_snapshot_meta(snapshot: &wire::RaftSnapshot) -> Result<SnapshotMeta, Malformed> {
    let membership = snapshot.membership.as_ref().ok_or(Malformed("snapshot.membership"))?;
    let membership_at = to_log_id_or_none(snapshot.membership_at.as_ref())?;
    Ok(SnapshotMeta {
        last_log_id: to_log_id_or_none(snapshot.last.as_ref())?,
        last_membership: StoredMembership::new(membership_at, entry::to_membership(membership)?),
    })
}

pub(crate) fn from_vote_request(request: &VoteRequest) -> wire::RaftVoteRequest {
    wire::RaftVoteRequest {
        vote: Some(from_vote(&request.vote)),
        last: request.last_log_id.as_ref().map(from_log_id),
        leadership_transfer: request.leadership_transfer,
    }
}

pub(crate) fn to_vote_request(request: &wire::RaftVoteRequest) -> Result<VoteRequest, Malformed> {
    Ok(VoteRequest {
        vote: to_vote(request.vote.as_ref())?,
        last_log_id: to_log_id_or_none(request.last.as_ref())?,
        leadership_transfer: request.leadership_transfer,
    })
}

pub(crate) fn from_vote_response(response: &VoteResponse) -> wire::RaftVoteResponse {
    wire::RaftVoteResponse {
        vote: Some(from_vote(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(from_log_id),
        on_disk: None,
    }
}

pub(crate) fn to_vote_response(response: &wire::RaftVoteResponse) -> Result<VoteResponse, Malformed> {
    Ok(VoteResponse {
        vote: to_vote(response.vote.as_ref())?,
        vote_granted: response.granted,
        last_log_id: to_log_id_or_none(response.last.as_ref())?,
    })
}

pub(crate) fn from_append(request: &AppendRequest) -> wire::RaftAppend {
    let sender = &request.vote.leader_id;
    let encode_id = |log_id: &LogId| elide_leader(from_log_id(log_id), sender);
    let mut runs: Vec<wire::RaftRun> = Vec::new();
    let mut current: Option<LeaderId> = None;
    for entry in &request.entries {
        let leader = *entry.log_id.committed_leader_id();
        if current != Some(leader) {
            let run_leader = (leader != *sender).then(|| from_leader(&leader));
            runs.push(wire::RaftRun { leader: run_leader, entries: Vec::new() });
            current = Some(leader);
        }
        if let Some(run) = runs.last_mut() {
            run.entries.push(entry::encode(entry));
        }
    }
    wire::RaftAppend {
        vote: Some(from_vote(&request.vote)),
        previous: request.prev_log_id.as_ref().map(encode_id),
        committed: request.leader_commit.as_ref().map(encode_id),
        runs,
        applied: None,
    }
}

pub(crate) fn to_append(request: wire::RaftAppend) -> Result<AppendRequest, Malformed> {
    let vote = to_vote(request.vote.as_ref())?;
    let decode_id =
        |log_id: Option<&wire::RaftLogId>| log_id.map(|id| restore_leader(id, &vote.leader_id)).transpose();
    let (previous, leader_commit) =
        (decode_id(request.previous.as_ref())?, decode_id(request.committed.as_ref())?);
    let mut index = previous.map_or(0, |previous| previous.index() + 1);
    let mut entries: Vec<Entry> = Vec::with_capacity(request.runs.iter().map(|run| run.entries.len()).sum());
    for run in request.runs {
        let leader = run.leader.as_ref().map_or(Ok(vote.leader_id), to_leader)?;
        for bytes in run.entries {
            entries.push(entry::decode(LogId::new(leader, index), bytes)?);
            index += 1;
        }
    }
    Ok(AppendRequest { vote, prev_log_id: previous, entries, leader_commit })
}

/// Encodes the response to an append that `leader` has sent.
pub(crate) fn from_append_response(response: &AppendResponse, leader: &LeaderId) -> wire::RaftAppended {
    use wire::raft_appended::Outcome;
    let outcome = match response {
        AppendResponse::Success => Outcome::Success(true),
        AppendResponse::PartialSuccess(Some(upto)) => {
            Outcome::PartialSuccess(elide_leader(from_log_id(upto), leader))
        }
        // No entry was accepted, which is equivalent to a conflict.
        AppendResponse::PartialSuccess(None) | AppendResponse::Conflict => Outcome::Conflict(true),
        AppendResponse::HigherVote(vote) => Outcome::HigherVote(from_vote(vote)),
    };
    wire::RaftAppended { outcome: Some(outcome), on_disk: None }
}

pub(crate) fn to_append_response(
    response: &wire::RaftAppended,
    leader: &LeaderId,
) -> Result<AppendResponse, Malformed> {
    use wire::raft_appended::Outcome;
    Ok(match response.outcome.as_ref().ok_or(Malformed("appended.outcome"))? {
        Outcome::Success(_) => AppendResponse::Success,
        Outcome::PartialSuccess(upto) => AppendResponse::PartialSuccess(Some(restore_leader(upto, leader)?)),
        Outcome::Conflict(_) => AppendResponse::Conflict,
        Outcome::HigherVote(vote) => AppendResponse::HigherVote(to_vote(Some(vote))?),
    })
}

pub(crate) fn from_transfer(request: &TransferRequest) -> wire::RaftTransfer {
    wire::RaftTransfer {
        from: Some(from_vote(request.from_leader())),
        to: request.to_node_id().0,
        last: request.last_log_id().map(from_log_id),
    }
}

pub(crate) fn to_transfer(request: &wire::RaftTransfer) -> Result<TransferRequest, Malformed> {
    let from = to_vote(request.from.as_ref())?;
    Ok(TransferRequest::new(from, NodeId(request.to), to_log_id_or_none(request.last.as_ref())?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;
    use trunkline_types::limits::PEER_NUMBER_MAX;

    use super::*;

    fn leaders() -> impl Strategy<Value = LeaderId> {
        (0u64..5, 1u64..4).prop_map(|(term, node)| LeaderId { term, node_id: NodeId(node) })
    }

    fn log_ids() -> impl Strategy<Value = LogId> {
        (leaders(), 0u64..1000).prop_map(|(leader, index)| LogId::new(leader, index))
    }

    fn votes() -> impl Strategy<Value = Vote> {
        (leaders(), any::<bool>()).prop_map(|(leader_id, committed)| Vote { leader_id, committed })
    }

    proptest! {
        #[test]
        fn append_round_trips(
            vote in votes(), previous in prop::option::of(log_ids()), committed in prop::option::of(log_ids()),
            contents in prop::collection::vec((leaders(), prop::collection::vec(any::<u8>(), 0..20)), 0..20),
        ) {
            let first = previous.map_or(0, |previous| previous.index() + 1);
            let entry = |(index, (leader, content)): (u64, (LeaderId, Vec<u8>))| {
                let payload = crate::raft::EntryPayload::Normal(entry::command(&content, None));
                Entry { log_id: LogId::new(leader, index), payload }
            };
            let entries = (first..).zip(contents).map(entry).collect();
            let request = AppendRequest { vote, prev_log_id: previous, entries, leader_commit: committed };
            let decoded = to_append(from_append(&request)).unwrap();
            prop_assert_eq!(decoded.vote, request.vote);
            prop_assert_eq!(decoded.prev_log_id, request.prev_log_id);
            prop_assert_eq!(decoded.leader_commit, request.leader_commit);
            prop_assert_eq!(decoded.entries, request.entries);
        }

        #[test]
        fn votes_and_transfers_round_trip(
            vote in votes(), last in prop::option::of(log_ids()), flag in any::<bool>(), to in any::<u64>(),
        ) {
            let request = VoteRequest { vote, last_log_id: last, leadership_transfer: flag };
            prop_assert_eq!(to_vote_request(&from_vote_request(&request)), Ok(request));
            let response = VoteResponse { vote, vote_granted: flag, last_log_id: last };
            prop_assert_eq!(to_vote_response(&from_vote_response(&response)), Ok(response));
            let transfer = TransferRequest::new(vote, NodeId(to), last);
            prop_assert_eq!(to_transfer(&from_transfer(&transfer)), Ok(transfer));
        }
    }

    /// This overhead is paid per append and follower, which is a reason to batch entries.
    #[test]
    fn append_overhead_is_below_50_bytes() {
        let leader = LeaderId { term: 100, node_id: NodeId(u64::MAX) };
        let at = |index| LogId::new(leader, index);
        let payload = crate::raft::EntryPayload::Normal(entry::command(&[7; 30], None));
        let request = AppendRequest {
            vote: Vote { leader_id: leader, committed: true },
            prev_log_id: Some(at(100_000_000)),
            entries: vec![Entry { log_id: at(100_000_001), payload }],
            leader_commit: Some(at(100_000_000)),
        };
        let bytes = from_append(&request).encoded_len() - 30;
        assert!(bytes < 50, "{bytes}");
    }

    #[test]
    fn oversized_term_or_index_is_rejected() {
        let leader = |term| Some(wire::RaftLeader { term, node: 1 });
        let vote = |term| Some(wire::RaftVote { leader: leader(term), committed: true });
        let at = |term, index| wire::RaftLogId { leader: leader(term), index };
        let append = |previous| {
            let run = wire::RaftRun { leader: leader(1), entries: vec![bytes::Bytes::from_static(&[0]); 2] };
            wire::RaftAppend {
                vote: vote(1),
                previous: Some(previous),
                runs: vec![run],
                ..Default::default()
            }
        };
        let max = PEER_NUMBER_MAX;
        assert!(to_append(append(at(1, max))).is_ok());
        for index in [max + 1, u64::MAX] {
            assert_eq!(to_append(append(at(1, index))).err(), Some(Malformed("log_id.index")), "{index}");
            assert_eq!(to_log_id(&at(index, 1)), Err(Malformed("leader.term")), "{index}");
            assert_eq!(to_vote(vote(index).as_ref()), Err(Malformed("leader.term")), "{index}");
        }
    }

    #[test]
    fn error_names_the_missing_field() {
        assert_eq!(to_vote(None), Err(Malformed("vote")));
        assert_eq!(to_vote(Some(&wire::RaftVote::default())), Err(Malformed("vote.leader")));
        let leader = LeaderId { term: 1, node_id: NodeId(1) };
        let empty = wire::RaftAppended::default();
        assert_eq!(to_append_response(&empty, &leader), Err(Malformed("appended.outcome")));
    }
}
