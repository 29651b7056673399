//! The store's status, which the worker publishes once a second for other tasks to read.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use trunkline_wire::internal::GetStatusResponse;

/// The latest status, shared between the worker and the status endpoint.
#[derive(Debug, Default)]
pub(crate) struct StoreStats {
    status: Mutex<GetStatusResponse>,
    ready: AtomicBool,
    waiting: AtomicUsize,
}

impl StoreStats {
    /// Replaces the published status.
    pub(crate) fn publish(&self, status: GetStatusResponse) {
        *self.status.lock().unwrap_or_else(PoisonError::into_inner) = status;
    }

    pub(crate) fn set_ready(&self, is_ready: bool) {
        self.ready.store(is_ready, Ordering::Relaxed);
    }

    pub(crate) fn status(&self) -> GetStatusResponse {
        self.status.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether the worker has started and the store is not catching up.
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
