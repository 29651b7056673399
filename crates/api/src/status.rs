//! Builds and inspects gRPC errors. Each has a code, a human-readable message, and `google.rpc` details for
//! programs.
//!
//! [`not_stored`] adds `stored = "no"` to an error's `ErrorInfo`. Use it only if the message has certainly
//! not been stored (I9). Without that entry the message may have been stored. The same holds for
//! `DEADLINE_EXCEEDED`, `CANCELLED`, `UNKNOWN` and `INTERNAL`, regardless of their details.

use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};
use trunkline_types::limits::STATUS_BYTES_MAX;

/// The retry delay for a push that was rejected because the disk is full. It is long because space must be freed first.
const DISK_FULL_RETRY: Duration = Duration::from_secs(5);
/// The value of the `domain` field in the `google.rpc.ErrorInfo` detail of Trunkline's errors.
pub const DOMAIN: &str = "trunkline";

/// The values of `ErrorInfo.reason`.
///
/// Each doc comment starts with the status codes that the reason comes with. `make reference` copies the
/// comments into docs/reference/errors.md.
pub mod reason {
    /// `INVALID_ARGUMENT`: A field is invalid.
    pub const INVALID: &str = "INVALID";
    /// `NOT_FOUND`: The topic or message does not exist, or the subscription in a `GetSubscription`, `Seek`
    /// or `UpdateSubscription` call does not exist. Calls that consume messages report a missing subscription
    /// as `NOT_SUBSCRIBED` instead.
    pub const NOT_FOUND: &str = "NOT_FOUND";
    /// `FAILED_PRECONDITION`: `Pop`, `Consume`, `Ack` or another call on deliveries names a subscription that
    /// does not exist. Call `Subscribe` first.
    pub const NOT_SUBSCRIBED: &str = "NOT_SUBSCRIBED";
    /// `FAILED_PRECONDITION`: `Pop` or `Consume` names a subscription whose messages go to a webhook.
    pub const HAS_WEBHOOK: &str = "HAS_WEBHOOK";
    /// `FAILED_PRECONDITION`: A delivery token is no longer valid, for example because the message was
    /// redelivered to another client.
    pub const DELIVERY_EXPIRED: &str = "DELIVERY_EXPIRED";
    /// `FAILED_PRECONDITION`: An ack deadline was extended only up to the subscription's `processing_time_max`. Stop
    /// extending it. The token can still acknowledge, nack or release the message.
    pub const PROCESSING_TIME_EXCEEDED: &str = "PROCESSING_TIME_EXCEEDED";
    /// `FAILED_PRECONDITION`: `Fetch` was called for a message that is not large. Its payload is part of the
    /// message that `Pop`, `Consume` and `Read` return.
    pub const NOT_LARGE: &str = "NOT_LARGE";
    /// `FAILED_PRECONDITION`: The request names a partition that does not exist, or names none although it must. The entry
    /// `partitions` in `ErrorInfo.metadata` is the number of the topic's partitions.
    pub const WRONG_PARTITION: &str = "WRONG_PARTITION";
    /// `FAILED_PRECONDITION`: A `Pop` with the same client ID arrived later, and replaced this one. A client can have
    /// only one `Pop` in flight. If you send one at a time, the other was an earlier attempt that was delayed, so retry.
    pub const REPLACED: &str = "REPLACED";
    /// `FAILED_PRECONDITION`, `ALREADY_EXISTS`: The subscription or topic already exists, and an option that
    /// the request states has another value.
    pub const OPTIONS_DIFFER: &str = "OPTIONS_DIFFER";
    /// `UNAVAILABLE`: An ack waits for that of an earlier message with the same key, because its delivery had
    /// `acks_in_key_order`. Acknowledge that message, and retry.
    pub const ACK_OUT_OF_ORDER: &str = "ACK_OUT_OF_ORDER";
    /// `FAILED_PRECONDITION`, `UNAVAILABLE`: The call relied on outdated or inconsistent state, such as an
    /// older cluster map. Retry.
    pub const STALE: &str = "STALE";
    /// `RESOURCE_EXHAUSTED`, `UNAVAILABLE`: A queue or memory budget is full, or the cluster gets more pushes than it can
    /// carry. Retry after the delay in `RetryInfo`. With `UNAVAILABLE`, the pop server has reached `pop.subscriptions-max`; use another
    /// server.
    pub const OVERLOADED: &str = "OVERLOADED";
    /// `RESOURCE_EXHAUSTED`: The producer has too many gaps in its sequence numbers, or the topic has too
    /// many producers. Waiting does not help.
    pub const PRODUCER_LIMIT: &str = "PRODUCER_LIMIT";
    /// `RESOURCE_EXHAUSTED`: A store's free disk space is below `storage.disk-reserve`. Another datacenter
    /// may accept the push.
    pub const DISK_FULL: &str = "DISK_FULL";
    /// `UNAVAILABLE`: A node does not respond, or the connection to it was lost. If the server tried several
    /// nodes, it uses this reason only if none of them returned a more specific error.
    pub const UNREACHABLE: &str = "UNREACHABLE";
    /// `UNAVAILABLE`: A Raft group has no reachable quorum. In a datacenter that is cut off, this affects the
    /// creation of topics and subscriptions, and commits of acknowledgements.
    pub const NO_QUORUM: &str = "NO_QUORUM";
    /// `UNAVAILABLE`: The server's datacenter is cut off from the others, so an empty result could be wrong, and a push cannot
    /// reach ORDERED. Use another datacenter, where a push can overtake earlier `local`
    /// ones. This one still returns the messages that it has.
    pub const CUT_OFF: &str = "CUT_OFF";
    /// `UNAVAILABLE`: The change is committed, but has not taken effect everywhere yet. The message names what it waits for.
    /// It needs no retry, and cannot be cancelled.
    pub const CHANGE_PENDING: &str = "CHANGE_PENDING";
    /// `FAILED_PRECONDITION`: The access policy no longer has the request's `if_policy_version`. Read the policy again.
    pub const POLICY_CHANGED: &str = "POLICY_CHANGED";
    /// `UNAVAILABLE`: A push was discarded, because one through another store came first, and either the topic is compacted or the
    /// push had waited for 3 s. Retry in the same datacenter.
    pub const WRITE_CONFLICT: &str = "WRITE_CONFLICT";
    /// `UNAVAILABLE`: The push did not reach its ack level before the deadline. `PushResult` has the level
    /// that it reached, and a receipt if the message is stored and cannot be discarded.
    pub const LEVEL_NOT_REACHED: &str = "LEVEL_NOT_REACHED";
    /// `UNAVAILABLE`: A `PushStream` ended because its primary failed or rejects pushes, and another
    /// store is taking over. Message order cannot be guaranteed across that change. Open a new stream.
    pub const ORDER_NOT_KEPT: &str = "ORDER_NOT_KEPT";
    /// `UNAVAILABLE`: The topic is being restored or imported. It can be used once that is complete. If the
    /// restore was interrupted, repeat it or delete the topic.
    pub const TOPIC_RESTORING: &str = "TOPIC_RESTORING";
    /// `UNAVAILABLE`: The server is shutting down. Use another one. If `ErrorInfo.metadata` has `wrong_address = "yes"`,
    /// its datacenter is not part of the cluster instead, so a retry at this address does not help.
    pub const DRAINING: &str = "DRAINING";
    /// `FAILED_PRECONDITION`: The calling node has been replaced in the cluster map. Used only between nodes.
    pub const NODE_REPLACED: &str = "NODE_REPLACED";
    /// `FAILED_PRECONDITION`: `trunkline cluster recover` has removed the calling node's datacenter. Used only between nodes.
    pub const DATACENTER_LOST: &str = "DATACENTER_LOST";
    /// `UNAUTHENTICATED`, `UNAVAILABLE`: The call has no token or client certificate, or its credential is invalid or has expired.
    /// The message says which. `UNAVAILABLE` only ends a call of the Google Cloud Pub/Sub API that had a valid token at its start.
    pub const UNAUTHENTICATED: &str = "UNAUTHENTICATED";
    /// `PERMISSION_DENIED`: The caller does not have the permission that the message names.
    pub const PERMISSION_DENIED: &str = "PERMISSION_DENIED";
    /// `RESOURCE_EXHAUSTED`: The principal or the topic prefix has reached a quota. If `ErrorInfo.metadata` has
    /// `throttled = "yes"`, the quota limits a rate or the open streams: retry after the delay in `RetryInfo`, as often as
    /// necessary. Any other quota applies until it is raised or its usage falls.
    pub const QUOTA_EXCEEDED: &str = "QUOTA_EXCEEDED";
    /// Any code: The call was rejected, and no more specific reason applies. The code and the message give
    /// the cause.
    pub const REFUSED: &str = "REFUSED";
}

