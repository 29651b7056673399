//! Runs the scenarios for I13, which discards stranded writes.

use std::sync::Arc;

use trunkline_simulation::Simulation;
use trunkline_simulation::services::NoHooks;
use trunkline_simulation::stranded_writes::{Stranded, explore_with};

fn check(place: Stranded) {
    Simulation::check(3, |world| async move {
        assert_eq!(explore_with(world, place, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}

#[test]
fn stranded_write_replaces_neither_a_value_nor_a_tombstone() {
    check(Stranded::InStore);
}

#[test]
fn write_in_transit_replaces_neither_a_value_nor_a_tombstone() {
    check(Stranded::InTransit);
}
