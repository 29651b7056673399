//! Runs the full simulation for a few seeds, twice each. `make sim` runs many more.

use trunkline_simulation::run::explore;
use trunkline_simulation::{Simulation, World};

async fn nothing_is_wrong(world: World) {
    let outcomes = explore(world).await;
    assert_eq!(outcomes.wrong, Vec::<String>::new());
    assert!(outcomes.acked > 0 && !outcomes.faults.is_empty());
}

#[test]
fn whatever_fails_every_promise_is_kept_and_a_seed_has_one_history() {
    Simulation::check(4, nothing_is_wrong);
}

/// Reruns seeds that once found a bug. A seed's scenario changes whenever the simulator's random choices do,
/// so unit and service tests are the lasting regression tests.
#[test]
fn seeds_that_found_something_stay_mended() {
    for (seed, found) in [
        (
            1,
            "stores took order events only from the local voter",
        ),
        (81, "an index copied from a store that had itself just copied had a gap"),
        (
            113,
            "an isolated voter still believed in a former leader",
        ),
    ] {
        let (_, outcomes) = Simulation::new(seed).run(explore);
        assert_eq!(outcomes.wrong, Vec::<String>::new(), "seed {seed}: {found}");
    }
}