fn with_info(code: Code, message: impl Into<String>, reason: &str) -> Status {
    let details = ErrorDetails::with_error_info(reason, DOMAIN, []);
    Status::with_error_details(code, message, details)
}

/// Returns an `INVALID_ARGUMENT` error for one field of a request. Its message is `field` followed by `problem`,
/// such as "messages must not be empty".
///
/// The error has a `BadRequest` detail, and is marked `stored = "no"` because the request had no effect.
pub fn invalid(field: impl Into<String>, problem: impl Into<String>) -> Status {
    let (field, problem) = (field.into(), problem.into());
    let message = format!("{field} {problem}");
    let mut details = ErrorDetails::with_bad_request_violation(field, problem);
    details.set_error_info(reason::INVALID, DOMAIN, [("stored".to_owned(), "no".to_owned())]);
    Status::with_error_details(Code::InvalidArgument, message, details)
}

/// Returns `FAILED_PRECONDITION` with one of the constants in [`reason`].
pub fn failed_precondition(reason: &str, message: impl Into<String>) -> Status {
    with_info(Code::FailedPrecondition, message, reason)
}

/// Returns `UNAVAILABLE` with one of the constants in [`reason`]. The call may have taken effect.
pub fn unavailable(reason: &str, message: impl Into<String>) -> Status {
    with_info(Code::Unavailable, message, reason)
}

