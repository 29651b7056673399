//! Runs the scenario for G22.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, revoked_credentials};

#[test]
fn revocation_reaches_every_server_and_survives_pruning() {
    Simulation::check(2, |world| async {
        assert_eq!(revoked_credentials::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
