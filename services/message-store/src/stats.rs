//! The store's status, which the worker publishes once a second for other tasks to read.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use trunkline_wire::internal::{GetStatusResponse, ReplicationStatus};

use crate::metrics::Metrics;

/// The latest replication status and counters, shared between the worker and the status endpoint.
#[derive(Debug, Default)]
pub(crate) struct StoreStats {
    status: Mutex<(Vec<ReplicationStatus>, BTreeMap<String, f64>)>,
    ready: AtomicBool,
    waiting: AtomicUsize,
}

impl StoreStats {
    /// Replaces the published status and marks the store as ready.
    #[allow(clippy::cast_precision_loss, reason = "the values are informational")]
    pub(crate) fn publish(
        &self,
        replication: Vec<ReplicationStatus>,
        counts: [(&str, usize); 7],
        metrics: &Metrics,
    ) {
        metrics.set_replication_lag(&replication);
        let mut values = metrics.snapshot();
        values.extend(counts.map(|(name, count)| (name.to_owned(), count as f64)));
        values.insert("pushes_waiting".to_owned(), self.waiting() as f64);
        *self.status.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = (replication, values);
        self.ready.store(true, Ordering::Relaxed);
    }

    pub(crate) fn status(&self) -> GetStatusResponse {
        let (replication, values) =
            self.status.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone();
        GetStatusResponse { replication, stats: values, ..GetStatusResponse::default() }
    }

    /// Returns whether the worker has started.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Relaxed)
    }

    pub(crate) fn set_waiting(&self, waiting: usize) {
        self.waiting.store(waiting, Ordering::Relaxed);
    }

    /// Returns the number of pushes that are waiting for a result.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }
}
