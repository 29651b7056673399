//! Asks a partition's ordering group what may be archived, and commits uploads.

/// The result of an `ARCHIVE` call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GroupAnswer {
    /// Whether the call's upload is committed.
    pub(super) committed: bool,
    pub(super) state: ArchiveState,
    /// The first ID of the partition's own log.
    pub(super) from: MessageId,
    /// The ID below which messages may be archived now. It is at most `from` if none may.
    pub(super) below_max: MessageId,
}

/// Returns the group's state of the partition's archive.
pub(super) async fn ask(context: &ArchiveContext, topic: TopicId) -> Result<GroupAnswer, UploadError> {}

/// Proposes `upload`. If it has no objects, it only uses up its serial. After an error, it may still be committed.
pub(super) async fn propose(
    context: &ArchiveContext,
    topic: TopicId,
    upload: &Upload,
) -> Result<GroupAnswer, UploadError> {}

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
