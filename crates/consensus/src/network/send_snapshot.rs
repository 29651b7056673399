//! Streams a snapshot to a peer, keeping one chunk in memory at a time.

use trunkline_api::{Code, Status};
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::NodeId;
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::{self as wire, raft_service};

use super::{NetworkFactory, unreachable};
use crate::convert;
use crate::raft::{NetworkError, RPCError, Snapshot, SnapshotResponse, StreamingError, Types, Vote};
use crate::snapshot::StoredSnapshot;

type Error = StreamingError<Types>;

/// Sends `snapshot` to `peer`. Resolves when the peer has installed or rejected it.
pub(super) async fn send(
    network: &NetworkFactory,
    peer: NodeId,
    vote: Vote,
    snapshot: Snapshot<StoredSnapshot>,
) -> Result<SnapshotResponse, Error> {
    // An established link proves that the node at this address really is `peer`.
    if !network.peers.is_up(peer) {
        return Err(unreachable("the peer cannot be reached").into());
    }
    let map = network.ctx.map();
    let node = map.member(peer).ok_or_else(|| unreachable("the peer is not in the cluster map"))?;
    let to = Peer::new(node.address.as_str(), TrafficClass::Calls);
    let opened = network.ctx.network.open(&to, raft_service::INSTALL_SNAPSHOT, CallOptions::default());
    let (sender, mut receiver) = opened.await.map_err(failed)?;
    let stored = &snapshot.snapshot;
    let closed = || Error::from(unreachable("the connection was lost"));
    sender.send(&head(network, vote, &snapshot)).await.map_err(|_| closed())?;
    for number in 0..stored.chunks {
        let chunk = network.snapshots.chunk(stored, number).await;
        let data = chunk.ok().flatten().ok_or_else(|| unreachable("a chunk cannot be read"))?;
        let chunk = wire::SnapshotChunk { data, ..wire::SnapshotChunk::default() };
        if sender.send(&chunk).await.is_err() {
            break;
        }
    }
    drop(sender);
    let response = receiver.next().await.map_err(failed)?.ok_or_else(closed)?;
    let vote = convert::to_vote(response.vote.as_ref()).map_err(malformed)?;
    Ok(SnapshotResponse::new(vote))
}

/// Builds the first message of the stream, which describes the snapshot.
fn head(network: &NetworkFactory, vote: Vote, snapshot: &Snapshot<StoredSnapshot>) -> wire::SnapshotChunk {
    let description = wire::RaftSnapshot {
        size: snapshot.snapshot.size,
        checksum: snapshot.snapshot.checksum,
        chunks: snapshot.snapshot.chunks,
        ..convert::from_snapshot_meta(&snapshot.meta)
    };
    let head = wire::SnapshotHead {
        group: network.group.to_u32(),
        vote: Some(convert::from_vote(&vote)),
        snapshot: Some(description),
    };
    wire::SnapshotChunk {
        hello: Some(network.ctx.envelope()),
        head: Some(head),
        ..wire::SnapshotChunk::default()
    }
}

fn failed(status: Status) -> Error {
    match status.code() {
        Code::Unavailable => unreachable(status.message()).into(),
        _ => RPCError::Network(NetworkError::from_string(status.message())).into(),
    }
}

fn malformed(malformed: Malformed) -> Error {
    super::malformed(malformed).into()
}
