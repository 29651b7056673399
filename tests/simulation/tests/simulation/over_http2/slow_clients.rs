//! Runs clients that never read against a real pop server.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, slow_clients};

#[test]
fn slow_clients_cannot_starve_others() {
    Simulation::check_first(5, 8, |world| async {
        assert_eq!(slow_clients::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