/// Returns the error for a call that this node rejects because it has applied different Raft entries of `group`
/// than another node has.
///
/// The error is `UNAVAILABLE` with reason `STALE`. It is marked `stored = "no"` because the call had no effect.
pub fn diverged(group: trunkline_types::GroupId) -> Status {
    not_stored(&unavailable(reason::STALE, format!("{group} has diverged on this node; use another node")))
}

/// Returns `ALREADY_EXISTS` with reason `OPTIONS_DIFFER`, for an attempt to create a resource that exists with
/// different options.
pub fn already_exists(message: impl Into<String>) -> Status {
    with_info(Code::AlreadyExists, message, reason::OPTIONS_DIFFER)
}

/// Returns `DEADLINE_EXCEEDED` for a call that has timed out. The call may have taken effect.
pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("no response before the deadline")
}

/// Returns `CANCELLED` for the audit record of a call that has ended without an outcome.
pub fn cancelled() -> Status {
    Status::cancelled("the call was cancelled or has timed out; it may have taken effect")
}

/// Returns a `NOT_FOUND` error with `message`, for a resource that does not exist.
pub fn not_found(message: impl Into<String>) -> Status {
    with_info(Code::NotFound, message, reason::NOT_FOUND)
}

/// Returns `RESOURCE_EXHAUSTED` with reason `OVERLOADED`, a retry delay and `stored = "no"`, for a request
/// that admission control has rejected.
pub fn overloaded(message: impl Into<String>, retry_after: Duration) -> Status {
    let mut details = ErrorDetails::with_retry_info(Some(retry_after));
    details.set_error_info(reason::OVERLOADED, DOMAIN, [("stored".to_owned(), "no".to_owned())]);
    Status::with_error_details(Code::ResourceExhausted, message, details)
}

