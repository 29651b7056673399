//! The errors that this service returns. An error is marked "not stored" only if it is certain that nothing
//! was stored (I9).

use std::time::Duration;

use trunkline_wire::status::{self, reason};
use trunkline_wire::{Code, Status};

/// Retry delay suggested to a client that admission control has rejected.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The server is shutting down, and the client should use another one.
pub(crate) fn draining() -> Status {
    status::not_stored(&status::unavailable(reason::DRAINING, "this push server is shutting down"))
}

/// Admission control rejected the request. `what` describes the exhausted resource.
pub(crate) fn too_many_in_flight(what: &str) -> Status {
    status::overloaded(format!("too many {what} are in flight at this push server"), RETRY_AFTER)
}

/// No replica of the bucket is reachable in this datacenter, so nothing was sent.
pub(crate) fn no_coordinator(bucket: impl std::fmt::Display) -> Status {
    let message = format!("no store of bucket {bucket} can be reached in this datacenter");
    status::not_stored(&status::unavailable(reason::UNREACHABLE, message))
}

/// The connection to the coordinator was lost before the record was sent.
pub(crate) fn not_sent() -> Status {
    let message = "the connection to the coordinator was lost before the message was sent to it";
    status::not_stored(&status::unavailable(reason::UNREACHABLE, message))
}

/// The connection to the coordinator was lost after the record was sent, so it may have been stored.
pub(crate) fn coordinator_lost() -> Status {
    let message = "the connection to the coordinator was lost; the message may have been stored";
    status::unavailable(reason::UNREACHABLE, message)
}

/// The deadline passed before the message reached its ack level.
pub(crate) fn level_not_reached(requested: &str, reached: &str) -> Status {
    let message = format!("{requested} was not reached before the deadline, {reached}");
    status::unavailable(reason::LEVEL_NOT_REACHED, message)
}

/// The deadline passed before anything was sent to a store.
pub(crate) fn timed_out_before_send(what: &str) -> Status {
    let message = format!("{what} did not finish before the deadline");
    status::not_stored(&status::unavailable(reason::LEVEL_NOT_REACHED, message))
}

/// The deadline passed before the topic was found or created.
pub(crate) fn topic_not_found_in_time(name: impl std::fmt::Display) -> Status {
    let message = format!("topic {name} could not be found or created before the deadline");
    status::not_stored(&status::unavailable(reason::NO_QUORUM, message))
}

/// Ends a stream whose order can no longer be guaranteed. Messages from index `taken` on were certainly not
/// stored.
pub(crate) fn order_not_kept(taken: u64) -> Status {
    let message =
        "the coordinator has changed, so later messages could overtake earlier ones; open a new stream";
    status::with_metadata(
        &status::unavailable(reason::ORDER_NOT_KEPT, message),
        "accepted",
        taken.to_string(),
    )
}

/// Like [`order_not_kept`], but for a server that is shutting down.
pub(crate) fn stream_drained(taken: u64) -> Status {
    let status =
        status::unavailable(reason::DRAINING, "this push server is shutting down; open a new stream");
    status::with_metadata(&status, "accepted", taken.to_string())
}

/// The result of a single message that was not sent because its stream's order can no longer be guaranteed.
pub(crate) fn rejected_to_keep_order() -> Status {
    let message = "the stream's order can no longer be kept; open a new stream";
    status::not_stored(&status::unavailable(reason::ORDER_NOT_KEPT, message))
}

/// The topic does not exist and is not created automatically.
pub(crate) fn no_such_topic(name: impl std::fmt::Display) -> Status {
    status::not_stored(&status::not_found(format!("there is no topic {name}")))
}

/// The client announced a large payload but did not send all of its chunks.
pub(crate) fn payload_not_sent() -> Status {
    let message = "the payload ended, or paused for too long, before its last chunk";
    status::not_stored(&status::unavailable(reason::UNREACHABLE, message))
}

/// The topic was deleted after the message was stored but before it got an ID. The message will never be
/// delivered.
pub(crate) fn topic_deleted() -> Status {
    status::not_found("the topic was deleted before the message got its ID")
}

/// Marks another node's error as "not stored", for a failure that happened before any record was sent. Codes
/// that cannot carry the mark become `UNAVAILABLE`.
pub(crate) fn before_storing(error: &Status) -> Status {
    match error.code() {
        Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Internal | Code::Ok => {
            let reason = status::reason_of(error).unwrap_or_else(|| reason::UNREACHABLE.to_owned());
            status::not_stored(&status::unavailable(&reason, error.message()))
        }
        _ => status::not_stored(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn before_storing_marks_any_code() {
        for error in [Status::deadline_exceeded("late"), Status::internal("bug"), Status::unavailable("gone")]
        {
            let marked = before_storing(&error);
            assert!(status::is_not_stored(&marked), "{marked:?}");
            assert_eq!(marked.code(), Code::Unavailable);
        }
        let limit = before_storing(&Status::resource_exhausted("too many topics"));
        assert_eq!(limit.code(), Code::ResourceExhausted);
        assert!(status::is_not_stored(&limit));
    }

    #[test]
    fn uncertain_errors_are_not_marked() {
        assert!(!status::is_not_stored(&coordinator_lost()));
        assert!(!status::is_not_stored(&topic_deleted()));
        assert!(!status::is_not_stored(&order_not_kept(3)));
        assert_eq!(status::metadata_of(&order_not_kept(3), "accepted").as_deref(), Some("3"));
    }
}
