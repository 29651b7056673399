//! Converts the state of a partition's archive, and the descriptions of its objects.

use trunkline_types::MessageId;
use trunkline_types::archive::{ArchiveState, ArchivedObject, ObjectDigest};

use super::malformed::{Malformed, number};
use crate::internal;

impl From<ArchiveState> for internal::ArchiveState {
    fn from(state: ArchiveState) -> Self {
        Self { next_serial: state.next_serial, earliest: state.earliest.0, below: state.below.0 }
    }
}

impl TryFrom<internal::ArchiveState> for ArchiveState {
    type Error = Malformed;

    fn try_from(state: internal::ArchiveState) -> Result<Self, Malformed> {
        if state.earliest > state.below {
            return Err(Malformed("archive.earliest"));
        }
        Ok(Self {
            next_serial: number(state.next_serial, "archive.next_serial")?,
            earliest: MessageId(state.earliest),
            below: MessageId(number(state.below, "archive.below")?),
        })
    }
}

impl From<ArchivedObject> for internal::ArchivedObject {
    fn from(object: ArchivedObject) -> Self {
        Self {
            serial: object.serial,
            first: object.first.0,
            end: object.end.0,
            digest: object.digest.0.to_vec().into(),
            bytes: object.bytes,
            footer_bytes: object.footer_bytes,
            message_bytes: object.message_bytes,
            commit_time_max_ms: object.commit_time_max_ms,
            timestamp_max_ms: object.timestamp_max_ms,
            aborted: object.aborted,
        }
    }
}

impl TryFrom<&internal::ArchivedObject> for ArchivedObject {
    type Error = Malformed;

    fn try_from(object: &internal::ArchivedObject) -> Result<Self, Malformed> {
        if !(1..object.end).contains(&object.first) {
            return Err(Malformed("object.first"));
        }
        if u64::from(object.footer_bytes) > object.bytes {
            return Err(Malformed("object.footer_bytes"));
        }
        Ok(Self {
            serial: number(object.serial, "object.serial")?,
            first: MessageId(object.first),
            end: MessageId(number(object.end, "object.end")?),
            digest: ObjectDigest(object.digest[..].try_into().map_err(|_| Malformed("object.digest"))?),
            bytes: number(object.bytes, "object.bytes")?,
            footer_bytes: object.footer_bytes,
            message_bytes: number(object.message_bytes, "object.message_bytes")?,
            commit_time_max_ms: object.commit_time_max_ms,
            timestamp_max_ms: object.timestamp_max_ms,
            aborted: number(object.aborted, "object.aborted")?,
        })
    }
}
