//! Runs the scenario for G23, in which nodes are upgraded and rolled back around the finalization.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, upgrade};

#[test]
fn old_binaries_run_only_until_an_upgrade_is_finalized() {
    Simulation::check(12, |world| async {
        assert_eq!(upgrade::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
