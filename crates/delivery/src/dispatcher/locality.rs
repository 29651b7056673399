//! Decides when a subscription's dispatcher should move to the datacenter of its clients.

use std::collections::VecDeque;

/// After this many consecutive pops from other datacenters, a subscription's dispatcher moves to a pop server in
/// the caller's datacenter.
const DISPATCH_MOVES_AFTER: usize = 8;

/// Tracks whether a subscription's recent Pops came from the dispatcher's own datacenter. Used to decide when a pop
/// server closer to the clients should become the dispatcher.
#[derive(Debug, Default)]
pub struct Locality {
    recent: VecDeque<bool>,
}

impl Locality {
    /// Records a Pop. `is_local` is whether it came from the dispatcher's own datacenter.
    ///
    /// Returns `true` if the last `DISPATCH_MOVES_AFTER` Pops all came from other datacenters. A pop server
    /// closer to the clients should then become the dispatcher.
    pub fn record_pop(&mut self, is_local: bool) -> bool {
        if self.recent.len() == DISPATCH_MOVES_AFTER {
            self.recent.pop_front();
        }
        self.recent.push_back(is_local);
        self.recent.len() == DISPATCH_MOVES_AFTER && !self.recent.contains(&true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_after_eight_remote_pops() {
        let moves = |pops: &str| {
            let mut locality = Locality::default();
            pops.chars().map(|from| locality.record_pop(from == 'h')).collect::<Vec<_>>()
        };
        assert!(!moves("fffffff").contains(&true));
        assert_eq!(moves("ffffffff").iter().position(|&moved| moved), Some(7));
        assert_eq!(moves("hffffffff").iter().position(|&moved| moved), Some(8));
        assert!(!moves("ffffhffffffhfffffffh").contains(&true), "one of the last eight pops was local");
    }
}
