//! Writes messages as objects to all locations.

/// Writes `ids` to all locations as exactly one object with `serial`, and reads its footer back. The messages can be local or
/// archived. `ids` must be unexpired, and end at a batch boundary. The result has `replaces_first` unset; pass it to
/// [`group::propose`](super::group::propose). It verifies the markers first, and keeps to the store's limits on memory and rate.
pub(super) async fn write_object(
    context: &ArchiveContext,
    topic: TopicId,
    serial: u64,
    ids: Range<MessageId>,
) -> Result<Upload, UploadError> {}
