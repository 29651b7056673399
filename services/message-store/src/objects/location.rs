//! The requests to one location, with their timeouts and their latest failures.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use tokio::time::{Instant, timeout};
use trunkline_ports::objects::{ListedObject, ObjectError, ObjectStore};
use trunkline_types::{DatacenterName, MutexExt as _};

/// A request times out after this time, plus the time of its bytes at [`RATE_MIN`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// In bytes per second.
const RATE_MIN: u64 = 256 << 10;
/// A deletion gets the time of this many bytes per object, because some stores delete one at a time.
const DELETION_BYTES: u64 = 16 << 10;

/// The error of the latest request of one kind.
#[derive(Clone, Debug)]
struct Failure {
    error: ObjectError,
    /// When the requests began to fail.
    since: Instant,
}

/// The kinds of requests. They have separate permissions, so the success of one must not hide the failure of another.
#[derive(Clone, Copy)]
enum RequestKind {
    Put,
    Get,
    List,
    Delete,
    /// The check of the marker's content and of the store's keys.
    Marker,
    /// The check of the store's own configuration, such as its credentials file.
    Configuration,
}

/// A successful check of the marker and of this store's keys.
#[derive(Clone, Debug)]
pub(super) struct VerifiedMarker {
    pub(super) key_ids: Vec<String>,
    pub(super) until: Instant,
}

/// An opened location.
#[derive(Debug)]
pub(crate) struct Location {
    /// The datacenter whose credentials it uses.
    pub(crate) datacenter: DatacenterName,
    pub(crate) url: String,
    /// Every request fails if the location could not be opened.
    store: Result<Arc<dyn ObjectStore>, ObjectError>,
    /// By [`RequestKind`].
    failures: Mutex<[Option<Failure>; 6]>,
    pub(super) verified: Mutex<Option<VerifiedMarker>>,
}

impl Location {
    pub(super) fn new(
        datacenter: DatacenterName,
        url: String,
        store: Result<Arc<dyn ObjectStore>, ObjectError>,
    ) -> Self {
        Self { datacenter, url, store, failures: Mutex::default(), verified: Mutex::default() }
    }

    pub(super) fn is_open(&self) -> bool {
        self.store.is_ok()
    }

    /// See [`ObjectStore::put`].
    pub(crate) async fn put(&self, path: String, parts: Vec<Bytes>) -> Result<(), ObjectError> {
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        self.request(RequestKind::Put, bytes, async { self.store.clone()?.put(path, parts).await }).await
    }

    /// See [`ObjectStore::get`]. Without a range, the object must be small.
    pub(crate) async fn get(&self, path: String, range: Option<Range<u64>>) -> Result<Bytes, ObjectError> {
        let bytes = range.as_ref().map_or(0, |range| range.end - range.start);
        self.request(RequestKind::Get, bytes, async { self.store.clone()?.get(path, range).await }).await
    }

    /// See [`ObjectStore::list`]. The stream ends after an error.
    pub(crate) fn list(
        &self,
        folder: String,
    ) -> impl Stream<Item = Result<ListedObject, ObjectError>> + Send + Unpin + '_ {
        let listing = match &self.store {
            Ok(store) => store.list(folder),
            Err(error) => stream::iter([Err(error.clone())]).boxed(),
        };
        let entries = stream::try_unfold(listing, move |mut listing| async move {
            let next = self.request(RequestKind::List, 0, async { listing.next().await.transpose() }).await?;
            Ok(next.map(|object| (object, listing)))
        });
        entries.boxed()
    }

    /// See [`ObjectStore::delete`].
    pub(crate) async fn delete(&self, paths: Vec<String>) -> Result<(), ObjectError> {
        let bytes = paths.len() as u64 * DELETION_BYTES;
        self.request(RequestKind::Delete, bytes, async { self.store.clone()?.delete(paths).await }).await
    }

    /// Returns the error of a kind of request that currently fails, and for how long it has.
    pub(crate) fn failure(&self) -> Option<(ObjectError, Duration)> {
        let failures = self.failures.locked();
        let oldest = failures.iter().flatten().min_by_key(|failure| failure.since)?;
        // No request is repeated while the configuration is broken, so other errors may be outdated.
        let cause = failures[RequestKind::Configuration as usize].as_ref().unwrap_or(oldest);
        Some((cause.error.clone(), oldest.since.elapsed()))
    }

    /// Returns whether the latest read has failed. Readers then try the other locations first, until a check of the marker succeeds.
    pub(super) fn fails_reads(&self) -> bool {
        self.failures.locked()[RequestKind::Get as usize].is_some()
    }

    async fn request<T>(
        &self,
        kind: RequestKind,
        bytes: u64,
        request: impl Future<Output = Result<T, ObjectError>>,
    ) -> Result<T, ObjectError> {
        let limit = REQUEST_TIMEOUT + Duration::from_secs(bytes / RATE_MIN);
        let timed_out =
            |_| Err(ObjectError::Unavailable(format!("no response within {} s", limit.as_secs())));
        let result = timeout(limit, request).await.unwrap_or_else(timed_out);
        self.record(kind, result.as_ref().err().filter(|error| **error != ObjectError::Missing).cloned());
        result
    }

    /// Records what is wrong with the marker or with the store's keys. The next check of the marker replaces it.
    pub(super) fn set_marker_error(&self, error: Option<String>) {
        self.record(RequestKind::Marker, error.map(ObjectError::Refused));
    }

    /// Returns the latest argument of [`Self::set_configuration_error`].
    pub(super) fn configuration_error(&self) -> Option<ObjectError> {
        let failures = self.failures.locked();
        failures[RequestKind::Configuration as usize].as_ref().map(|failure| failure.error.clone())
    }

    /// Records why the store could not open the location again, or that it could.
    pub(super) fn set_configuration_error(&self, error: Option<ObjectError>) {
        self.record(RequestKind::Configuration, error);
    }

    fn record(&self, kind: RequestKind, error: Option<ObjectError>) {
        let (now, mut failures) = (Instant::now(), self.failures.locked());
        let failure = &mut failures[kind as usize];
        let since = failure.as_ref().map_or(now, |failure| failure.since);
        *failure = error.map(|error| Failure { error, since });
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.url, self.datacenter)
    }
}
