//! Asks a partition's ordering group what may be archived, and commits uploads.

use tokio::time::Instant;
use trunkline_types::archive::{ArchiveState, ArchivedObject};
use trunkline_types::limits::DEADLINE_DEFAULT;
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::order_service::ARCHIVE;
use trunkline_wire::internal::{ArchiveRequest, ArchiveUpload};

use crate::archive::context::ArchiveContext;
use crate::archive::error::UploadError;
use crate::error::StoreError;

/// The content of a Raft entry that records objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Upload {
    /// The version of the map whose locations have the objects.
    pub(super) map_version: u64,
    pub(super) serial: u64,
    pub(super) objects: Vec<ArchivedObject>,
    /// Whether the only object replaces the partition's first one.
    pub(super) replaces_first: bool,
}

/// The leader's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GroupAnswer {
    /// Whether this call has committed its upload.
    pub(super) committed: bool,
    pub(super) state: ArchiveState,
    /// The first ID of the partition's own log.
    pub(super) from: MessageId,
    /// The ID below which messages may be archived now. It is at most `from` if none may.
    pub(super) below_max: MessageId,
}

/// Returns the group's state of the partition's archive.
pub(super) async fn ask(context: &ArchiveContext, topic: TopicId) -> Result<GroupAnswer, UploadError> {
    call_leader(context, topic, None).await
}

/// Proposes `upload`. If it has no objects, it only uses up its serial. After an error, it may still be committed.
pub(super) async fn propose(
    context: &ArchiveContext,
    topic: TopicId,
    upload: &Upload,
) -> Result<GroupAnswer, UploadError> {
    let Upload { map_version, serial, replaces_first, .. } = *upload;
    let objects = upload.objects.iter().map(|&object| object.into()).collect();
    call_leader(context, topic, Some(ArchiveUpload { map_version, serial, objects, replaces_first })).await
}

async fn call_leader(
    context: &ArchiveContext,
    topic: TopicId,
    upload: Option<ArchiveUpload>,
) -> Result<GroupAnswer, UploadError> {
    let (ctx, peers) = (&context.rpc.ctx, &context.peers);
    let group = ctx.map().ordering_group(topic.bucket());
    let mut request = ArchiveRequest { envelope: Some(ctx.envelope()), topic_id: topic.0, upload: None };
    let leader = peers.call_voters(group, ARCHIVE, &request, Instant::now() + DEADLINE_DEFAULT).await?.leader;
    let voters = peers.voters(group);
    let voter = voters.iter().find(|voter| voter.node.0 == leader).ok_or(UploadError::NoLeader)?;
    request.upload = upload;
    let deadline = Instant::now() + DEADLINE_DEFAULT;
    let response = peers.call(std::slice::from_ref(voter), ARCHIVE, &request, deadline).await?;
    if !response.committed && response.leader != leader {
        return Err(UploadError::NoLeader);
    }
    let state = response.state.ok_or(StoreError::TopicDeleted)?;
    Ok(GroupAnswer {
        committed: response.committed,
        state: state.try_into().map_err(StoreError::Malformed)?,
        from: MessageId(response.from),
        below_max: MessageId(response.below_max),
    })
}
