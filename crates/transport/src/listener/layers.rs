//! The tower layers that every gRPC call to a listener passes through, outermost first:
//!
//! | layer | effect |
//! |---|---|
//! | [`Admit`] | Authenticates and authorizes the caller, applies the method's limits, and writes the audit record. |
//! | [`TraceContext`] | Extracts the caller's `traceparent`. |
//! | [`Deadline`] | Determines the deadline, and cancels a unary call when it passes. |
//!
//! A layer is a `tower::Service` of [`Request`] that rejects a call with a `Status`.
//! It runs once per call, before any message is read, and must not allocate on its way to the handler: its
//! future is a plain type, not a box. A check that is not specific to gRPC belongs in [`admission`](crate::admission).
//!
//! The limits on request bytes apply to each message, so `framing.rs` enforces them. Calls through
//! [`InProcessTransport`](crate::InProcessTransport) do not pass through a listener or its layers.

use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Either, Map};
use pin_project_lite::pin_project;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, Timeout, timeout_at};
use tower::Service;
use trunkline_api::{Status, status};
use trunkline_rpc::Limits;
use trunkline_types::access::Permission;
use trunkline_types::limits::{DEADLINE_DEFAULT, DEADLINE_MAX};

use super::headers;
use crate::admission::{Call, CallHead, Connection, InFlight};
use crate::bounds::NO_DEADLINE_TIMEOUT;

/// Wraps `handler` in all layers.
pub(super) fn stack<S>(handler: S) -> Admit<TraceContext<Deadline<S>>> {
    Admit(TraceContext(Deadline(handler)))
}

/// Returns the handler of the error with which the layers may fail `request`. It holds back a client that retries at once.
///
/// It runs outside the layers, so that the call has released its slot and its request by then.
pub(super) fn hold_back<B, T: Send + 'static>(
    request: &Request<Arrival<B>>,
) -> impl FnOnce(Status) -> BoxFuture<'static, Result<T, Status>> + Send + use<B, T> {
    let timeout = request.header("grpc-timeout").and_then(parse).unwrap_or(DEADLINE_DEFAULT);
    let (connection, deadline) =
        (request.body.connection.clone(), Instant::now() + timeout.min(DEADLINE_MAX));
    move |error: Status| {
        let held = async move {
            connection.hold_back(&error, deadline).await;
            Err::<T, Status>(error)
        };
        held.boxed()
    }
}

/// Admits or rejects a call, and records its outcome. The inner service receives the [`InFlight`].
///
/// A stream outlives this layer's future, so the task of its handler records its outcome.
pub(crate) struct Admit<S>(S);

/// The body of a request on its way to [`Admit`].
pub(crate) struct Arrival<B> {
    pub(crate) connection: Arc<Connection>,
    pub(crate) limits: Limits,
    pub(crate) permissions: &'static [Permission],
    pub(crate) is_audited: bool,
    pub(crate) body: B,
}

pin_project! {
    /// The future of an admitted call.
    pub(crate) struct Admitted<F> {
        #[pin]
        response: F,
        call: Call,
    }
}

impl<S, B> Service<Request<Arrival<B>>> for Admit<S>
where
    S: Service<Request<(InFlight, B)>, Error = Status>,
{
    type Response = S::Response;
    type Error = Status;
    type Future = Either<Admitted<S::Future>, Ready<Result<S::Response, Status>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Arrival<B>>) -> Self::Future {
        let Request { head, is_unary, body: arrival, .. } = request;
        let Arrival { connection, limits, permissions, is_audited, body } = arrival;
        let credential = headers::authenticate_call(connection.peer(), &head);
        let (method, forwarded_for) = (head.uri.path(), headers::forwarded_for(&head));
        let trace = headers::trace_context(&head);
        let call_head = CallHead {
            method,
            limits,
            permissions,
            is_audited,
            forwarded_for,
            is_unary,
            trace: trace.as_ref(),
        };
        let is_pop = method == trunkline_api::v1::pop_service::POP.path();
        let connection_id = if is_pop { headers::connection_id(&connection, &head) } else { None };
        let may_time_out_unnoticed = is_pop && headers::has_timeout_behind_proxy(&head);
        match InFlight::admit(connection, call_head, credential) {
            Ok(mut in_flight) => {
                in_flight.set_connection_id(connection_id, may_time_out_unnoticed);
                let call = in_flight.call().clone();
                Either::Left(Admitted {
                    response: self.0.call(Request::new(head, is_unary, (in_flight, body))),
                    call,
                })
            }
            Err(error) => Either::Right(ready(Err(error))),
        }
    }
}

impl<F: Future<Output = Result<T, Status>>, T> Future for Admitted<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        this.response.poll(context).map(|outcome| this.call.finish(outcome))
    }
}

type Flatten<T> = fn(Result<Result<T, Status>, Elapsed>) -> Result<T, Status>;

/// Sets the deadline of a call.
///
/// A unary call always has one: [`DEADLINE_DEFAULT`] unless the caller chooses another, and at most
/// [`DEADLINE_MAX`]. This layer cancels the call when it passes. A stream has a deadline only if the caller sets
/// one. It outlives this layer's future, so the task of its handler enforces the deadline.
pub(crate) struct Deadline<S>(S);

