//! In-memory object stores on simulated time, with the faults of real ones.

mod keys;
mod location;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, stream};
use tokio::time::sleep;
use trunkline_ports::objects::{ArchivePorts, ListedObject, ObjectError, ObjectStore, ObjectStores};
use trunkline_types::{DatacenterName, MutexExt as _};

pub use self::keys::MemoryKeys;
pub use self::location::{MemoryLocation, Outage, Request, Traffic};
use crate::random::Random;

const ERASURE_DEADLINE_DEFAULT: Duration = Duration::from_secs(30 * 24 * 3600);

/// Returns the URL that tests use for the location of `datacenter`.
pub fn url_of(datacenter: &str) -> String {
    format!("s3://{datacenter}")
}

/// An object that a store's request is about to delete.
#[derive(Clone, Copy, Debug)]
pub struct Deletion<'a> {
    /// The URL of the location.
    pub url: &'a str,
    /// The path in the location.
    pub path: &'a str,
    /// The datacenter of the store.
    pub by: &'a DatacenterName,
}

type DeletionWatcher = Arc<dyn Fn(Deletion<'_>) + Send + Sync>;

/// All locations of a test, by URL. Each starts empty and without faults. Cheap to clone.
#[derive(Clone)]
pub struct MemoryObjects {
    random: Random,
    keys: MemoryKeys,
    state: Arc<Mutex<State>>,
}

struct State {
    locations: BTreeMap<String, MemoryLocation>,
    cut_off: BTreeSet<DatacenterName>,
    erasure_deadline: Duration,
    watcher: Option<DeletionWatcher>,
}

impl fmt::Debug for MemoryObjects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.state.locked().locations.keys()).finish()
    }
}

impl MemoryObjects {
    /// Creates the locations. Their faults and the keys take their randomness from forks of `random`.
    pub fn new(random: &Random) -> Self {
        let state = State {
            locations: BTreeMap::new(),
            cut_off: BTreeSet::new(),
            erasure_deadline: ERASURE_DEADLINE_DEFAULT,
            watcher: None,
        };
        let keys = MemoryKeys::new(random, "first");
        Self { random: random.fork("objects"), keys, state: Arc::new(Mutex::new(state)) }
    }

    /// Returns the ports of a store in `datacenter`.
    pub fn ports(&self, datacenter: &DatacenterName) -> ArchivePorts {
        ArchivePorts {
            stores: Arc::new(Opener { objects: self.clone(), from: datacenter.clone() }),
            keys: Arc::new(self.keys.clone()),
            erasure_deadline: self.state.locked().erasure_deadline,
        }
    }

    /// Returns the keys that all [`Self::ports`] share.
    pub fn keys(&self) -> &MemoryKeys {
        &self.keys
    }

    /// Sets the erasure deadline of the [`Self::ports`] that are created from now on. The default is 30 days.
    pub fn set_erasure_deadline(&self, deadline: Duration) {
        self.state.locked().erasure_deadline = deadline;
    }

    /// Returns the location with this URL.
    pub fn location(&self, url: &str) -> MemoryLocation {
        let create = || MemoryLocation::new(self.random.fork(url));
        self.state.locked().locations.entry(url.to_owned()).or_insert_with(create).clone()
    }

    /// Returns the location at [`url_of`] `datacenter`.
    pub fn of(&self, datacenter: &str) -> MemoryLocation {
        self.location(&url_of(datacenter))
    }

    /// Returns all locations that have been used, by URL.
    pub fn locations(&self) -> BTreeMap<String, MemoryLocation> {
        self.state.locked().locations.clone()
    }

    /// Lets the stores of `datacenter` reach only its own location, and no other store reach that.
    pub fn cut_off(&self, datacenter: &str) {
        self.state.locked().cut_off.insert(datacenter.into());
    }

    /// Reverses all calls of [`Self::cut_off`].
    pub fn reconnect(&self) {
        self.state.locked().cut_off.clear();
    }

    /// Calls `watcher` before a store's request deletes an object that exists. It replaces the previous watcher.
    pub fn watch_deletions(&self, watcher: impl Fn(Deletion<'_>) + Send + Sync + 'static) {
        self.state.locked().watcher = Some(Arc::new(watcher));
    }
}

/// Opens locations for the stores of one datacenter.
#[derive(Debug)]
struct Opener {
    objects: MemoryObjects,
    from: DatacenterName,
}

impl ObjectStores for Opener {
    fn open(&self, datacenter: &DatacenterName, url: &str) -> Result<Arc<dyn ObjectStore>, ObjectError> {
        Ok(Arc::new(Connection {
            objects: self.objects.clone(),
            location: self.objects.location(url),
            url: url.to_owned(),
            from: self.from.clone(),
            to: datacenter.clone(),
        }))
    }
}

/// One store's access to one location.
#[derive(Clone, Debug)]
struct Connection {
    objects: MemoryObjects,
    location: MemoryLocation,
    url: String,
    from: DatacenterName,
    to: DatacenterName,
}

impl Connection {
    fn is_cut(&self) -> bool {
        let cut_off = &self.objects.state.locked().cut_off;
        self.from != self.to && (cut_off.contains(&self.from) || cut_off.contains(&self.to))
    }

    /// Carries a request to the location, calls `apply` there, and carries the result back.
    fn send<T: Send + 'static>(
        &self,
        request: Request,
        apply: impl FnOnce(&Self) -> Result<T, ObjectError> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, ObjectError>> {
        let connection = self.clone();
        let exchange = async move {
            let one_way = connection.location.count(request) / 2;
            travel(one_way).await;
            let admitted = match connection.is_cut() {
                true => Err(ObjectError::Unavailable("the datacenter is unreachable".to_owned())),
                false => connection.location.admit(request, &connection.from).await,
            };
            let result = admitted.and_then(|()| apply(&connection));
            travel(one_way).await;
            connection.location.deliver(result)
        };
        exchange.boxed()
    }
}

async fn travel(time: Duration) {
    if !time.is_zero() {
        sleep(time).await;
    }
}

impl ObjectStore for Connection {
    fn put(&self, path: String, parts: Vec<Bytes>) -> BoxFuture<'static, Result<(), ObjectError>> {
        self.send(Request::Put, move |connection| connection.location.serve_put(path, parts.concat().into()))
    }

    fn get(&self, path: String, range: Option<Range<u64>>) -> BoxFuture<'static, Result<Bytes, ObjectError>> {
        self.send(Request::Get, move |connection| connection.location.serve_get(&path, range))
    }

    fn list(&self, folder: String) -> BoxStream<'static, Result<ListedObject, ObjectError>> {
        let listed = self.send(Request::List, move |connection| Ok(connection.location.serve_list(&folder)));
        listed.map_ok(|listed| stream::iter(listed).map(Ok)).try_flatten_stream().boxed()
    }

    fn delete(&self, paths: Vec<String>) -> BoxFuture<'static, Result<(), ObjectError>> {
        self.send(Request::Delete, move |connection| {
            let watcher = connection.objects.state.locked().watcher.clone();
            for path in paths.iter().filter(|path| connection.location.get(path).is_some()) {
                if let Some(watcher) = &watcher {
                    watcher(Deletion { url: &connection.url, path, by: &connection.from });
                }
                connection.location.remove(path);
            }
            Ok(())
        })
    }
}
