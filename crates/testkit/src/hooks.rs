//! Hooks that wrap or replace the ports of a simulated node.

use std::sync::Arc;

use trunkline_ports::objects::ArchivePorts;
use trunkline_ports::{Consensus, Identity, NodeContext, Storage};
use trunkline_rpc::Router;

/// Hooks that are called with the ports of each node when it starts.
///
/// By default every method returns its argument unchanged. A mutant (see `tests/simulation`) overrides a
/// method to make one port of the production services misbehave.
pub trait PortHooks: Send + Sync {
    /// Wraps the node's context: its identity, process, network and cluster map.
    fn ctx(&self, ctx: NodeContext) -> NodeContext {
        ctx
    }

    /// Wraps the node's storage port.
    fn storage(&self, _identity: &Identity, storage: Arc<dyn Storage>) -> Arc<dyn Storage> {
        storage
    }

    /// Wraps a store's object stores and keys.
    fn archive(&self, _identity: &Identity, archive: ArchivePorts) -> ArchivePorts {
        archive
    }

    /// Wraps the node's consensus port.
    fn consensus(&self, _identity: &Identity, consensus: Arc<dyn Consensus>) -> Arc<dyn Consensus> {
        consensus
    }

    /// Wraps the node's request handlers.
    fn router(&self, _identity: &Identity, router: Router) -> Router {
        router
    }
}

/// Hooks that change nothing, so the production services run unmodified.
#[derive(Clone, Copy, Debug)]
pub struct NoHooks;

impl PortHooks for NoHooks {}