impl<S, B> Service<Request<B>> for Deadline<S>
where
    S: Service<Request<B>, Error = Status>,
{
    type Response = S::Response;
    type Error = Status;
    type Future = Either<Map<Timeout<S::Future>, Flatten<S::Response>>, S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let timeout = request.header("grpc-timeout").and_then(parse);
        if !request.is_unary {
            request.deadline = timeout.map(|timeout| Instant::now() + timeout.min(NO_DEADLINE_TIMEOUT));
            return Either::Right(self.0.call(request));
        }
        let deadline = Instant::now() + timeout.unwrap_or(DEADLINE_DEFAULT).min(DEADLINE_MAX);
        request.deadline = Some(deadline);
        let flatten: Flatten<S::Response> =
            |result| result.unwrap_or_else(|_| Err(status::deadline_exceeded()));
        Either::Left(timeout_at(deadline, self.0.call(request)).map(flatten))
    }
}

/// Parses a `grpc-timeout` header, which has at most eight digits and a unit. Returns `None` if it is malformed.
fn parse(header: &str) -> Option<Duration> {
    let (digits, unit) = header.split_at_checked(header.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3_600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

/// A longer `traceparent` header is ignored, because a call keeps it in memory. A valid one has 55 bytes.
const TRACEPARENT_BYTES_MAX: usize = 128;

/// Passes the W3C `traceparent` header of another node on to the handler.
///
/// The node that owns the handler starts the span, because in-process calls need one too. The span of a client's call
/// starts earlier, in [`admission`](crate::admission).
pub(crate) struct TraceContext<S>(S);

impl<S, B> Service<Request<B>> for TraceContext<S>
where
    S: Service<Request<B>, Error = Status>,
{
    type Response = S::Response;
    type Error = Status;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let traceparent = request.header("traceparent").filter(|value| value.len() <= TRACEPARENT_BYTES_MAX);
        request.trace = traceparent.map(str::to_owned);
        self.0.call(request)
    }
}

// A gRPC call on its way through the layers.

/// A call whose headers have arrived. Layers read `head` and record their results in the other fields.
///
/// These results are not stored in `http::Extensions`, because that would allocate for every call.
pub(super) struct Request<B> {
    pub(super) head: http::request::Parts,
    /// Whether the call has a handler of ours that takes one request and returns one response.
    pub(super) is_unary: bool,
    /// The time at which the call is cancelled. `None` for a stream without a deadline.
    pub(super) deadline: Option<Instant>,
    /// The caller's W3C `traceparent`.
    pub(super) trace: Option<String>,
    /// The input of the innermost service.
    pub(super) body: B,
}

impl<B> Request<B> {
    pub(super) fn new(head: http::request::Parts, is_unary: bool, body: B) -> Self {
        Self { head, is_unary, deadline: None, trace: None, body }
    }

    /// Returns the value of a header, or `None` if it is missing or not ASCII.
    pub(super) fn header(&self, name: &'static str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }
}

#[cfg(test)]
mod tests {
    use tower::{ServiceExt as _, service_fn};
    use trunkline_api::Code;

    use super::*;

    /// Returns a unary request with one header.
    fn request(name: &str, value: &str) -> Request<()> {
        let request = http::Request::post("/a.B/C").header(name, value).body(()).expect("the head is valid");
        Request::new(request.into_parts().0, true, ())
    }

    /// Returns a service that responds with its request, so that a test sees what a layer has passed on.
    fn echo() -> impl Service<Request<()>, Response = Request<()>, Error = Status> {
        service_fn(|request| ready(Ok(request)))
    }

    #[tokio::test(start_paused = true)]
    async fn only_unary_calls_have_a_default_and_a_maximum() {
        for (is_unary, header, expected) in [
            (true, "2S", Some(Duration::from_secs(2))),
            (true, "malformed", Some(DEADLINE_DEFAULT)),
            (true, "1H", Some(DEADLINE_MAX)),
            (false, "1H", Some(Duration::from_secs(3_600))),
            (false, "malformed", None),
        ] {
            let request = Request { is_unary, ..request("grpc-timeout", header) };
            let passed = Deadline(echo()).oneshot(request).await.unwrap();
            assert_eq!(passed.deadline.map(|deadline| deadline - Instant::now()), expected, "{header}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unary_call_is_cancelled_at_its_deadline() {
        let request = request("grpc-timeout", "250m");
        let (started, hang) = (Instant::now(), service_fn(|_| std::future::pending::<Result<(), Status>>()));
        let error = Deadline(hang).oneshot(request).await.unwrap_err();
        assert_eq!((error.code(), started.elapsed()), (Code::DeadlineExceeded, Duration::from_millis(250)));
    }

    #[test]
    fn parses_digits_and_unit() {
        for (text, expected) in [
            ("250m", Some(Duration::from_millis(250))),
            ("99999999n", Some(Duration::from_nanos(99_999_999))),
            ("2H", Some(Duration::from_secs(7_200))),
            ("1M", Some(Duration::from_secs(60))),
            ("3S", Some(Duration::from_secs(3))),
            ("7u", Some(Duration::from_micros(7))),
            ("", None),
            ("S", None),
            ("10", None),
            ("999999999S", None),
            ("-1S", None),
            ("1é", None),
        ] {
            assert_eq!(parse(text), expected, "{text:?}");
        }
    }

    #[tokio::test]
    async fn passes_on_a_traceparent_of_bounded_length() {
        for (length, is_kept) in
            [(55, true), (TRACEPARENT_BYTES_MAX, true), (TRACEPARENT_BYTES_MAX + 1, false)]
        {
            let traceparent = "0".repeat(length);
            let request = request("traceparent", &traceparent);
            let passed = TraceContext(echo()).oneshot(request).await.unwrap();
            assert_eq!(passed.trace, is_kept.then_some(traceparent));
        }
    }
}
