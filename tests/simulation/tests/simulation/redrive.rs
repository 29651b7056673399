//! Runs the scenario that checks I5 with redriven messages.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, redrive};

#[test]
fn redrive_reaches_only_its_subscription_once() {
    Simulation::check(3, |world| async {
        assert_eq!(redrive::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
