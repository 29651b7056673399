//! Runs the scenario that checks I5 with filters and TTLs.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, skips};

#[test]
fn only_filtered_and_expired_messages_are_skipped() {
    Simulation::check(3, |world| async {
        assert_eq!(skips::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
