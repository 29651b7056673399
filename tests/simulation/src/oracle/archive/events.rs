//! Reports each order event at the moment when the first voter applies its entry.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::BoxFuture;
use trunkline_ordering::group::{Entry, GroupLayout, GroupState, HistoryRead, OrderEvent};
use trunkline_ports::consensus::EntryValidator;
use trunkline_ports::objects::ArchivePorts;
use trunkline_ports::{Consensus, ConsensusError, Group, Identity, NodeContext, StateMachine, Storage};
use trunkline_rpc::Router;
use trunkline_testkit::PortHooks;
use trunkline_types::{ClusterMap, GroupId, GroupKind, MutexExt as _};

/// Receives an event, and the version of the map to which its group has cut over.
type Listener = dyn Fn(&OrderEvent, u64) + Send + Sync;

/// A copy of the state of each ordering group. It cannot follow a recovery from a lost quorum, which discards entries.
pub(crate) struct GroupCopies {
    groups: Mutex<BTreeMap<GroupId, GroupState>>,
    listener: Box<Listener>,
}

impl GroupCopies {
    pub(crate) fn new(
        map: &ClusterMap,
        listener: impl Fn(&OrderEvent, u64) + Send + Sync + 'static,
    ) -> Arc<Self> {
        let empty = |group| {
            let layout = GroupLayout { group, groups: map.ordering_groups, buckets: map.buckets };
            (GroupId::ordering(group), GroupState::new(layout))
        };
        let groups = Mutex::new((0..map.ordering_groups).map(empty).collect());
        Arc::new(Self { groups, listener: Box::new(listener) })
    }

    /// Returns a voter's `consensus`, whose entries now reach these copies too.
    pub(crate) fn follow(self: &Arc<Self>, consensus: Arc<dyn Consensus>) -> Arc<dyn Consensus> {
        Arc::new(Observed { inner: consensus, copies: self.clone() })
    }

    /// Some voter applies each entry before any applies the next one, so the copy misses none.
    fn apply(&self, group: GroupId, index: u64, entry: &[u8]) {
        let mut groups = self.groups.locked();
        let Some(state) = groups.get_mut(&group).filter(|state| index > state.applied()) else { return };
        let Ok(entry) = Entry::decode(entry) else { return };
        state.apply(index, &entry);
        if let HistoryRead::Events { entries, .. } = state.events_since(index) {
            for event in entries.iter().flat_map(|entry| entry.events.iter()) {
                (self.listener)(event, state.cutover_version());
            }
        }
    }
}

/// Behaves like `inner`, and passes the entries that the voters apply to `copies`.
pub(super) struct Observed<T> {
    pub(super) inner: T,
    pub(super) copies: Arc<GroupCopies>,
}

impl PortHooks for Observed<Arc<dyn PortHooks>> {
    fn ctx(&self, ctx: NodeContext) -> NodeContext {
        self.inner.ctx(ctx)
    }

    fn storage(&self, identity: &Identity, storage: Arc<dyn Storage>) -> Arc<dyn Storage> {
        self.inner.storage(identity, storage)
    }

    fn archive(&self, identity: &Identity, archive: ArchivePorts) -> ArchivePorts {
        self.inner.archive(identity, archive)
    }

    fn consensus(&self, identity: &Identity, consensus: Arc<dyn Consensus>) -> Arc<dyn Consensus> {
        self.copies.follow(self.inner.consensus(identity, consensus))
    }

    fn router(&self, identity: &Identity, router: Router) -> Router {
        self.inner.router(identity, router)
    }
}

impl Consensus for Observed<Arc<dyn Consensus>> {
    fn start(
        &self,
        group: GroupId,
        machine: Box<dyn StateMachine>,
    ) -> BoxFuture<'static, Result<Arc<dyn Group>, ConsensusError>> {
        if group.kind != GroupKind::Ordering {
            return self.inner.start(group, machine);
        }
        self.inner
            .start(group, Box::new(ObservedMachine { inner: machine, group, copies: self.copies.clone() }))
    }

    fn transfer_all(&self) -> BoxFuture<'static, ()> {
        self.inner.transfer_all()
    }
}

struct ObservedMachine {
    inner: Box<dyn StateMachine>,
    group: GroupId,
    copies: Arc<GroupCopies>,
}

impl StateMachine for ObservedMachine {
    fn validator(&self) -> EntryValidator {
        self.inner.validator()
    }

    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        self.copies.apply(self.group, index, entry);
        self.inner.apply(index, entry)
    }

    fn applied(&mut self, index: u64) {
        self.inner.applied(index);
    }

    fn snapshot(&self) -> Bytes {
        self.inner.snapshot()
    }

    fn restore(&mut self, index: u64, snapshot: &[u8]) -> Result<(), String> {
        self.inner.restore(index, snapshot)
    }
}
