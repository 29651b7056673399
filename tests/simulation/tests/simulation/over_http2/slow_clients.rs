//! Runs clients that never read against a real pop server.

use std::sync::Arc;

use trunkline_simulation::parts::AsTheyAre;
use trunkline_simulation::{Simulation, slow_clients};

#[test]
fn slow_clients_are_bounded_and_starve_nobody() {
    Simulation::check(8, |world| async {
        assert_eq!(slow_clients::explore_with(world, Arc::new(AsTheyAre)).await, Vec::<String>::new());
    });
}
