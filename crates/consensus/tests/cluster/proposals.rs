//! Proposals that followers forward, and proposals that must not enter the log.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trunkline_api::Code;
use trunkline_ports::ProposeError;
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::Role;
use trunkline_wire::internal::raft_frame::Body;
use trunkline_wire::internal::raft_proposed::Outcome;
use trunkline_wire::internal::raft_service::EXCHANGE;
use trunkline_wire::internal::{
    Envelope, RaftAppend, RaftFrame, RaftFrames, RaftLeader, RaftLogId, RaftProposal, RaftProposed,
    RaftRefused, RaftRun, RaftVote,
};

use crate::nodes::{Cluster, GROUP, Voter, converge, within};
use crate::{entry, no_balancing, propose, three_datacenters};

/// Sends a proposal to `voter` on a new stream that starts with `hello`, and returns the response.
async fn send(voter: &Voter, hello: Envelope, entry: Bytes) -> Result<Body, Code> {
    exchange(voter, hello, Body::Propose(RaftProposal { entry, hops: 2, wait_ms: 3_000, id: 0 })).await
}

pub(crate) async fn exchange(voter: &Voter, hello: Envelope, body: Body) -> Result<Body, Code> {
    let ctx = &voter.node.ctx;
    let to = Peer::new(ctx.identity.address.as_str(), TrafficClass::Consensus);
    let (sender, mut receiver) =
        ctx.network.open(&to, EXCHANGE, CallOptions::default()).await.expect("the stream is open");
    let mut message = RaftFrames { hello: Some(hello), ..RaftFrames::default() };
    message.frames.push(RaftFrame { id: 1, group: GROUP.to_u32(), body: Some(body) });
    sender.send(&message).await.expect("the stream is open");
    loop {
        if let Some(frame) =
            receiver.next().await.map_err(|status| status.code())?.expect("the stream is open").frames.pop()
        {
            return Ok(frame.body.expect("a response has a body"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn followers_answer_their_own_proposals_in_one_round_trip() {
    let voters = Cluster::new(three_datacenters().round_trips(150), no_balancing()).start_all().await;
    let (first, second) = (&voters[1], &voters[2]);
    let index = propose(&voters[0], 1).await;
    converge(&[&voters[0], first, second], index).await;
    let start = Instant::now();
    let (a, b) = tokio::join!(propose(first, 2), propose(second, 2));
    assert!(start.elapsed() <= Duration::from_millis(175), "{:?}", start.elapsed());
    assert_eq!([a.min(b), a.max(b)], [index + 1, index + 2], "equal contents are separate proposals");
    assert!(*first.group.applied().borrow() >= a && *second.group.applied().borrow() >= b);
}

#[tokio::test(start_paused = true)]
async fn leader_rejects_invalid_entries() {
    let voters = Cluster::new(three_datacenters(), no_balancing()).start_all().await;
    for voter in &voters {
        let result = voter.group.propose("malformed".into(), within(10_000)).await;
        assert_eq!(result, Err(ProposeError::Invalid(GROUP, "malformed".to_owned())));
    }
    let oversized = send(&voters[0], voters[1].node.ctx.envelope(), vec![0; (2 << 20) + 1].into()).await;
    let outcome = Some(Outcome::Invalid("the entry exceeds 2097152 bytes".to_owned()));
    assert_eq!(oversized, Ok(Body::Proposed(RaftProposed { outcome })));
    let index = propose(&voters[0], 1).await;
    assert_eq!(converge(&[&voters[0], &voters[1], &voters[2]], index).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn only_voters_can_propose() {
    let mut cluster = Cluster::new(three_datacenters(), no_balancing());
    let voters = cluster.start_all().await;
    let voter = voters[1].node.ctx.envelope();
    let store = cluster.map.nodes_of(Role::MessageStore).next().unwrap().id;
    for (hello, expected) in [
        (Envelope { node: 99, ..voter }, Err(Code::PermissionDenied)),
        (Envelope { node: store.0, ..voter }, Err(Code::PermissionDenied)),
        (Envelope { node: 99, map_version: 99, ..voter }, Ok(Body::Refused(RaftRefused {}))),
    ] {
        assert_eq!(send(&voters[0], hello, entry(1)).await, expected);
    }
    let index = propose(&voters[0], 2).await;
    assert_eq!(converge(&[&voters[0]], index).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn follower_rejects_invalid_entries() {
    let voters = Cluster::new(three_datacenters(), no_balancing()).start_all().await;
    let hello = voters[0].node.ctx.envelope();
    for (entry, is_refused) in [("\x01malformed", true), ("\x01valid", false)] {
        let vote = Some(RaftVote { leader: Some(RaftLeader { term: 0, node: hello.node }), committed: true });
        let runs = vec![RaftRun { leader: None, entries: vec![entry.into()] }];
        let append = Body::Append(RaftAppend { vote, runs, ..RaftAppend::default() });
        let response = exchange(&voters[1], hello, append).await.unwrap();
        assert_eq!(response == Body::Refused(RaftRefused {}), is_refused, "{response:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn follower_rejects_inconsistent_log_ids() {
    let voters = Cluster::new(three_datacenters(), no_balancing()).start_all().await;
    let hello = voters[0].node.ctx.envelope();
    let leader = |term| Some(RaftLeader { term, node: hello.node });
    let id = |term, index| Some(RaftLogId { leader: leader(term), index });
    for (entry_term, committed, is_refused) in [
        (9, id(8, 50), false),
        (7, id(8, 50), true),
        (10, id(8, 50), true),
        (9, id(7, 99), true),
        (9, id(9, 20), true),
    ] {
        let append = RaftAppend {
            vote: Some(RaftVote { leader: leader(9), committed: true }),
            previous: id(8, 50),
            committed,
            runs: vec![RaftRun { leader: leader(entry_term), entries: vec!["\x01valid".into()] }],
            applied: None,
        };
        let response = exchange(&voters[1], hello, Body::Append(append)).await.unwrap();
        assert_eq!(response == Body::Refused(RaftRefused {}), is_refused, "{entry_term}, {committed:?}");
    }
}
