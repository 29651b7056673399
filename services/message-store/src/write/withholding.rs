//! Decides which records of its earlier incarnations a restarted store withholds (I13).
//!
//! A crash can leave a record only on its primary. Its push has then failed, and the producer continues through the sibling.
//! The record must not get an ID behind those later writes.
//!
//! The store cannot tell from its own disk what it has acknowledged. But each acknowledgement needed a copy on a *witness*: a
//! sibling, or any other replica if there is no sibling. The store therefore asks the witnesses before it starts, and
//! withholds the records that none of them has.
//!
//! **Invariant** (I4): it withholds nothing unless every witness responds, and the witnesses are those of the time of the pushes.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt as _;
use trunkline_ordering::store::{Catalog, LogNo, LogState};
use trunkline_ports::NodeContext;
use trunkline_replication::{PeerStore, Topology};
use trunkline_types::{Bucket, Incarnation, LogPrefix, NodeId};

use crate::layout::Layout;
use crate::state::StoreState;
use crate::write::log_ends;

/// Withholds the unacknowledged records of a recovered `catalog`. [`Witnesses::are_unchanged`] must have been `true` when the
/// store saved `layout`.
pub(crate) async fn withhold_after_restart(ctx: &NodeContext, layout: &Layout, catalog: &mut Catalog) {
    if !layout.map.features.allows_version_2() || layout.map.change.is_some() {
        return;
    }
    let topology = &layout.topology;
    let is_in_doubt = |log: &LogState| log.exposed_end() < log.durable_end() && log.closed.is_none();
    let logs: Vec<(LogNo, Vec<NodeId>)> = own_logs(catalog, topology.me())
        .filter(|(_, log)| is_in_doubt(log))
        .map(|(no, log)| (no, witnesses(topology, log.log_id.bucket)))
        .collect();
    let asked: BTreeSet<NodeId> = logs.iter().flat_map(|(_, witnesses)| witnesses).copied().collect();
    let peers: Vec<PeerStore> = asked.iter().filter_map(|&node| topology.peer(node)).cloned().collect();
    let responses: BTreeMap<NodeId, Option<Vec<LogPrefix>>> =
        log_ends::ask(ctx, &peers, layout.worker, &[]).collect().await;
    for prefix in responses.values().flatten().flatten() {
        if let Some(no) = catalog.logs().find(&prefix.log) {
            catalog.log_mut(no).expose(prefix.end);
        }
    }
    for (no, witnesses) in logs {
        let has_responded = |node: &NodeId| responses.get(node).is_some_and(Option::is_some);
        if !witnesses.is_empty() && witnesses.iter().all(has_responded) {
            catalog.log_mut(no).withhold();
        }
    }
}

/// Returns the stores of which one must have a record of `bucket` before this store acknowledges it.
fn witnesses(topology: &Topology, bucket: Bucket) -> Vec<NodeId> {
    let siblings = Vec::from_iter(topology.siblings(bucket));
    let others = topology.replicas(bucket).map(|replica| replica.node).filter(|&node| node != topology.me());
    if siblings.is_empty() { others.collect() } else { siblings }
}

fn own_logs(catalog: &Catalog, me: NodeId) -> impl Iterator<Item = (LogNo, &LogState)> {
    let logs = catalog.logs().all_unfinished().map(|no| (no, catalog.log(no)));
    logs.filter(move |(_, log)| log.log_id.node == me)
}

/// Tracks whether the store has unordered records that a former witness may have acknowledged. A new witness can lack those.
#[derive(Debug)]
pub(crate) struct Witnesses {
    /// The store's own records from before the last change of the placement. Empty once they are ordered.
    earlier_records: Vec<LogPrefix>,
}

impl Witnesses {
    /// `are_unchanged` is the value that the store had saved.
    pub(crate) fn recover(store: &StoreState, are_unchanged: bool) -> Self {
        Self { earlier_records: if are_unchanged { Vec::new() } else { unordered_records(store) } }
    }

    /// Returns whether the current witnesses have every unordered record that this store has acknowledged.
    pub(crate) fn are_unchanged(&self) -> bool {
        self.earlier_records.is_empty()
    }

    /// Handles a new layout. `incarnation` is the store's current one.
    ///
    /// A witness with a rolled-back disk would have misled the store. It gets replaced before any log can be closed, so
    /// a new placement releases the records that were withheld at the start.
    pub(crate) fn on_layout_changed(
        &mut self,
        store: &mut StoreState,
        before: &Topology,
        incarnation: Incarnation,
    ) {
        if store.topology().has_same_holders(before) {
            return;
        }
        let is_in_doubt = |log: &LogState| log.is_withholding() && log.log_id.incarnation != incarnation;
        let own = own_logs(&store.catalog, store.me());
        for no in Vec::from_iter(own.filter(|(_, log)| is_in_doubt(log)).map(|(no, _)| no)) {
            store.catalog.log_mut(no).release();
            store.on_shared_end_changed(no);
        }
        self.earlier_records = unordered_records(store);
    }

    /// Serves the withheld records that have turned up on another store. Returns whether [`Self::are_unchanged`] has become
    /// `true`.
    pub(crate) fn each_second(&mut self, store: &mut StoreState) -> bool {
        let own = own_logs(&store.catalog, store.me());
        for no in Vec::from_iter(own.filter(|(_, log)| log.is_withholding()).map(|(no, _)| no)) {
            store.on_shared_end_changed(no);
        }
        let (logs, were_unchanged) = (store.catalog.logs(), self.are_unchanged());
        self.earlier_records.retain(|prefix| {
            let log = logs.find(&prefix.log).map(|no| logs.log(no));
            log.is_some_and(|log| log.staged_end() < prefix.end.min(log.shared_end()))
        });
        self.are_unchanged() && !were_unchanged
    }
}

fn unordered_records(store: &StoreState) -> Vec<LogPrefix> {
    let unordered =
        own_logs(&store.catalog, store.me()).filter(|(_, log)| log.staged_end() < log.shared_end());
    unordered.map(|(_, log)| LogPrefix { log: log.log_id, end: log.shared_end() }).collect()
}
