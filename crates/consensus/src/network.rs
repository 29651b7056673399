//! Implements openraft's network traits on top of the shared peer links, with one factory per group and
//! lightweight clients per peer.

mod pipeline;
mod send_snapshot;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::Stream;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::sync::oneshot;
use trunkline_ports::NodeContext;
use trunkline_types::{GroupId, MutexExt as _, NodeId};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::RaftLogId;
use trunkline_wire::internal::raft_frame::Body;

use crate::convert;
use crate::hashes::AppliedHashes;
use crate::link::{Link, LinkError, LinkResult};
use crate::log::RaftLog;
use crate::notices::DurabilityNotices;
use crate::peers::PeerLinks;
use crate::raft::{
    AppendRequest, AppendResponse, Backoff, LeaderId, LogId, Metrics, NetworkError, OptionalSend, RPCError,
    RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, ReplicationClosed, Snapshot, SnapshotResponse,
    StreamAppendResult, StreamingError, Timeout, TransferRequest, TransferResponse, Types, Unreachable, Vote,
    VoteRequest, VoteResponse, WatchReceiver as _,
};
use crate::read_quorum::ReadQuorum;
use crate::snapshot::{SnapshotStore, StoredSnapshot};
use crate::timing::Timing;

type Error = RPCError<Types>;

/// Delay before openraft retries an unreachable peer.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Creates the RPC clients of one group.
#[derive(Clone)]
pub(crate) struct NetworkFactory {
    pub(crate) group: GroupId,
    pub(crate) ctx: NodeContext,
    pub(crate) peers: Arc<PeerLinks>,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) log: RaftLog,
    pub(crate) hashes: AppliedHashes,
    pub(crate) followers: Arc<FollowerPositions>,
    pub(crate) read_quorum: Arc<ReadQuorum>,
    pub(crate) notices: Arc<DurabilityNotices>,
    pub(crate) timing: Timing,
    /// Keeps a receiver of openraft's metrics alive for as long as openraft's core, which owns this factory.
    /// The core logs an error if no receiver is left, which would happen when a process is killed and the
    /// tasks that hold the group end first.
    pub(crate) metrics: Arc<OnceLock<Metrics>>,
}

impl RaftNetworkFactory<Types> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, (): &()) -> PeerClient {
        let is_local =
            self.ctx.map().member(target).is_some_and(|node| node.datacenter == self.ctx.identity.datacenter);
        PeerClient { network: self.clone(), link: self.peers.link(target), is_local }
    }
}

/// Sends the Raft RPCs of one group to one peer.
pub(crate) struct PeerClient {
    network: NetworkFactory,
    link: Arc<Link>,
    /// Whether the peer is in this datacenter.
    is_local: bool,
}

impl PeerClient {
    fn submit(&self, body: Body) -> oneshot::Receiver<LinkResult> {
        self.link.submit(self.network.group, self.with_applied_hash(body))
    }

    fn notify_commit(&self, request: &AppendRequest) {
        let body = self.with_applied_hash(Body::Append(convert::from_append(request)));
        if self.network.notices.is_unused(self.link.peer()) {
            self.link.notify_in_background(self.network.group, body);
        } else {
            self.link.notify(self.network.group, body);
        }
    }

    /// Returns whether the peer commits `committed` early, and so needs no commit notification.
    ///
    /// It does so only once it knows that the latest membership is committed. `sent` is the last commit index sent to it.
    fn commits_early(&self, committed: Option<LogId>, sent: Option<LogId>) -> bool {
        let (Some(committed), Some(metrics)) = (committed, self.network.metrics.get()) else { return false };
        self.network.notices.is_sufficient(self.link.peer(), committed)
            && sent >= *metrics.borrow_watched().membership_config.log_id()
    }

    /// Adds this voter's applied hash to an append without entries, for divergence detection.
    fn with_applied_hash(&self, mut body: Body) -> Body {
        if let Body::Append(append) = &mut body
            && append.runs.is_empty()
        {
            append.applied = self.network.hashes.last();
        }
        body
    }

    async fn request(&self, body: Body, kind: RPCTypes, deadline: Duration) -> Result<Body, Error> {
        let response = self.submit(body);
        self.await_response(response, kind, deadline).await
    }

    /// Waits up to `deadline` for a response, and converts failures to openraft errors.
    fn await_response(
        &self,
        response: oneshot::Receiver<LinkResult>,
        kind: RPCTypes,
        deadline: Duration,
    ) -> impl Future<Output = Result<Body, Error>> + Send + use<> {
        let (id, target) = (self.network.ctx.identity.node, self.link.peer());
        async move {
            match tokio::time::timeout(deadline, response).await {
                Ok(Ok(Ok(Body::Refused(_)))) => Err(unreachable("the group is not running on the peer")),
                Ok(Ok(Ok(body))) => Ok(body),
                Ok(Ok(Err(LinkError::NotSent))) => Err(unreachable("the peer cannot be reached")),
                Ok(Ok(Err(LinkError::Lost)) | Err(_)) => Err(unreachable("the connection was lost")),
                Err(_) => Err(RPCError::Timeout(Timeout { action: kind, id, target, timeout: deadline })),
            }
        }
    }
}

