//! Runs the full simulation for a few seeds. `make sim` runs many more.

use trunkline_simulation::Simulation;
use trunkline_simulation::run::explore;

#[test]
fn guarantees_hold_under_random_faults() {
    Simulation::check(4, |world| async {
        let outcomes = explore(world).await;
        assert_eq!(outcomes.failures, Vec::<String>::new());
        assert!(outcomes.acked > 0 && !outcomes.faults.is_empty() && !outcomes.features.is_empty());
    });
}
