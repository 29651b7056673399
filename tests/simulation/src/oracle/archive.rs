//! Observes the commits of objects and the locations of a cluster that archives. It checks:
//!
//! - I10: when an object is committed, which frees the local copies, every required location has received it.
//! - I10: no store deletes an object that is committed and has not expired, or that can still be committed.
//! - G31: after the faults, each location has exactly the committed objects.

mod committed;
mod events;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use trunkline_ordering::group::OrderEvent;
use trunkline_testkit::MemoryObjects;
use trunkline_testkit::objects::Deletion;
use trunkline_types::archive::{ArchiveLocation, ObjectName};
use trunkline_types::invariants::EXPLICIT_DELETION;
use trunkline_types::{ClusterMap, DatacenterName, MutexExt as _};

pub use self::committed::{CommittedObjects, CommittedPartition};
pub(crate) use self::events::GroupCopies;
use self::events::Observed;
use super::Violation;
use crate::check::LOCATIONS_ARE_EXACT;
use crate::cluster::Cluster;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Allows for the duration of two passes, and for the map change that ends the move of a location.
const PASS_SLACK: Duration = Duration::from_secs(5);
/// The longest time from a response of one location until a read has tried the others too.
const READ_TIME_MAX: Duration = Duration::from_secs(15);

/// The observer of a cluster's archive. Cheap to clone.
#[derive(Clone)]
pub struct Archive {
    objects: MemoryObjects,
    maps: watch::Receiver<Arc<ClusterMap>>,
    sweep_interval: Duration,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    committed: CommittedObjects,
    /// When a committed entry last changed the objects that the locations must have.
    changed_at: Option<Instant>,
    /// The copies that faults have hit, by URL. The value is the corrupt content, if that was the latest damage.
    damaged: BTreeMap<(String, ObjectName), Option<Bytes>>,
    /// The end of the latest fault in which a location returns corrupt bytes of intact objects.
    corrupts_responses_until: Option<Instant>,
    findings: Vec<String>,
}

impl State {
    fn record_deletion(&mut self, name: ObjectName, deletion: Deletion<'_>) {
        if let Some(need) = self.committed.need_for(name) {
            let Deletion { url, by, .. } = deletion;
            self.findings.push(format!("a store of {by} has deleted an object that {need}: {url}/{name}"));
        }
    }
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Archive").field(&self.objects).finish()
    }
}

impl Archive {
    /// Starts to observe `cluster`, whose nodes must not have started yet.
    pub fn observe(cluster: &mut Cluster) -> Self {
        let archive = Self {
            objects: cluster.objects().clone(),
            maps: cluster.maps(),
            sweep_interval: cluster.options.message_store.archive.sweep_interval,
            state: Arc::default(),
        };
        let (map, observer, state) = (cluster.map(), archive.clone(), archive.state.clone());
        let listener = move |event: &OrderEvent, cutover| observer.record_event(event, cutover);
        let copies = GroupCopies::new(&map, listener);
        cluster.wrap_hooks(|inner| Arc::new(Observed { inner, copies }));
        archive.objects.watch_deletions(move |deletion| {
            if let Some(name) = ObjectName::from_path(map.cluster, deletion.path) {
                state.locked().record_deletion(name, deletion);
            }
        });
        archive
    }

    /// `cutover` is the newest map version of the event's group. An upload under an older one must have no effect.
    fn record_event(&self, event: &OrderEvent, cutover: u64) {
        let mut findings = Vec::from_iter(self.state.locked().committed.apply(event));
        if let OrderEvent::Archived { topic, objects, .. } = event {
            // The first map has no cutover.
            for location in self.locations().values().filter(|location| location.since <= cutover.max(1)) {
                let names = objects.iter().map(|object| object.name(*topic));
                let absent = names.filter(|name| !self.has_received(&location.url, *name));
                findings.extend(
                    absent.map(|name| {
                        format!("an object was committed before {} had it: {name}", location.url)
                    }),
                );
            }
        }
        let mut state = self.state.locked();
        state.findings.extend(findings);
        if matches!(event, OrderEvent::Archived { .. } | OrderEvent::TopicDeleted { .. }) {
            state.changed_at = Some(Instant::now());
        }
    }

    /// Returns the object stores.
    pub fn objects(&self) -> &MemoryObjects {
        &self.objects
    }

