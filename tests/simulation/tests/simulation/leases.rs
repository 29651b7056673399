//! Runs the scenario that checks G13 and G14.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, leases};

#[test]
fn global_names_are_unique_and_leases_hold() {
    Simulation::check(3, |world| async {
        assert_eq!(leases::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
