//! Asks a partition's ordering group what may be archived, and commits uploads.

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_types::archive::{ArchiveState, ArchivedObject};
use trunkline_types::limits::DEADLINE_DEFAULT;
use trunkline_types::{ClusterMap, DatacenterName, MessageId, TopicId};
use trunkline_wire::internal::order_service::ARCHIVE;
use trunkline_wire::internal::{ArchiveRequest, ArchiveUpload};

use crate::archive::context::ArchiveContext;
use crate::archive::error::UploadError;
use crate::error::StoreError;

/// The content of a Raft entry that records objects.
#[derive(Clone, Debug)]
pub(super) struct Upload {
    /// The map whose locations have the objects.
    pub(super) map: Arc<ClusterMap>,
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
    let Upload { serial, replaces_first, .. } = *upload;
    // The leader accepts only the version of its own map.
    let map = context.rpc.ctx.map();
    let map_version = if has_same_locations(&upload.map, &map) { map.version } else { upload.map.version };
    let objects = upload.objects.iter().map(|&object| object.into()).collect();
    call_leader(context, topic, Some(ArchiveUpload { map_version, serial, objects, replaces_first })).await
}

/// Returns whether objects that were written under the map `earlier` may be committed under `later`.
///
/// An equal URL is not enough. A location gets a new `since` when it may have been emptied, and the pass that fills it copies only
/// committed objects.
pub(super) fn has_same_locations(earlier: &ClusterMap, later: &ClusterMap) -> bool {
    locations(earlier).eq(locations(later))
}

/// Returns each location's datacenter, whether that is lost if it is a member, and the location's `url` and `since`.
fn locations(map: &ClusterMap) -> impl Iterator<Item = (&DatacenterName, Option<bool>, &str, u64)> {
    map.archive.iter().map(move |(name, location)| {
        let is_lost = map.any_datacenter(name).map(|datacenter| datacenter.lost);
        (name, is_lost, location.url.as_str(), location.since)
    })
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use trunkline_testkit::MapBuilder;
    use trunkline_testkit::objects::url_of;

    use super::*;

    #[test]
    fn objects_stay_valid_until_a_location_changes_or_must_be_filled() {
        let (map, sea) = (MapBuilder::three_datacenters().archive().build(), DatacenterName::from("sea"));
        let unrelated = ClusterMap { version: map.version + 1, cutover: map.version + 1, ..map.clone() };
        assert!(has_same_locations(&map, &unrelated));

        let lost = map.set_lost(&sea, true).unwrap().unwrap();
        let returned = lost.set_lost(&sea, false).unwrap().unwrap();
        let moved = map.set_locations(&BTreeMap::from([(sea.clone(), url_of("new"))]), &[]).unwrap().unwrap();
        let emptied = map.set_locations(&BTreeMap::new(), &[url_of("sea").as_str()]).unwrap().unwrap();
        for later in [&lost, &returned, &moved, &emptied] {
            assert!(!has_same_locations(&map, later));
        }
        assert!(!has_same_locations(&lost, &returned));
        assert!(has_same_locations(&moved, &moved.finish_filling(&[&sea])));
    }
}
