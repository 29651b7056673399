//! The deadline of a call, from its `grpc-timeout` header.

use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{Either, Map};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, Timeout, timeout_at};
use tower::Service;
use trunkline_api::{Status, status};
use trunkline_types::limits::{DEADLINE_DEFAULT, DEADLINE_MAX};

use crate::bounds::NO_DEADLINE_TIMEOUT;
use crate::listener::request::Request;

type Flatten<T> = fn(Result<Result<T, Status>, Elapsed>) -> Result<T, Status>;

/// Sets the deadline of a call.
///
/// A unary call always has one: [`DEADLINE_DEFAULT`] unless the caller chooses another, and at most
/// [`DEADLINE_MAX`]. This layer cancels the call when it passes. A stream has a deadline only if the caller sets
/// one. It outlives this layer's future, so the task of its handler enforces the deadline.
pub(crate) struct Deadline<S>(pub(super) S);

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

#[cfg(test)]
mod tests {
    use tower::{ServiceExt as _, service_fn};
    use trunkline_api::Code;

    use super::*;
    use crate::listener::layers::testing::{echo, request};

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
}
