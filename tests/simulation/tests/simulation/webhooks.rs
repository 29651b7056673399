//! Runs the scenario in which a webhook loses its datacenter, its server and its owner's permission.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, webhooks};

#[test]
fn webhook_survives_failures_and_stops_at_a_revocation() {
    Simulation::check(10, |world| async {
        assert_eq!(webhooks::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
