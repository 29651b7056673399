//! Selects the locations of the current cluster map, and reads from the first that has intact bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;
use tokio::sync::watch;
use trunkline_ports::NodeContext;
use trunkline_ports::objects::{ArchivePorts, KeyError, KeyRing, ObjectError};
use trunkline_types::archive::{ArchivedObject, ObjectName};
use trunkline_types::{ClusterId, ClusterMap, DatacenterName, MutexExt as _, TopicId};

use super::format::{DecodeError, ObjectReader};
pub(crate) use super::location::Location;

/// The maximum number of objects that wait for repair. A later read or pass finds the others again.
const DAMAGED_MAX: usize = 1_024;
const NO_PORTS: &str = "this store has no access to object stores";

/// The reason why no location has returned the bytes of an object.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum ReadError {
    /// The text has the cause for each location.
    #[error("archived object {0} cannot be read: {1}")]
    Unavailable(ObjectName, String),
    /// Every location has responded, except those of lost datacenters. The object may also have been deleted since its lookup.
    #[error("archived object {0} is intact in no location: {1}")]
    Lost(ObjectName, String),
    #[error("archived object {0} cannot be decrypted: {1}")]
    Key(ObjectName, KeyError),
}

/// The locations of a store. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Locations {
    ctx: NodeContext,
    ports: Option<ArchivePorts>,
    /// The opened locations of the map, by URL.
    opened: Arc<Mutex<BTreeMap<String, Arc<Location>>>>,
    /// The objects that reads have found missing or damaged in this datacenter's location.
    damaged: Arc<watch::Sender<BTreeSet<ObjectName>>>,
}

impl Locations {
    pub(crate) fn new(ctx: NodeContext, ports: Option<ArchivePorts>) -> Self {
        Self { ctx, ports, opened: Arc::default(), damaged: Arc::default() }
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.ctx.map.borrow().cluster
    }

    pub(crate) fn keys(&self) -> Result<&dyn KeyRing, KeyError> {
        self.ports.as_ref().map(|ports| &*ports.keys).ok_or_else(|| KeyError(NO_PORTS.to_owned()))
    }

    /// Returns [`ArchivePorts::erasure_deadline`].
    pub(crate) fn erasure_deadline(&self) -> Duration {
        self.ports.as_ref().map_or(Duration::MAX, |ports| ports.erasure_deadline)
    }

    /// Opens any location. Datacenters that share a URL of the map get the same value.
    pub(crate) fn open(&self, datacenter: &DatacenterName, url: &str) -> Arc<Location> {
        let (map, mut opened) = (self.ctx.map(), self.opened.locked());
        opened.retain(|url, location| location.is_open() && urls(&map).any(|(_, listed)| listed == url));
        let open = || {
            let ports = self.ports.as_ref().ok_or_else(|| ObjectError::Refused(NO_PORTS.to_owned()));
            let store = ports.and_then(|ports| ports.stores.open(datacenter, url));
            Arc::new(Location::new(datacenter.clone(), url.to_owned(), store))
        };
        opened.entry(url.to_owned()).or_insert_with(open).clone()
    }

    /// Checks that this store could still open `location`, and records the outcome there. An open location keeps its previous
    /// credentials if their file breaks, so its requests do not show that.
    pub(super) fn check_configuration(&self, location: &Location) -> Result<(), ObjectError> {
        let Some(ports) = &self.ports else { return Ok(()) };
        let result = ports.stores.open(&location.datacenter, &location.url).map(drop);
        location.set_configuration_error(result.clone().err());
        result
    }

    /// Returns the location of this store's datacenter, if the cluster archives.
    pub(crate) fn own(&self) -> Option<Arc<Location>> {
        let datacenter = &self.ctx.identity.datacenter;
        Some(self.open(datacenter, &self.ctx.map().archive.get(datacenter)?.url))
    }

    /// Returns the distinct locations that an upload under `map` must reach: those of all datacenters that are not lost.
    pub(crate) fn for_writing(&self, map: &ClusterMap) -> Vec<Arc<Location>> {
        let is_required =
            |name: &DatacenterName| map.any_datacenter(name).is_some_and(|datacenter| !datacenter.lost);
        let required = map.archive.iter().filter(|(datacenter, _)| is_required(datacenter));
        self.open_distinct(required.map(|(datacenter, location)| (datacenter, location.url.as_str())))
    }

