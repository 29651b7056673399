//! Repeats the requests to an object store that fail for a while, or hang.
//!
//! The client library retries for only a few seconds, and cannot tell a wrong endpoint from an outage.

use std::error::Error as _;
use std::iter;
use std::sync::Mutex;
use std::time::Duration;

use object_store::client::HttpError;
use object_store::{Error, Result};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};
use trunkline_types::MutexExt as _;

/// No further attempt starts this long after the first one.
const RETRY_TIME_MAX: Duration = Duration::from_secs(600);
const BACKOFF_FIRST: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// A request counts as hanging after this time, or after [`TIMEOUT_FACTOR`] times as long as the slowest one that has
/// succeeded. Each repetition gets twice the time, because the link may only be slow.
const TIMEOUT_MIN: Duration = Duration::from_secs(30);
const TIMEOUT_FACTOR: u32 = 3;
/// The parts of an error's text that mark a temporary response. The library has no public type for its status.
const TEMPORARY_RESPONSES: [&str; 9] = [
    "status code: 408",
    "status code: 429",
    "status code: 500",
    "status code: 502",
    "status code: 503",
    "status code: 504",
    // S3 also reports these with other statuses.
    "InternalError",
    "RequestTimeout",
    "SlowDown",
];

/// The retry policy of one location.
#[derive(Debug, Default)]
pub(super) struct Retries {
    /// The duration of the slowest request that has got its result. `None` until the store has responded.
    slowest: Mutex<Option<Duration>>,
}

/// One attempt of an operation, which can consist of several requests.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    retries: &'a Retries,
    /// The number of earlier attempts that have timed out.
    timeouts: u32,
}

impl Retries {
    /// Runs `operation` until it succeeds, fails permanently or has taken [`RETRY_TIME_MAX`]. It must be safe to repeat.
    pub(super) async fn run<'a, T, F>(&'a self, operation: impl Fn(Attempt<'a>) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let (started, mut backoff, mut timeouts) = (Instant::now(), BACKOFF_FIRST, 0);
        loop {
            let error = match operation(Attempt { retries: self, timeouts }).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if !self.is_temporary(&error) || started.elapsed() >= RETRY_TIME_MAX {
                return Err(error);
            }
            timeouts += u32::from(is_caused_by::<Elapsed>(&error));
            // The library adds jitter with its own retries.
            sleep(backoff).await;
            backoff = BACKOFF_MAX.min(2 * backoff);
        }
    }

    fn is_temporary(&self, error: &Error) -> bool {
        if !matches!(error, Error::Generic { .. }) {
            return false;
        }
        if is_caused_by::<HttpError>(error) {
            // A store that has never responded probably has a wrong address.
            return self.slowest.locked().is_some();
        }
        let text = error.to_string();
        is_caused_by::<Elapsed>(error) || TEMPORARY_RESPONSES.iter().any(|part| text.contains(part))
    }
}

impl Attempt<'_> {
    /// Awaits one request, and fails if it hangs.
    pub(super) async fn request<T>(self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let slowest = self.retries.slowest.locked().unwrap_or_default();
        let limit = TIMEOUT_MIN.max(TIMEOUT_FACTOR * slowest) * 2_u32.pow(self.timeouts);
        let started = Instant::now();
        let result = timeout(limit, request).await;
        let result = result.map_err(|elapsed| Error::Generic { store: "timeout", source: elapsed.into() })?;
        if !matches!(result, Err(Error::Generic { .. })) {
            let mut slowest = self.retries.slowest.locked();
            *slowest = (*slowest).max(Some(started.elapsed()));
        }
        result
    }
}

fn is_caused_by<E: std::error::Error + 'static>(error: &Error) -> bool {
    iter::successors(error.source(), |&cause| cause.source()).any(|cause| cause.is::<E>())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io;

    use object_store::client::HttpErrorKind;

    use super::*;

    fn response(status: u16) -> Error {
        let source = format!("Server returned non-2xx status code: {status} Reason: body").into();
        Error::Generic { store: "test", source }
    }

    fn refused() -> Error {
        let source =
            HttpError::new(HttpErrorKind::Connect, io::Error::from(io::ErrorKind::ConnectionRefused));
        Error::Generic { store: "test", source: source.into() }
    }

    /// Returns whether a request succeeds in the end if it fails with `error` for `seconds`.
    async fn outlasts(retries: &Retries, seconds: u64, error: fn() -> Error) -> bool {
        let end = Instant::now() + Duration::from_secs(seconds);
        let request = move || async move { if Instant::now() < end { Err(error()) } else { Ok(()) } };
        retries.run(|attempt| attempt.request(request())).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn only_temporary_errors_are_retried_and_only_for_ten_minutes() {
        let retries = Retries::default();
        assert!(!outlasts(&retries, 1, refused).await, "the address may be wrong");
        assert!(!outlasts(&retries, 1, || response(400)).await);
        assert!(!outlasts(&retries, 700, || response(503)).await);
        assert!(outlasts(&retries, 500, || response(503)).await);
        assert!(outlasts(&retries, 500, refused).await);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_request_is_repeated_and_slow_link_is_learned() {
        let (retries, attempts) = (Retries::default(), &Cell::new(0));
        for (first_seconds, seconds, expected) in [(9_999, 1, 2), (100, 100, 3), (100, 100, 1)] {
            attempts.set(0);
            let request = move || async move {
                let is_first = attempts.replace(attempts.get() + 1) == 0;
                sleep(Duration::from_secs(if is_first { first_seconds } else { seconds })).await;
                Ok(())
            };
            retries.run(|attempt| attempt.request(request())).await.unwrap();
            assert_eq!(attempts.get(), expected);
        }
    }
}
