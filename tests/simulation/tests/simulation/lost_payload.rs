//! Runs the scenario for G24 in which the only complete copy of a large payload is lost.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, lost_payload};

#[test]
fn followers_delete_their_part_of_a_lost_payload() {
    Simulation::check(3, |world| async {
        assert_eq!(lost_payload::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
