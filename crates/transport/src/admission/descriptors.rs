//! Shares the file descriptors for accepted connections among the listeners of a process and their principals.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

static OF_PROCESS: Mutex<Descriptors> = Mutex::new(Descriptors::new());

/// The accepted connections of all listeners, by ID.
///
/// On a listener that requires credentials, a connection is *anonymous* until a call on it is admitted. Only anonymous
/// connections are closed to make room there. Principals cannot take all descriptors, so that a new caller can always
/// get as far as its first call.
#[derive(Debug)]
pub(super) struct Descriptors {
    next_id: u64,
    open: usize,
    /// The signals that close the anonymous connections.
    anonymous: BTreeMap<u64, watch::Sender<bool>>,
    /// The principal toward which a connection counts: the first one that has used it.
    principals: BTreeMap<u64, u64>,
    /// The number of connections of each principal.
    counts: BTreeMap<u64, usize>,
}

impl Descriptors {
    const fn new() -> Self {
        Self {
            next_id: 0,
            open: 0,
            anonymous: BTreeMap::new(),
            principals: BTreeMap::new(),
            counts: BTreeMap::new(),
        }
    }

    pub(super) fn of_process() -> MutexGuard<'static, Self> {
        OF_PROCESS.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn open(&self) -> usize {
        self.open
    }

    /// Adds a connection, and returns its ID. `close` is set if the connection is anonymous.
    pub(super) fn add(&mut self, close: Option<watch::Sender<bool>>) -> u64 {
        self.next_id += 1;
        self.open += 1;
        if let Some(close) = close {
            self.anonymous.insert(self.next_id, close);
        }
        self.next_id
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.open -= 1;
        self.anonymous.remove(&id);
        let Some(principal) = self.principals.remove(&id) else { return };
        if let Some(count) = self.counts.remove(&principal).filter(|count| *count > 1) {
            self.counts.insert(principal, count - 1);
        }
    }

    /// Returns the signal that closes the oldest anonymous connection. The caller must send it.
    pub(super) fn take_oldest_anonymous(&mut self) -> Option<watch::Sender<bool>> {
        self.anonymous.pop_first().map(|(_, close)| close)
    }

    /// Ends the anonymity of a connection, for a `principal` or, if that is `None`, for a node. Returns false if the
    /// principal has too many connections.
    ///
    /// All principals together get three quarters of what the nodes leave of `max`. Of these, one principal gets three
    /// quarters of what the others leave.
    pub(super) fn claim(&mut self, id: u64, principal: Option<u64>, max: usize) -> bool {
        if let Some(principal) = principal.filter(|_| self.anonymous.contains_key(&id)) {
            let nodes = self.open - self.anonymous.len() - self.principals.len();
            let free = (max.saturating_sub(nodes) * 3 / 4).saturating_sub(self.principals.len());
            let count = self.counts.get(&principal).copied().unwrap_or(0);
            if count >= 3 * free {
                return false;
            }
            self.counts.insert(principal, count + 1);
            self.principals.insert(id, principal);
        }
        self.anonymous.remove(&id);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 80;

    fn accept(descriptors: &mut Descriptors) -> u64 {
        descriptors.add(Some(watch::Sender::new(false)))
    }

    /// Connects as `principal` until a connection is rejected, which stays open. Returns the other ones.
    fn fill(descriptors: &mut Descriptors, principal: u64) -> Vec<u64> {
        let connect = || {
            let id = accept(descriptors);
            descriptors.claim(id, Some(principal), MAX).then_some(id)
        };
        std::iter::from_fn(connect).collect()
    }

    #[test]
    fn principals_leave_room_for_each_other_and_for_new_connections() {
        let mut descriptors = Descriptors::new();
        for _ in 0..16 {
            let node = accept(&mut descriptors);
            assert!(descriptors.claim(node, None, MAX));
        }
        let held = [1, 2, 3, 4].map(|principal| fill(&mut descriptors, principal));
        assert_eq!(held.each_ref().map(Vec::len), [36, 9, 3, 0]);
        for id in held.into_iter().flatten() {
            descriptors.remove(id);
        }
        assert_eq!(fill(&mut descriptors, 1).len(), 36);
    }

    #[test]
    fn only_anonymous_connections_are_closed() {
        let mut descriptors = Descriptors::new();
        let claimed = accept(&mut descriptors);
        let (close, closing) = watch::channel(false);
        descriptors.add(Some(close));
        assert!(descriptors.claim(claimed, Some(1), MAX));
        descriptors.take_oldest_anonymous().unwrap().send_replace(true);
        assert!(*closing.borrow() && descriptors.take_oldest_anonymous().is_none());
    }
}
