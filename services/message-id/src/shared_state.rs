//! A group's applied state, which its state machine writes and other tasks read. The lock is held only
//! briefly, and never across an `await`.

use std::sync::{Arc, PoisonError, RwLock};

use trunkline_ordering::group::GroupState;

/// A group's [`State`] behind a read-write lock. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct SharedState(Arc<RwLock<GroupState>>);

impl SharedState {
    pub(crate) fn new(state: GroupState) -> Self {
        Self(Arc::new(RwLock::new(state)))
    }

    pub(crate) fn read<R>(&self, f: impl FnOnce(&GroupState) -> R) -> R {
        f(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn write<R>(&self, f: impl FnOnce(&mut GroupState) -> R) -> R {
        f(&mut self.0.write().unwrap_or_else(PoisonError::into_inner))
    }
}
