//! Detects peers whose data directory was rolled back or copied, from the incarnations seen in log IDs and
//! stream envelopes.
//!
//! An incarnation's counter is fsynced before use. If a counter appears with two different random parts, two
//! directories share one node ID, and each lacks the other's writes. There is no way to know which is right.
//! The first one seen is accepted and the other is rejected, even after the first has stopped, because the
//! first may have acknowledged records that the other lacks.
//!
//! After a restart, the rejected directory has a higher counter. [`crate::Source::check_durable_end`]
//! then detects whether it really lacks records.

use std::collections::BTreeMap;

use trunkline_types::{Incarnation, NodeId};

/// Remembers the newest incarnation (process start) seen of each other store, in order to detect a store whose data
/// directory was rolled back or copied.
#[derive(Clone, Debug, Default)]
pub struct IncarnationTracker {
    newest: BTreeMap<NodeId, Incarnation>,
}

impl IncarnationTracker {
    /// Records that this incarnation (process start) of the store `node` exists or has existed.
    pub fn observe(&mut self, node: NodeId, incarnation: Incarnation) {
        let newest = self.newest.entry(node).or_insert(incarnation);
        if incarnation.counter > newest.counter {
            *newest = incarnation;
        }
    }

    /// Returns the newest incarnation (process start) seen of the store `node`, or `None` if none has been seen.
    pub fn newest(&self, node: NodeId) -> Option<Incarnation> {
        self.newest.get(&node).copied()
    }

    /// Records the incarnation (process start) with which the store `node` has connected, and checks that it is
    /// that store's newest.
    ///
    /// # Errors
    /// Returns the conflicting incarnation if a newer one, or a different one with the same start counter, has been
    /// seen. The store's data directory was then rolled back or copied, and it must not continue under its node ID.
    pub fn admit(&mut self, node: NodeId, incarnation: Incarnation) -> Result<(), Incarnation> {
        self.observe(node, incarnation);
        match self.newest.get(&node) {
            Some(&newest) if newest != incarnation => Err(newest),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incarnation(counter: u32, random: u64) -> Incarnation {
        Incarnation { counter, random }
    }

    #[test]
    fn rejects_old_and_conflicting_incarnations() {
        let mut tracker = IncarnationTracker::default();
        let node = NodeId(1);
        for (claimed, expected) in [
            (incarnation(2, 7), Ok(())),
            (incarnation(2, 7), Ok(())),
            (incarnation(1, 5), Err(incarnation(2, 7))),
            (incarnation(2, 8), Err(incarnation(2, 7))),
            (incarnation(3, 8), Ok(())),
            (incarnation(3, 9), Err(incarnation(3, 8))),
        ] {
            assert_eq!(tracker.admit(node, claimed), expected, "{claimed}");
        }
        tracker.observe(node, incarnation(5, 1));
        tracker.observe(node, incarnation(4, 1));
        assert_eq!(
            tracker.admit(node, incarnation(4, 1)),
            Err(incarnation(5, 1)),
            "a log of incarnation 5 was seen"
        );
        assert_eq!(tracker.admit(NodeId(2), incarnation(1, 1)), Ok(()));
    }
}
