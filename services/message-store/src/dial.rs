//! Manages the tasks that open outgoing streams: one per peer store, one per session plan, one per index
//! copy, and one for incomplete closed logs.

use std::collections::BTreeMap;
use std::sync::Arc;

use trunkline_ports::process::TaskGuard;
use trunkline_types::NodeId;

use crate::layout::Plan;
use crate::worker::Worker;
use crate::{follow_stream, session_stream};

/// The tasks that own outgoing streams. Dropping this aborts them.
#[derive(Debug, Default)]
pub(crate) struct Dialed {
    peers: BTreeMap<NodeId, (Arc<str>, TaskGuard)>,
    plans: Vec<(Plan, TaskGuard)>,
    /// Index copies, by ordering group.
    pub(crate) copies: BTreeMap<u16, TaskGuard>,
    /// The task that copies closed logs.
    pub(crate) log_copies: Option<TaskGuard>,
}

impl Worker {
    /// Starts and stops replication and session tasks to match the layout. Unaffected tasks keep running.
    pub(crate) fn dial(&mut self) {
        let (host, handle, layout) = (&self.host, &self.handle, &self.layout);
        let named =
            |node: NodeId, address: &Arc<str>| layout.peer(node).is_some_and(|p| p.address == *address);
        self.dialed.peers.retain(|&node, (address, _)| named(node, address));
        for peer in &layout.peers {
            self.dialed.peers.entry(peer.node).or_insert_with(|| {
                let (address, handle) = (peer.address.clone(), handle.clone());
                let task = follow_stream::follow(host.clone(), handle, peer.node, address.clone());
                (address, host.process.spawn("store-follow", task).abort_on_drop())
            });
        }
        if self.dialed.plans.iter().map(|(plan, _)| plan).ne(layout.plans.iter()) {
            self.dialed.plans.clear();
            for (at, plan) in layout.plans.iter().enumerate() {
                let task = session_stream::run(host.clone(), handle.clone(), at, plan.clone());
                let guard = host.process.spawn("store-session", task).abort_on_drop();
                self.dialed.plans.push((plan.clone(), guard));
            }
        }
    }
}