/// Returns `RESOURCE_EXHAUSTED` with reason `QUOTA_EXCEEDED`, a retry delay and `stored = "no"`.
pub fn quota_exceeded(message: impl Into<String>, retry_after: Duration) -> Status {
    let mut details = ErrorDetails::with_retry_info(Some(retry_after));
    details.set_error_info(reason::QUOTA_EXCEEDED, DOMAIN, [("stored".to_owned(), "no".to_owned())]);
    Status::with_error_details(Code::ResourceExhausted, message, details)
}

/// Like [`quota_exceeded`], for a quota that only slows the caller down. The error is marked `throttled = "yes"`, and
/// clients retry it for as long as necessary.
pub fn throttled(message: impl Into<String>, retry_after: Duration) -> Status {
    with_metadata(&quota_exceeded(message, retry_after), "throttled", "yes")
}

/// Returns the retry delay of an error that is marked as [`throttled`].
pub fn throttle_delay(status: &Status) -> Option<Duration> {
    metadata_of(status, "throttled").and_then(|_| retry_after(status))
}

/// Returns `UNAVAILABLE` with `stored = "no"` and `wrong_address = "yes"`, for a call that another server can handle, but
/// this one only after an operator has changed the cluster.
pub fn wrong_address(reason: &str, message: impl Into<String>) -> Status {
    with_metadata(&not_stored(&unavailable(reason, message)), "wrong_address", "yes")
}

/// Returns whether the error comes from [`wrong_address`].
pub fn is_wrong_address(status: &Status) -> bool {
    metadata_of(status, "wrong_address").is_some()
}

/// Returns `UNAVAILABLE` with reason `TOPIC_RESTORING`, a retry delay of 1 s and `stored = "no"`.
pub fn topic_restoring(topic: &str) -> Status {
    let mut details = ErrorDetails::with_retry_info(Some(Duration::from_secs(1)));
    details.set_error_info(reason::TOPIC_RESTORING, DOMAIN, [("stored".to_owned(), "no".to_owned())]);
    let message = format!(
        "topic {topic} is being restored or imported; if that has stopped, repeat it or delete the topic"
    );
    Status::with_error_details(Code::Unavailable, message, details)
}

/// Returns `UNAUTHENTICATED` with `stored = "no"`. Apply [`maybe_stored`] if it ends a call that has already begun.
pub fn unauthenticated(message: impl Into<String>) -> Status {
    not_stored(&with_info(Code::Unauthenticated, message, reason::UNAUTHENTICATED))
}

/// Returns `PERMISSION_DENIED` with `stored = "no"`. Apply [`maybe_stored`] if it ends a call that has already had an
/// effect.
pub fn permission_denied(message: impl Into<String>) -> Status {
    not_stored(&with_info(Code::PermissionDenied, message, reason::PERMISSION_DENIED))
}

/// Returns `RESOURCE_EXHAUSTED` with reason `DISK_FULL` and a retry delay.
pub fn disk_full(message: impl Into<String>) -> Status {
    let mut details = ErrorDetails::with_retry_info(Some(DISK_FULL_RETRY));
    details.set_error_info(reason::DISK_FULL, DOMAIN, []);
    Status::with_error_details(Code::ResourceExhausted, message, details)
}

/// Returns `RESOURCE_EXHAUSTED` with reason `PRODUCER_LIMIT`, for a push that would exceed a limit on deduplication
/// state, such as the number of producers per topic. It has no retry delay, because waiting does not help.
pub fn producer_limit(message: impl Into<String>) -> Status {
    with_info(Code::ResourceExhausted, message, reason::PRODUCER_LIMIT)
}

/// Returns the `INVALID_ARGUMENT` error for a batch whose sequence numbers belong to other records.
pub fn sequence_reused() -> Status {
    let problem = "was already used for records that differ, or that can no longer be compared; use a new producer ID or epoch";
    with_metadata(&invalid("batch.producer_sequence", problem), "problem", "sequence")
}

