//! Runs the full simulation for a few seeds, twice each. `make sim` runs many more.

use std::sync::Arc;

use trunkline_simulation::plan::Profile;
use trunkline_simulation::run::{explore, explore_with};
use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, World};

async fn assert_no_violations(world: World) {
    let outcomes = explore(world).await;
    assert_eq!(outcomes.failures, Vec::<String>::new());
    assert!(outcomes.acked > 0 && !outcomes.faults.is_empty());
}

#[test]
fn guarantees_hold_under_random_faults() {
    Simulation::check(4, assert_no_violations);
}

/// Reruns seeds that once found a bug. A seed's scenario changes whenever the simulator's random choices do,
/// so unit and service tests are the lasting regression tests.
#[test]
fn regression_seeds_pass() {
    for (seed, found) in [
        (1, "stores took order events only from the local voter"),
        (54, "a pop server with an old cluster map served a deleted topic"),
        (81, "an index copied from a store that had itself just copied had a gap"),
        (113, "an isolated voter still believed in a former leader"),
    ] {
        let (_, outcomes) =
            Simulation::new(seed).run(|world| explore_with(world, Profile::Fixed, Arc::new(NoHooks)));
        assert_eq!(outcomes.failures, Vec::<String>::new(), "seed {seed}: {found}");
    }
}
