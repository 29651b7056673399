//! Runs the scenario for G5 in which the owner of a dead-letter policy loses a permission.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, revoked_owner};

#[test]
fn dead_letters_move_only_while_their_owner_has_both_permissions() {
    Simulation::check(1, |world| async {
        assert_eq!(revoked_owner::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
