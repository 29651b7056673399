//! Runs the scenario for I13, the fencing of writes that a partition has stranded.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, stranded_writes};

#[test]
fn stranded_write_replaces_neither_a_value_nor_a_tombstone() {
    Simulation::check(3, |world| async {
        assert_eq!(stranded_writes::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
