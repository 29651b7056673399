//! Calls the public API of the server in which the gateway runs, and translates its errors.

use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{once, poll_fn};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use trunkline_api::method::{Streaming, Unary};
use trunkline_api::status::{self, reason};
use trunkline_api::{Code, Message, Status};
use trunkline_ports::{CallContext, Handler, Process, Receiver, Router, Sender};
use trunkline_types::limits::PAGE_SIZE_MAX;

/// Native field names in error messages, each with its name in the Google API.
const FIELDS: [(&str, &str); 13] = [
    ("].payload", "].data"),
    ("].key", "].ordering_key"),
    ("options.retention_age", "message_retention_duration"),
    ("options.ack_deadline", "ack_deadline_seconds"),
    ("options.delete_after_idle", "expiration_policy.ttl"),
    ("options.key_delivery", "enable_message_ordering"),
    ("options.retry.min", "retry_policy.minimum_backoff"),
    ("options.retry.max", "retry_policy.maximum_backoff"),
    ("options.dead_letter.topic", "dead_letter_policy.dead_letter_topic"),
    ("options.dead_letter.attempts", "dead_letter_policy.max_delivery_attempts"),
    ("options.filter", "filter"),
    ("options.labels", "labels"),
    ("to.time", "time"),
];

/// The public methods of one push or pop server. A call runs its handler directly, without a connection.
#[derive(Debug)]
pub(crate) struct Native {
    router: Router,
    pub(crate) process: Process,
}

impl Native {
    pub(crate) fn new(router: Router, process: Process) -> Self {
        Self { router, process }
    }

    /// Makes a unary call as the caller of `context`, and until its deadline.
    pub(crate) async fn call<Q: Message, A: Message + Default>(
        &self,
        context: &CallContext,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        let Some(Handler::Unary(handler)) = self.router.handler(method.path()) else {
            unreachable!("the server provides {method:?}")
        };
        let encoded = request.encode_to_vec();
        drop(request);
        let response = timeout_at(context.deadline, handler(context.clone(), encoded.into())).await;
        let response = response.map_err(|_| status::deadline_exceeded())?.map_err(translate)?;
        A::decode(response).map_err(|error| Status::internal(format!("malformed message: {error}")))
    }

    /// Opens a stream as the caller of `context`. Dropping the receiver cancels it.
    pub(crate) fn open<Q, A>(
        &self,
        context: &CallContext,
        method: Streaming<Q, A>,
    ) -> (Sender<Q>, Receiver<A>) {
        let Some(Handler::Streaming(handler)) = self.router.handler(method.path()) else {
            unreachable!("the server provides {method:?}")
        };
        let ((sender, mut requests), (responder, mut responses)) =
            (mpsc::channel::<Bytes>(1), mpsc::channel(1));
        let requests = poll_fn(move |task| requests.poll_recv(task)).map(Ok).boxed();
        let (handled, (done, outcome)) = (handler(context.clone(), requests, responder), oneshot::channel());
        let task =
            self.process.spawn("pubsub-stream", async { drop(done.send(handled.await)) }).abort_on_drop();
        let error = once(async move {
            let _task = task;
            outcome.await.ok()?.err().map(|error| Err(translate(error)))
        });
        let responses = poll_fn(move |task| responses.poll_recv(task)).map(Ok).chain(error.filter_map(ready));
        (Sender::new(sender), Receiver::new(responses.boxed()))
    }
}

/// Returns `context` with a deadline that is at most `timeout` away.
pub(crate) fn within(context: &CallContext, timeout: Duration) -> CallContext {
    CallContext { deadline: context.deadline.min(Instant::now() + timeout), ..context.clone() }
}

/// Converts a native error to the code and the field names that Google's clients expect.
pub(crate) fn translate(error: Status) -> Status {
    match error.code() {
        Code::InvalidArgument if has_reason(&error, reason::INVALID) => {
            let rename = |message: String, (native, google): &(&str, &str)| message.replace(native, google);
            let message = FIELDS.iter().fold(error.message().to_owned(), rename);
            message.split_once(' ').map_or(error, |(field, problem)| status::invalid(field, problem))
        }
        // Google's clients never retry FAILED_PRECONDITION.
        Code::FailedPrecondition if has_reason(&error, reason::STALE) => {
            status::unavailable(reason::STALE, error.message())
        }
        _ => error,
    }
}

pub(crate) fn has_reason(error: &Status, reason: &str) -> bool {
    status::reason_of(error).as_deref() == Some(reason)
}

/// Returns whether repeating a call that has failed with `error` cannot help.
pub(crate) fn is_permanent(error: &Status) -> bool {
    matches!(
        error.code(),
        Code::InvalidArgument | Code::NotFound | Code::PermissionDenied | Code::Unauthenticated
    )
}

/// Fails with `UNIMPLEMENTED` if a request sets one of `fields`, which are given as (name, is set).
pub(crate) fn reject_unsupported(fields: &[(&str, bool)]) -> Result<(), Status> {
    let Some((field, _)) = fields.iter().find(|(_, is_set)| *is_set) else { return Ok(()) };
    Err(status::not_stored(&Status::unimplemented(format!("{field} is not supported by Trunkline"))))
}

/// Converts the field `page_size`. Google lowers a size above its limit instead of rejecting it.
pub(crate) fn page_size(size: i32) -> Result<u32, Status> {
    let size = u32::try_from(size).map_err(|_| status::invalid("page_size", "must not be negative"))?;
    Ok(size.min(u32::try_from(PAGE_SIZE_MAX).unwrap_or(u32::MAX)))
}

/// Returns the paths of the field `update_mask`, which must have some.
pub(crate) fn mask_paths(mask: Option<prost_types::FieldMask>) -> Result<Vec<String>, Status> {
    let paths = mask.map(|mask| mask.paths).filter(|paths| !paths.is_empty());
    paths.ok_or_else(|| status::invalid("update_mask", "must name at least one field"))
}

/// Returns the error for a path of `update_mask` that names no field which can be updated.
pub(crate) fn not_updatable(path: &str) -> Status {
    let path = &path[..path.floor_char_boundary(100)];
    status::invalid("update_mask", format!("names {path:?}, which is not a field that can be updated"))
}

pub(crate) const fn seconds(seconds: i64) -> prost_types::Duration {
    prost_types::Duration { seconds, nanos: 0 }
}
