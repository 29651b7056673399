//! A fault in which some nodes keep an old cluster map while the others move on.

use trunkline_types::Role;

use super::FaultKind;
use super::inject::{ActiveFault, Injector};

/// The nodes whose maps are delayed.
pub(super) struct DelayedMaps(ActiveFault, Vec<String>);

impl Injector {
    /// Delays the maps of random nodes, starting with one of the next versions.
    pub(super) async fn stale_map(&self) {
        let one_in = 2 + self.random.below(5);
        let names =
            self.cluster().names().filter(|_| self.random.one_in(one_in)).map(str::to_owned).collect();
        let delayed = self.delay_maps(names, self.map().version + 1 + self.random.below(3));
        self.sleep_random(1_000, 8_000).await;
        self.release_maps(delayed);
    }

    pub(super) fn delay_maps(&self, names: Vec<String>, version: u64) -> DelayedMaps {
        // A store's old map does not excuse a failed push. A push server that misses a whole change knows no replica.
        let affected: Vec<String> = {
            let cluster = self.cluster();
            names.iter().for_each(|name| cluster.delay_maps(name, Some(version)));
            names.iter().filter(|name| cluster.node(name).role != Role::MessageStore).cloned().collect()
        };
        let description = format!("from version {version} on {}", names.join(", "));
        DelayedMaps(self.record_start(FaultKind::StaleMap, affected, [], &description), names)
    }

    pub(super) fn release_maps(&self, DelayedMaps(fault, names): DelayedMaps) {
        names.iter().for_each(|name| self.cluster().delay_maps(name, None));
        self.record_end(fault);
    }
}
