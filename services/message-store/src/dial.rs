//! Manages the tasks that open outgoing streams: one per peer store, one per session plan, one per index
//! copy, and one for incomplete closed logs.

use std::collections::BTreeMap;
use std::sync::Arc;

use trunkline_ports::process::TaskGuard;
use trunkline_types::NodeId;

use crate::layout::SessionPlan;
use crate::worker::Worker;
use crate::{replication_stream, session_stream};

/// The tasks that own outgoing streams. Dropping this aborts them.
#[derive(Debug, Default)]
pub(crate) struct OutboundTasks {
    peers: BTreeMap<NodeId, (Arc<str>, TaskGuard)>,
    plans: Vec<(SessionPlan, TaskGuard)>,
    /// Index copies, by ordering group.
    pub(crate) index_copies: BTreeMap<u16, TaskGuard>,
    /// The task that copies closed logs.
    pub(crate) log_copies: Option<TaskGuard>,
}

impl Worker {
    /// Starts and stops replication and session tasks to match the layout. Unaffected tasks keep running.
    pub(crate) fn dial(&mut self) {
        let (ctx, handle, layout) = (&self.ctx, &self.handle, &self.layout);
        let is_current =
            |node: NodeId, address: &Arc<str>| layout.peer(node).is_some_and(|p| p.address == *address);
        self.outbound.peers.retain(|&node, (address, _)| is_current(node, address));
        for peer in &layout.peers {
            self.outbound.peers.entry(peer.node).or_insert_with(|| {
                let (address, handle) = (peer.address.clone(), handle.clone());
                let task = replication_stream::replicate(ctx.clone(), handle, peer.node, address.clone());
                (address, ctx.process.spawn("store-follow", task).abort_on_drop())
            });
        }
        if self.outbound.plans.iter().map(|(plan, _)| plan).ne(layout.plans.iter()) {
            self.outbound.plans.clear();
            for (index, plan) in layout.plans.iter().enumerate() {
                let task = session_stream::run(ctx.clone(), handle.clone(), index, plan.clone());
                let guard = ctx.process.spawn("store-session", task).abort_on_drop();
                self.outbound.plans.push((plan.clone(), guard));
            }
        }
    }
}
