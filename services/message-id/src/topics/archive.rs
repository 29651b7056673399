//! Serves the requests of the stores that archive messages.

use tokio::time::Instant;
use trunkline_ordering::group::{ApplyResult, Upload};
use trunkline_types::TopicId;
use trunkline_types::archive::{ArchivedObject, ENTRY_OBJECTS_MAX};
use trunkline_wire::internal::{ArchiveRequest, ArchiveResponse, ArchiveUpload};

use crate::error::{GroupError, InvalidField};
use crate::groups::member::Member;
use crate::leader::queries::LeaderQueries;
use crate::voter::Voter;

/// Commits the request's upload if it has one, and returns what may be archived afterward. A voter that is not the leader only
/// returns its own state, and names the leader.
pub(crate) async fn archive(
    voter: &Voter,
    leaders: &LeaderQueries,
    deadline: Instant,
    request: ArchiveRequest,
) -> Result<ArchiveResponse, GroupError> {
    let topic = TopicId(request.topic_id);
    let member = voter.member_for_id(topic)?;
    let upload = request.upload.map(|upload| decode(topic, &upload)).transpose()?;
    let committed = match upload {
        Some(upload) if member.leadership().is_leader => commit(member, leaders, upload, deadline).await?,
        _ => false,
    };
    let archivable = leaders.run(member, deadline, move |view| {
        Some(view.leader.archivable_below(view.state, view.state.topics().get(topic)?))
    });
    let below_max = archivable.await.flatten().map_or(0, |below| below.0);
    let leader = member.leadership().leader.map_or(0, |leader| leader.0);
    Ok(member.read(|state| {
        let partition = state.topics().get(topic);
        ArchiveResponse {
            committed,
            state: partition.map(|partition| partition.archive().into()),
            from: partition.map_or(0, |partition| partition.earliest_id.0),
            below_max: partition.map_or(0, |_| below_max),
            leader,
        }
    }))
}

/// Returns whether the group has committed `upload`. This voter's state then includes it.
async fn commit(
    member: &Member,
    leaders: &LeaderQueries,
    upload: Upload,
    deadline: Instant,
) -> Result<bool, GroupError> {
    // A new leader may not have applied the previous upload, and would then reject this one.
    member.confirm(deadline).await?;
    let entry = leaders
        .run(member, deadline, move |view| view.leader.archive_entry(view.state, view.map_version, upload));
    let Some(entry) = entry.await.flatten() else { return Ok(false) };
    let (index, result) = member.commit(&entry, deadline).await?;
    member.wait_applied(index, deadline).await?;
    match result {
        ApplyResult::Changed(changes) => Ok(changes > 0),
        other => Err(GroupError::UnexpectedResult(format!("{other:?}"))),
    }
}

fn decode(topic: TopicId, upload: &ArchiveUpload) -> Result<Upload, InvalidField> {
    let ArchiveUpload { map_version, serial, ref objects, replaces_first } = *upload;
    if objects.len() > ENTRY_OBJECTS_MAX {
        let problem = format!("has {} entries, at most {ENTRY_OBJECTS_MAX} are allowed", objects.len());
        return Err(InvalidField::new("upload.objects", problem));
    }
    let objects: Result<_, _> = objects.iter().map(ArchivedObject::try_from).collect();
    let objects = objects
        .map_err(|error| InvalidField::new("upload.objects", format!("has an invalid {}", error.0)))?;
    Ok(Upload { map_version, topic, serial, objects, replaces_first })
}