impl RaftNetworkV2<Types> for PeerClient {
    type SnapshotData = StoredSnapshot;

    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        option: RPCOption,
    ) -> Result<AppendResponse, Error> {
        let body = Body::Append(convert::from_append(&rpc));
        match self.request(body, RPCTypes::AppendEntries, option.hard_ttl()).await? {
            Body::Appended(response) => {
                convert::to_append_response(&response, &rpc.vote.leader_id).map_err(malformed)
            }
            _ => Err(malformed(Malformed("response"))),
        }
    }

    /// Pipelines appends, because sending one at a time would allow only one append per WAN round trip.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult, Error>>, Error>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        Box::pin(std::future::ready(Ok(pipeline::stream(self, input))))
    }

    async fn vote(&mut self, rpc: VoteRequest, option: RPCOption) -> Result<VoteResponse, Error> {
        let body = Body::Vote(convert::from_vote_request(&rpc));
        let answer = self.request(body, RPCTypes::Vote, option.hard_ttl()).await?;
        if let Body::Voted(response) = &answer
            && response.granted
            && convert::to_vote(response.vote.as_ref()) == Ok(rpc.vote)
        {
            self.network.followers.record(self.link.peer(), rpc.vote.leader_id, response.on_disk.as_ref());
        }
        decode_vote_response(answer)
    }

    async fn pre_vote(&mut self, rpc: VoteRequest, option: RPCOption) -> Result<VoteResponse, Error> {
        let body = Body::PreVote(convert::from_vote_request(&rpc));
        decode_vote_response(self.request(body, RPCTypes::Vote, option.hard_ttl()).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<StoredSnapshot>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse, StreamingError<Types>> {
        let sending = send_snapshot::send(&self.network, self.link.peer(), vote, snapshot);
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = tokio::time::timeout(option.hard_ttl(), sending) => {
                sent.unwrap_or_else(|_| Err(unreachable("the snapshot transfer timed out").into()))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferRequest,
        option: RPCOption,
    ) -> Result<TransferResponse, Error> {
        let body = Body::Transfer(convert::from_transfer(&rpc));
        match self.request(body, RPCTypes::TransferLeader, option.hard_ttl()).await? {
            Body::Transferred(response) if response.accepted => Ok(Ok(())),
            _ => {
                Err(RPCError::Network(NetworkError::from_string("the peer rejected the leadership transfer")))
            }
        }
    }

    /// Retries after a short constant delay, because the link has its own backoff.
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_DELAY)))
    }
}

fn decode_vote_response(body: Body) -> Result<VoteResponse, Error> {
    match body {
        Body::Voted(response) => convert::to_vote_response(&response).map_err(malformed),
        _ => Err(malformed(Malformed("response"))),
    }
}

fn unreachable(reason: &str) -> Error {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

fn malformed(malformed: Malformed) -> Error {
    RPCError::Network(NetworkError::new(&malformed))
}

// Shortens a new leader's search for the end of each follower's matching log.
//
// openraft finds the last entry that a follower shares with a new leader by binary search. Each probe is an
// append, so about a dozen WAN round trips pass before anything commits. However, every response, starting
// with the granted vote, reports the follower's last durable entry. If the leader has the same entry, the
// two logs agree up to it (Raft's Log Matching property), and probes of earlier indexes can be resolved
// locally.
//
// This is safe because the local response claims only that the follower matches at the probed index. That
// stays true for as long as this leader leads: the follower has accepted its vote, so only a later leader
// can truncate those entries, and the follower then rejects this leader's appends. The local response does
// not acknowledge a message either. openraft treats a match *at* the probed index only as a log position,
// and uses it neither to extend the lease nor to confirm a read.

/// The last durable entry that each follower first reported to this node as leader or candidate.
#[derive(Debug, Default)]
pub(crate) struct FollowerPositions(Mutex<BTreeMap<NodeId, ReportedPosition>>);

/// A follower's first report to one leader.
#[derive(Clone, Copy, Debug)]
struct ReportedPosition {
    leader: LeaderId,
    last_durable: LogId,
    /// The highest probed index that was resolved locally. Each index is resolved at most once.
    resolved_index: u64,
}

impl FollowerPositions {
    /// Records the last durable entry that `follower` reported after accepting the vote of `leader`. Only the
    /// first report per leader is kept.
    fn record(&self, follower: NodeId, leader: LeaderId, last_durable: Option<&RaftLogId>) {
        let Some(Ok(last_durable)) =
            last_durable.map(|last_durable| convert::restore_leader(last_durable, &leader))
        else {
            return;
        };
        let mut positions = self.0.locked();
        if positions.get(&follower).is_none_or(|position| position.leader != leader) {
            positions.insert(follower, ReportedPosition { leader, last_durable, resolved_index: 0 });
        }
    }

    /// Returns `true` if `request` is a probe that need not be sent, because the follower is known to match
    /// `log` beyond the request's `prev_log_id`. Marks that index as resolved.
    fn resolve_probe(&self, follower: NodeId, request: &AppendRequest, log: &RaftLog) -> bool {
        let Some(previous) = &request.prev_log_id else { return false };
        let mut positions = self.0.locked();
        let Some(position) = positions.get_mut(&follower) else { return false };
        let is_before =
            previous.index() > position.resolved_index && previous.index() < position.last_durable.index();
        let is_resolved = !request.entries.is_empty()
            && position.leader == request.vote.leader_id
            && is_before
            && log.contains(&position.last_durable);
        if is_resolved {
            position.resolved_index = previous.index();
        }
        is_resolved
    }
}
