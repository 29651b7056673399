//! Detects peers whose data directory was rolled back or copied, from the incarnations seen in log IDs and
//! stream envelopes.
//!
//! An incarnation's counter is fsynced before use. If a counter appears with two different random parts, two
//! directories share one node ID, and each lacks the other's writes. There is no way to know which is right.
//! The first one seen is accepted and the other is rejected, even after the first has stopped, because the
//! first may have acknowledged records that the other lacks.
//!
//! After a restart, the rejected directory has a higher counter. [`super::LogState::acknowledged_before`]
//! then detects whether it really lacks records.

use std::collections::BTreeMap;

use trunkline_types::{Boot, NodeId};

/// The newest incarnation seen of each peer store.
#[derive(Clone, Debug, Default)]
pub struct Boots {
    newest: BTreeMap<NodeId, Boot>,
}

impl Boots {
    /// Records that this incarnation of `node` exists or has existed.
    pub fn saw(&mut self, node: NodeId, boot: Boot) {
        let newest = self.newest.entry(node).or_insert(boot);
        if boot.counter > newest.counter {
            *newest = boot;
        }
    }

    /// Returns the newest incarnation seen of `node`.
    pub fn newest(&self, node: NodeId) -> Option<Boot> {
        self.newest.get(&node).copied()
    }

    /// Records the incarnation under which a peer has connected, and checks that it is the newest.
    ///
    /// # Errors
    /// Returns the conflicting incarnation if a newer one, or a different one with the same counter, has been
    /// seen. The peer must not continue under its node ID.
    pub fn admit(&mut self, node: NodeId, boot: Boot) -> Result<(), Boot> {
        self.saw(node, boot);
        match self.newest.get(&node) {
            Some(&newest) if newest != boot => Err(newest),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn boot(counter: u32, random: u64) -> Boot {
        Boot { counter, random }
    }

    #[test]
    fn an_older_boot_and_a_second_one_of_the_same_counter_are_refused() {
        let mut boots = Boots::default();
        let node = NodeId(1);
        for (spoken, expected) in [
            (boot(2, 7), Ok(())),
            (boot(2, 7), Ok(())),
            (boot(1, 5), Err(boot(2, 7))),
            (boot(2, 8), Err(boot(2, 7))),
            (boot(3, 8), Ok(())),
            (boot(3, 9), Err(boot(3, 8))),
        ] {
            assert_eq!(boots.admit(node, spoken), expected, "{spoken}");
        }
        boots.saw(node, boot(5, 1));
        boots.saw(node, boot(4, 1));
        assert_eq!(boots.admit(node, boot(4, 1)), Err(boot(5, 1)), "a log of incarnation 5 was seen");
        assert_eq!(boots.admit(NodeId(2), boot(1, 1)), Ok(()));
    }
}
