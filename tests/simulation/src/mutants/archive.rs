//! Bugs in committing and deleting archived objects.
//!
//! A store deletes an object only if its topic is deleted, if its serial is used up and its last ID is outside the archived range, or
//! if the row for its last ID names another object with the same or a higher serial. Each mutant of a deletion weakens one of these
//! conditions, and applies it to every object that the store lists.

use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use trunkline_ordering::group::OrderEvent;
use trunkline_ports::objects::{ArchivePorts, ListedObject, ObjectError, ObjectStore, ObjectStores};
use trunkline_ports::{Consensus, NodeContext};
use trunkline_testkit::tamper::lock;
use trunkline_types::archive::ObjectName;
use trunkline_types::{ClusterMap, DatacenterName};

use super::Mutant;
use super::sessions::KnownTopics;
use crate::oracle::{CommittedObjects, GroupCopies};

/// Returns `map` without the location of its last datacenter, unless that is `own`.
pub(super) fn without_last_location(map: &ClusterMap, own: &DatacenterName) -> ClusterMap {
    let mut map = map.clone();
    if let Some(last) = map.datacenters.last().filter(|last| last.name != *own) {
        map.archive.remove(&last.name);
    }
    map
}

/// The facts from which the mutants of deletions decide.
#[derive(Clone, Default)]
pub(super) struct Evidence {
    pub(super) known_topics: KnownTopics,
    committed: Arc<Mutex<CommittedObjects>>,
    groups: Arc<OnceLock<Arc<GroupCopies>>>,
}

impl Evidence {
    /// Returns `consensus`, whose entries now update this evidence.
    pub(super) fn follow(&self, map: &ClusterMap, consensus: Arc<dyn Consensus>) -> Arc<dyn Consensus> {
        let committed = self.committed.clone();
        let listener = move |event: &OrderEvent, _| drop(lock(&committed).apply(event));
        self.groups.get_or_init(|| GroupCopies::new(map, listener)).follow(consensus)
    }

    /// Returns the ports of the store `ctx`, which now deletes by the condition of `mutant` too.
    pub(super) fn ports(&self, mutant: Mutant, ctx: NodeContext, ports: ArchivePorts) -> ArchivePorts {
        let rule = Rule { mutant, ctx, evidence: self.clone() };
        ArchivePorts { stores: Arc::new(Deleting { inner: ports.stores, rule }), ..ports }
    }
}

/// Returns whether `mutant` is a bug in deleting objects.
pub(super) fn deletes_objects(mutant: Mutant) -> bool {
    matches!(
        mutant,
        Mutant::ObjectsOfUnknownTopicDeleted
            | Mutant::UncommittedObjectDeleted
            | Mutant::PartlyTrimmedObjectDeleted
            | Mutant::ReplacingObjectDeleted
    )
}

/// One store's wrong condition of deletion.
#[derive(Clone)]
struct Rule {
    mutant: Mutant,
    ctx: NodeContext,
    evidence: Evidence,
}

impl Rule {
    fn condemns(&self, name: ObjectName) -> bool {
        let committed = lock(&self.evidence.committed);
        let Some(partition) = committed.partition(name.topic) else { return false };
        let (state, row) = (partition.state, partition.object_of(name.last));
        match self.mutant {
            Mutant::ObjectsOfUnknownTopicDeleted => {
                !self.evidence.known_topics.has(self.ctx.identity.node, name.topic)
            }
            Mutant::UncommittedObjectDeleted => !state.ids().contains(&name.last),
            Mutant::PartlyTrimmedObjectDeleted => {
                name.serial < state.next_serial && row.is_some_and(|row| row.first < state.earliest)
            }
            Mutant::ReplacingObjectDeleted => row.is_some_and(|row| row.name(name.topic) != name),
            _ => false,
        }
    }
}

/// Behaves like `inner`, and deletes the listed objects that `rule` condemns.
struct Deleting<T> {
    inner: T,
    rule: Rule,
}

impl<T> std::fmt::Debug for Deleting<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Deleting").field(&self.rule.mutant).finish()
    }
}

impl ObjectStores for Deleting<Arc<dyn ObjectStores>> {
    fn open(&self, datacenter: &DatacenterName, url: &str) -> Result<Arc<dyn ObjectStore>, ObjectError> {
        Ok(Arc::new(Deleting { inner: self.inner.open(datacenter, url)?, rule: self.rule.clone() }))
    }
}

impl ObjectStore for Deleting<Arc<dyn ObjectStore>> {
    fn put(&self, path: String, parts: Vec<Bytes>) -> BoxFuture<'static, Result<(), ObjectError>> {
        self.inner.put(path, parts)
    }

    fn get(&self, path: String, range: Option<Range<u64>>) -> BoxFuture<'static, Result<Bytes, ObjectError>> {
        self.inner.get(path, range)
    }

    fn list(&self, folder: String) -> BoxStream<'static, Result<ListedObject, ObjectError>> {
        let (store, rule) = (self.inner.clone(), self.rule.clone());
        let examine = move |object: ListedObject| {
            let name = ObjectName::from_path(rule.ctx.map().cluster, &object.path);
            let deletion =
                name.filter(|name| rule.condemns(*name)).map(|_| store.delete(vec![object.path.clone()]));
            async move {
                if let Some(deletion) = deletion {
                    deletion.await?;
                }
                Ok(object)
            }
        };
        self.inner.list(folder).and_then(examine).boxed()
    }

    fn delete(&self, paths: Vec<String>) -> BoxFuture<'static, Result<(), ObjectError>> {
        self.inner.delete(paths)
    }
}
