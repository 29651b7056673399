//! A location in an object store.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryFutureExt as _};
use object_store::path::Path;
use object_store::{
    BackoffConfig, GetOptions, ObjectStore as _, ObjectStoreExt as _, PutPayload, RetryConfig,
};
use tokio::sync::Mutex;
use trunkline_ports::objects::{ListedObject, ObjectError, ObjectStore};
use trunkline_types::DatacenterName;

use super::{errors, threads};
use crate::bucket::Bucket;
use crate::credentials::Credentials;
use crate::variables::Variables;

/// Enough for a closed connection or a single error. The caller has its own timeouts, and other locations.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(20),
        max_backoff: Duration::from_millis(200),
        base: 3.0,
    },
    max_retries: 2,
    retry_timeout: Duration::from_secs(5),
};

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Remote(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    datacenter: DatacenterName,
    bucket: Bucket,
    credentials: Arc<Credentials>,
    client: Mutex<Option<Arc<Client>>>,
}

/// The library's client, and the variables from which it was built.
struct Client {
    store: Arc<dyn object_store::ObjectStore>,
    variables: Variables,
}

/// Omits the store, which holds credentials.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.variables.fmt(f)
    }
}

impl Client {
    fn error(&self, error: &object_store::Error, may_be_missing: bool) -> ObjectError {
        errors::convert(error, may_be_missing, &self.variables)
    }
}

impl Remote {
    pub(super) fn new(datacenter: DatacenterName, bucket: Bucket, credentials: Arc<Credentials>) -> Self {
        Self(Arc::new(Shared { datacenter, bucket, credentials, client: Mutex::default() }))
    }

    /// Returns a client with the current credentials.
    async fn client(self) -> Result<Arc<Client>, ObjectError> {
        let Shared { datacenter, bucket, credentials, client } = &*self.0;
        let mut current = client.lock().await;
        let variables = credentials.variables(datacenter, bucket)?;
        if let Some(client) = current.as_ref().filter(|client| client.variables == variables) {
            return Ok(client.clone());
        }
        let store = bucket.client(&variables, RETRIES)?;
        Ok(current.insert(Arc::new(Client { store, variables })).clone())
    }
}

impl ObjectStore for Remote {
    fn put(&self, path: String, parts: Vec<Bytes>) -> BoxFuture<'static, Result<(), ObjectError>> {
        threads::run(self.clone().client().and_then(|client| async move {
            let written = client.store.put(&Path::from(path), PutPayload::from_iter(parts)).await;
            written.map(drop).map_err(|error| client.error(&error, false))
        }))
    }

    fn get(&self, path: String, range: Option<Range<u64>>) -> BoxFuture<'static, Result<Bytes, ObjectError>> {
        threads::run(self.clone().client().and_then(|client| async move {
            if range.as_ref().is_some_and(Range::is_empty) {
                return Ok(Bytes::new());
            }
            let (path, options) = (Path::from(path), GetOptions::new().with_range(range));
            match client.store.get_opts(&path, options).and_then(|response| response.bytes()).await {
                Ok(bytes) => Ok(bytes),
                // The object is truncated, which the caller must see as damage and not as an outage.
                Err(error) if errors::is_beyond_the_end(&error) => Ok(Bytes::new()),
                Err(error) => Err(client.error(&error, true)),
            }
        }))
    }

    fn list(&self, folder: String) -> BoxStream<'static, Result<ListedObject, ObjectError>> {
        let listing = self.clone().client().map_ok(|client| {
            client.store.list(Some(&Path::from(folder))).map(move |entry| match entry {
                Ok(entry) => Ok(ListedObject { path: entry.location.into(), bytes: entry.size }),
                Err(error) => Err(client.error(&error, false)),
            })
        });
        threads::run_stream(listing.try_flatten_stream())
    }

    fn delete(&self, paths: Vec<String>) -> BoxFuture<'static, Result<(), ObjectError>> {
        threads::run(self.clone().client().and_then(|client| async move {
            let paths: Vec<_> = paths.into_iter().map(|path| Ok(Path::from(path))).collect();
            let mut results = client.store.delete_stream(stream::iter(paths).boxed());
            while let Some(result) = results.next().await {
                match result.map_err(|error| client.error(&error, true)) {
                    Ok(_) | Err(ObjectError::Missing) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        }))
    }
}