    /// Returns the newest cluster map.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.maps.borrow().clone()
    }

    /// Returns the locations of the cluster's datacenters that are not lost, including one that is joining or leaving.
    pub fn locations(&self) -> BTreeMap<DatacenterName, ArchiveLocation> {
        let map = self.map();
        let mut locations = map.archive.clone();
        locations.retain(|name, _| map.any_datacenter(name).is_some_and(|datacenter| !datacenter.lost));
        locations
    }

    /// Calls `read` with the objects that are committed now.
    pub fn committed<T>(&self, read: impl FnOnce(&CommittedObjects) -> T) -> T {
        read(&self.state.locked().committed)
    }

    /// Returns the violations since the last call.
    pub fn take_violations(&self) -> Vec<Violation> {
        let findings = std::mem::take(&mut self.state.locked().findings);
        findings
            .into_iter()
            .map(|description| Violation { invariant: EXPLICIT_DELETION, description })
            .collect()
    }

    /// Waits for a violation, and returns all since the last call.
    pub async fn first_violations(&self) -> Vec<Violation> {
        while self.state.locked().findings.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
        self.take_violations()
    }

    fn content(&self, url: &str, name: ObjectName) -> Option<Bytes> {
        self.objects.location(url).get(&name.path(self.map().cluster))
    }

    /// Records that a fault has just removed or corrupted the copy of `name` at `url`.
    pub fn record_damage(&self, url: &str, name: ObjectName) {
        let content = self.content(url, name);
        self.state.locked().damaged.insert((url.to_owned(), name), content);
    }

    /// Records that a location corrupts some responses from now on, for `duration`.
    pub fn record_corrupt_responses(&self, duration: Duration) {
        self.state.locked().corrupts_responses_until = Some(Instant::now() + duration);
    }

    /// Returns whether a store may just have taken the only intact copy of an object for damaged.
    pub fn may_seem_damaged(&self) -> bool {
        self.state.locked().corrupts_responses_until.is_some_and(|until| until.elapsed() < READ_TIME_MAX)
    }

    /// Returns whether `url` has the object, or had it until a fault removed it.
    pub fn has_received(&self, url: &str, name: ObjectName) -> bool {
        self.content(url, name).is_some() || self.state.locked().damaged.contains_key(&(url.to_owned(), name))
    }

    /// Returns whether `url` has the object, and no fault has corrupted it since it was last written.
    pub fn is_intact(&self, url: &str, name: ObjectName) -> bool {
        let content = self.content(url, name);
        content.is_some() && self.state.locked().damaged.get(&(url.to_owned(), name)) != Some(&content)
    }

    /// Checks G31. The faults must have ended, and the load must come to an end. Waits until each location has exactly the
    /// committed objects, for at most two passes after the last commit.
    pub async fn wait_until_exact(&self) -> Vec<Violation> {
        let started_at = Instant::now();
        loop {
            let findings = self.differences();
            let changed_at = self.state.locked().changed_at.unwrap_or(started_at).max(started_at);
            if findings.is_empty() || changed_at.elapsed() > 2 * self.sweep_interval + PASS_SLACK {
                let violation = |description| Violation { invariant: LOCATIONS_ARE_EXACT, description };
                return findings.into_iter().map(violation).collect();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn differences(&self) -> Vec<String> {
        let committed: BTreeSet<ObjectName> = self.committed(|committed| committed.names().collect());
        let (locations, mut findings) = (self.locations(), Vec::new());
        for ArchiveLocation { url, previous_url, .. } in locations.values() {
            let present = BTreeSet::from_iter(self.objects.location(url).names(self.map().cluster));
            // Only a read or a sample finds the corruption of a fault, but a repair must not spread it.
            let is_corrupt = |name: &&ObjectName| {
                let mut intact = locations.values().filter(|other| self.is_intact(&other.url, **name));
                self.is_intact(url, **name)
                    && intact.any(|other| self.content(&other.url, **name) != self.content(url, **name))
            };
            for (problem, names) in [
                ("lacks committed objects", Vec::from_iter(committed.difference(&present))),
                ("keeps objects that are not needed", present.difference(&committed).collect()),
                ("has corrupt objects", committed.intersection(&present).filter(is_corrupt).collect()),
            ] {
                findings.extend(
                    names.first().map(|first| format!("{url} {problem}: {}, such as {first}", names.len())),
                );
            }
            findings.extend(previous_url.iter().map(|previous| format!("{url} has not replaced {previous}")));
        }
        findings
    }
}