/// Returns a copy of the error that is marked `stored = "no"`. The mark guarantees to the caller that the request
/// stored nothing, so a retry cannot create a duplicate.
///
/// The mark is part of the `ErrorInfo` detail. If the error has no such detail, one is added with the reason
/// `REFUSED`.
pub fn not_stored(status: &Status) -> Status {
    let mut details = status.get_error_details();
    let mut metadata = details.error_info().map(|info| info.metadata.clone()).unwrap_or_default();
    let reason = details.error_info().map_or_else(|| reason::REFUSED.to_owned(), |info| info.reason.clone());
    metadata.insert("stored".to_owned(), "no".to_owned());
    details.set_error_info(reason, DOMAIN, metadata);
    Status::with_error_details(status.code(), status.message(), details)
}

/// Returns a copy of the error without the mark `stored = "no"`, so that the caller must assume that its message
/// may have been stored.
pub fn maybe_stored(status: &Status) -> Status {
    let mut details = status.get_error_details();
    let Some(mut info) = details.error_info().cloned() else { return status.clone() };
    info.metadata.remove("stored");
    details.set_error_info(info.reason, DOMAIN, info.metadata);
    Status::with_error_details(status.code(), status.message(), details)
}

/// Shortens an error whose gRPC trailers would exceed [`STATUS_BYTES_MAX`]. Clients and proxies reset the call or
/// the whole connection when trailers are too large.
///
/// A shortened error keeps its code, its reason, its retry delay, the first 512 bytes of its message, and metadata
/// values of up to 256 bytes.
pub fn fit_in_trailers(status: Status) -> Status {
    const MESSAGE_BYTES: usize = 512;
    const METADATA_BYTES: usize = 256;
    // Percent-encoding triples the message at most, and base64 makes four bytes of three.
    if 3 * status.message().len() + status.details().len().div_ceil(3) * 4 <= STATUS_BYTES_MAX {
        return status;
    }
    let mut details = ErrorDetails::new();
    if let Some(delay) = retry_after(&status) {
        details.set_retry_info(Some(delay));
    }
    if let Some(mut info) = status.get_details_error_info() {
        info.metadata.retain(|_, value| value.len() <= METADATA_BYTES);
        details.set_error_info(info.reason, DOMAIN, info.metadata);
    }
    let start = &status.message()[..status.message().floor_char_boundary(MESSAGE_BYTES)];
    Status::with_error_details(status.code(), format!("{start} [truncated]"), details)
}

/// Returns the descriptor of `google/rpc/error_details.proto`, for server reflection.
pub fn detail_descriptors() -> prost_types::FileDescriptorSet {
    use prost::Message as _;
    let mut set = prost_types::FileDescriptorSet::decode(tonic_types::pb::FILE_DESCRIPTOR_SET)
        .expect("tonic-types ships valid descriptors");
    // Our own descriptors already have the other files, under their standard paths.
    set.file.retain(|file| file.name().ends_with("error_details.proto"));
    set.file.iter_mut().for_each(|file| file.name = Some("google/rpc/error_details.proto".to_owned()));
    set
}

/// Returns whether the error guarantees that nothing was stored.
pub fn is_not_stored(status: &Status) -> bool {
    let certain = !matches!(
        status.code(),
        Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Internal | Code::Ok
    );
    certain
        && status
            .get_details_error_info()
            .is_some_and(|info| info.metadata.get("stored").is_some_and(|stored| stored == "no"))
}

/// Returns the reason in the error's `ErrorInfo`, if it has one.
pub fn reason_of(status: &Status) -> Option<String> {
    status.get_details_error_info().map(|info| info.reason)
}

/// Returns the canonical gRPC name of a code, such as `NOT_FOUND`.
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Returns a copy of the error with an additional entry in `ErrorInfo.metadata`.
pub fn with_metadata(status: &Status, key: &str, value: impl Into<String>) -> Status {
    let mut details = status.get_error_details();
    let info = details.error_info();
    let reason = info.map(|info| info.reason.clone()).unwrap_or_default();
    let mut metadata = info.map(|info| info.metadata.clone()).unwrap_or_default();
    metadata.insert(key.to_owned(), value.into());
    details.set_error_info(reason, DOMAIN, metadata);
    Status::with_error_details(status.code(), status.message(), details)
}

