//! Runs the scenario for G16, the report of a partition to waiting readers.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, cut_off};

#[test]
fn waiting_readers_learn_only_of_their_own_partition() {
    Simulation::check(3, |world| async {
        assert_eq!(cut_off::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
