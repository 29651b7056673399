//! Runs the scenario for G15, in which all clocks of one datacenter are wrong.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, wrong_clocks};

#[test]
fn wrong_clocks_of_one_datacenter_make_nothing_early() {
    Simulation::check(3, |world| async {
        assert_eq!(wrong_clocks::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
