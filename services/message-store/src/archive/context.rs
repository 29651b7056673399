//! The resources that the archive's tasks share.

use std::sync::Arc;

use prometheus_client::registry::Registry;
use trunkline_cluster::peers::PeerSelector;

use crate::archive::limits::UploadLimits;
use crate::archive::metrics::ArchiveMetrics;
use crate::archive::status::ArchiveStatus;
use crate::options::ArchiveOptions;
use crate::rpc_context::RpcContext;

/// The resources of one worker's tasks.
pub(super) struct ArchiveContext {
    pub(super) rpc: RpcContext,
    pub(super) options: ArchiveOptions,
    pub(super) peers: PeerSelector,
    pub(super) status: Arc<ArchiveStatus>,
    pub(super) metrics: ArchiveMetrics,
    pub(super) limits: Arc<UploadLimits>,
}

impl ArchiveContext {
    pub(super) fn new(
        rpc: RpcContext,
        options: ArchiveOptions,
        limits: Arc<UploadLimits>,
        registry: &mut Registry,
    ) -> Self {
        let metrics = ArchiveMetrics::register(registry);
        let status = Arc::new(ArchiveStatus::new(metrics.clone()));
        Self { peers: PeerSelector::new(rpc.ctx.clone()), rpc, options, status, metrics, limits }
    }

    /// Waits until the cluster map has locations. Sets no timer.
    pub(super) async fn until_archiving(&self) {
        let mut map = self.rpc.ctx.map.clone();
        if map.wait_for(|map| !map.archive.is_empty()).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