    /// Returns all distinct locations that may have objects, including previous ones. The nearest comes first, and those of lost
    /// datacenters last.
    pub(crate) fn for_reading(&self) -> Vec<Arc<Location>> {
        let (map, own) = (self.ctx.map(), &self.ctx.identity.datacenter);
        let mut all = Vec::from_iter(urls(&map));
        all.sort_by_key(|&(other, _)| (other != own, is_lost(&map, other), map.round_trip(own, other)));
        self.open_distinct(all.into_iter())
    }

    fn open_distinct<'a>(
        &self,
        urls: impl Iterator<Item = (&'a DatacenterName, &'a str)>,
    ) -> Vec<Arc<Location>> {
        let mut seen = BTreeSet::new();
        urls.filter(|(_, url)| seen.insert(*url))
            .map(|(datacenter, url)| self.open(datacenter, url))
            .collect()
    }

    /// Reads and decodes the footer of an object.
    pub(crate) async fn read_footer(
        &self,
        topic: TopicId,
        object: &ArchivedObject,
    ) -> Result<ObjectReader, ReadError> {
        let decode = |footer: Bytes| ObjectReader::decode(self.keys()?, topic, object, &footer);
        self.read(object.name(topic), ObjectReader::footer_range(object), decode).await
    }

    /// Reads a range of an object. Tries one location after the other, until `decode` accepts the bytes.
    pub(crate) async fn read<T>(
        &self,
        name: ObjectName,
        range: Range<u64>,
        decode: impl Fn(Bytes) -> Result<T, DecodeError>,
    ) -> Result<T, ReadError> {
        let map = self.ctx.map();
        let own_url = map.archive.get(&self.ctx.identity.datacenter).map(|own| own.url.as_str());
        let mut locations = self.for_reading();
        locations.sort_by_cached_key(|location| location.fails_reads());
        let (mut causes, mut is_lost_everywhere) = (Vec::new(), !locations.is_empty());
        for location in locations {
            let (cause, is_damage) =
                match location.get(name.path(map.cluster), Some(range.clone())).await.map(&decode) {
                    Ok(Ok(decoded)) => return Ok(decoded),
                    Ok(Err(DecodeError::Key(error))) => {
                        // The check of the marker cannot notice that an old key was removed too early.
                        let error = ReadError::Key(name, error);
                        location.set_marker_error(Some(error.to_string()));
                        return Err(error);
                    }
                    Ok(Err(damage)) => (damage.to_string(), true),
                    Err(error) => (error.to_string(), error == ObjectError::Missing),
                };
            if is_damage && own_url == Some(&location.url) {
                self.report_damaged(name);
            }
            let is_required =
                urls(&map).any(|(datacenter, url)| url == location.url && !is_lost(&map, datacenter));
            is_lost_everywhere &= is_damage || !is_required;
            causes.push(format!("{location}: {cause}"));
        }
        let causes =
            if causes.is_empty() { "the cluster map has no location".to_owned() } else { causes.join("; ") };
        Err(if is_lost_everywhere {
            ReadError::Lost(name, causes)
        } else {
            ReadError::Unavailable(name, causes)
        })
    }

    /// Queues the repair of an object in this datacenter's location.
    pub(crate) fn report_damaged(&self, name: ObjectName) {
        self.damaged.send_if_modified(|names| names.len() < DAMAGED_MAX && names.insert(name));
    }

    /// Waits until the queue has objects that `is_wanted` accepts, and removes and returns those. Cancel-safe.
    pub(crate) async fn take_damaged(&self, is_wanted: impl Fn(&ObjectName) -> bool) -> Vec<ObjectName> {
        let mut changes = self.damaged.subscribe();
        loop {
            let mut taken = Vec::new();
            self.damaged.send_if_modified(|names| {
                taken.extend(names.extract_if(.., &is_wanted));
                false
            });
            if !taken.is_empty() {
                return taken;
            }
            changes.changed().await.expect("`self` keeps the sender");
        }
    }
}

/// Returns the current and the previous URL of each datacenter, except one that has yet to be added.
fn urls(map: &ClusterMap) -> impl Iterator<Item = (&DatacenterName, &str)> {
    let used = map.archive.iter().filter(|(datacenter, _)| map.any_datacenter(datacenter).is_some());
    used.flat_map(|(datacenter, location)| location.urls().map(move |url| (datacenter, url)))
}

fn is_lost(map: &ClusterMap, datacenter: &DatacenterName) -> bool {
    map.any_datacenter(datacenter).is_some_and(|datacenter| datacenter.lost)
}
