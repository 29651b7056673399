//! Receives a snapshot from a leader, writes it to disk chunk by chunk, and installs it.

use std::sync::Arc;

use trunkline_api::Status;
use trunkline_ports::{NodeContext, StorageError};
use trunkline_rpc::process::failure_timeout;
use trunkline_rpc::{Receiver, Responder};
use trunkline_types::GroupId;
use trunkline_wire::internal::{SnapshotChunk, SnapshotHead, SnapshotInstalled};

use super::check_voter;
use crate::convert;
use crate::member::Member;
use crate::members::MemberRegistry;
use crate::raft::Snapshot;
use crate::snapshot::{SNAPSHOT_BYTES_MAX, StoredSnapshot};

pub(super) async fn serve(
    ctx: NodeContext,
    members: Arc<MemberRegistry>,
    mut chunks: Receiver<SnapshotChunk>,
    responses: Responder<SnapshotInstalled>,
) -> Result<(), Status> {
    let first = next_chunk(&mut chunks)
        .await?
        .ok_or_else(|| Status::invalid_argument("the snapshot stream has no header"))?;
    check_voter(&ctx, first.hello.as_ref())?;
    let head = first.head.ok_or_else(|| Status::invalid_argument("the snapshot stream has no header"))?;
    let member = GroupId::from_u32(head.group).and_then(|group| members.get(group));
    let member = member.ok_or_else(|| Status::unavailable("the group is not running on this node"))?;
    let stored = receive(&member, &head, &mut chunks).await?;
    let description = head
        .snapshot
        .as_ref()
        .ok_or_else(|| Status::invalid_argument("the snapshot header has no description"))?;
    let meta = convert::to_snapshot_meta(description)?;
    let vote = convert::to_vote(head.vote.as_ref())?;
    let installed = member.raft().install_full_snapshot(vote, Snapshot { meta, snapshot: stored }).await;
    let installed = installed.map_err(|_| Status::unavailable("the group has stopped"))?;
    tracing::debug!(group = %member.id(), "a snapshot was installed");
    let response = SnapshotInstalled { vote: Some(convert::from_vote(&installed.vote)) };
    let _sent = responses.send(&response).await;
    Ok(())
}

async fn next_chunk(chunks: &mut Receiver<SnapshotChunk>) -> Result<Option<SnapshotChunk>, Status> {
    let next_chunk = tokio::time::timeout(failure_timeout(), chunks.next()).await;
    next_chunk.unwrap_or_else(|_| Err(Status::unavailable("timed out waiting for a snapshot chunk")))
}

/// Writes all chunks to disk, and verifies the size and the checksum against `head`.
async fn receive(
    member: &Member,
    head: &SnapshotHead,
    chunks: &mut Receiver<SnapshotChunk>,
) -> Result<StoredSnapshot, Status> {
    let description = head
        .snapshot
        .as_ref()
        .ok_or_else(|| Status::invalid_argument("the snapshot header has no description"))?;
    if description.size > SNAPSHOT_BYTES_MAX {
        return Err(Status::invalid_argument("the snapshot exceeds the limit of 8 GiB"));
    }
    let mut writer = member.snapshots().begin();
    let mut size = 0;
    while let Some(chunk) = next_chunk(chunks).await? {
        size += chunk.data.len() as u64;
        if size > description.size {
            return Err(Status::invalid_argument("the snapshot is larger than its header declares"));
        }
        writer.push(&chunk.data).await.map_err(|error| failed(&error))?;
    }
    let stored = writer.finish().await.map_err(|error| failed(&error))?;
    if stored.size != description.size || stored.checksum != description.checksum {
        return Err(Status::unavailable("the snapshot's size or checksum does not match its header"));
    }
    Ok(stored)
}

fn failed(error: &StorageError) -> Status {
    Status::unavailable(error.to_string())
}
