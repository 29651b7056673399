//! Runs the scenario for G6, the bound on duplicates after a partition.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, replaced_dispatcher};

#[test]
fn duplicates_stay_within_commit_window() {
    Simulation::check(2, |world| async {
        assert_eq!(replaced_dispatcher::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