/// Returns the value of `key` in the error's `ErrorInfo.metadata`.
pub fn metadata_of(status: &Status, key: &str) -> Option<String> {
    status.get_details_error_info().and_then(|info| info.metadata.get(key).cloned())
}

/// Returns the delay in the error's `RetryInfo`, if it has one.
pub fn retry_after(status: &Status) -> Option<Duration> {
    status.get_details_retry_info().and_then(|info| info.retry_delay)
}

/// Converts an error to a `google.rpc.Status` message, for use in a field such as `PushResult.error`.
pub fn to_message(status: &Status) -> tonic_types::Status {
    use prost::Message as _;
    tonic_types::Status::decode(status.details())
        .unwrap_or_else(|_| tonic_types::Status {
            code: status.code() as i32,
            message: status.message().to_owned(),
            details: Vec::new(),
        })
        .with_code(status)
}

/// Converts a `google.rpc.Status` message, such as `PushResult.error`, to an error. The reverse of [`to_message`].
pub fn from_message(message: &tonic_types::Status) -> Status {
    use prost::Message as _;
    Status::with_details(Code::from(message.code), message.message.clone(), message.encode_to_vec().into())
}

trait WithCode {
    fn with_code(self, status: &Status) -> Self;
}

impl WithCode for tonic_types::Status {
    /// Copies the code and the message from `status`, because they are not in the decoded details if it has
    /// none.
    fn with_code(mut self, status: &Status) -> Self {
        self.code = status.code() as i32;
        status.message().clone_into(&mut self.message);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rejections_are_not_stored() {
        let plain = unavailable(reason::UNREACHABLE, "no store answers");
        assert!(!is_not_stored(&plain));
        assert!(is_not_stored(&not_stored(&plain)));
        assert!(is_not_stored(&invalid("topic", "must not be empty")));
        for code in [Code::Internal, Code::Unknown, Code::Cancelled, Code::DeadlineExceeded] {
            assert!(!is_not_stored(&not_stored(&Status::new(code, ""))), "{code:?} is never certain");
        }
        let without_reason = not_stored(&Status::resource_exhausted("too many topics"));
        assert_eq!(reason_of(&without_reason).as_deref(), Some("REFUSED"));
        assert_eq!(reason_of(&not_stored(&plain)).as_deref(), Some(reason::UNREACHABLE));
    }

    #[test]
    fn status_round_trips_through_message() {
        let error = overloaded("64 MiB of appends are waiting", Duration::from_millis(250));
        let back = from_message(&to_message(&error));
        assert_eq!((back.code(), back.message()), (error.code(), error.message()));
        assert_eq!(retry_after(&back), Some(Duration::from_millis(250)));
        let bare = from_message(&to_message(&Status::aborted("x")));
        assert_eq!((bare.code(), bare.message()), (Code::Aborted, "x"));
    }

    #[test]
    fn large_errors_are_truncated() {
        let error = fit_in_trailers(invalid("topic", "é".repeat(1 << 20)));
        assert!(error.message().starts_with("topic éé") && error.message().ends_with("é [truncated]"));
        assert!(3 * error.message().len() + 2 * error.details().len() < STATUS_BYTES_MAX);
        assert_eq!((error.code(), is_not_stored(&error)), (Code::InvalidArgument, true));
    }

    #[test]
    fn longest_expired_list_is_kept() {
        let all = (0..1_000).map(|index| index.to_string()).collect::<Vec<_>>().join(",");
        let error =
            with_metadata(&failed_precondition(reason::DELIVERY_EXPIRED, "x".repeat(300)), "expired", &all);
        assert_eq!(metadata_of(&fit_in_trailers(error), "expired"), Some(all));
    }
}
