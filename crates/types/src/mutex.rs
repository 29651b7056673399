//! Locking without the check for poisoning.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Adds [`locked`](Self::locked) to [`Mutex`].
pub trait MutexExt<T: ?Sized> {
    /// Locks the mutex, also if a thread has panicked while holding it. A panic aborts a server anyway, and elsewhere a second
    /// panic would hide the first.
    fn locked(&self) -> MutexGuard<'_, T>;
}

impl<T: ?Sized> MutexExt<T> for Mutex<T> {
    fn locked(&self) -> MutexGuard<'_, T> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
