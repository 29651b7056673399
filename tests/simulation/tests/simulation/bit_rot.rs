//! Runs the scenario for G8, the repair of data that no client reads.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, bit_rot};

#[test]
fn scrubbing_repairs_unread_records() {
    Simulation::check(2, |world| async {
        assert_eq!(bit_rot::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
