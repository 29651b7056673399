//! Runs the scenario for G12, the timers of subscriptions.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, job_queue};

#[test]
fn subscription_timers_hold_under_faults() {
    Simulation::check(2, |world| async {
        assert_eq!(job_queue::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
