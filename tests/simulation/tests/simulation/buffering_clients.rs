//! Runs the scenario for G17, the guarantees for clients that buffer.

use std::sync::Arc;

use trunkline_simulation::services::NoHooks;
use trunkline_simulation::{Simulation, buffering_clients};

#[test]
fn buffered_keys_stay_in_order_and_unread_messages_keep_their_attempts() {
    Simulation::check(1, |world| async {
        assert_eq!(buffering_clients::explore_with(world, Arc::new(NoHooks)).await, Vec::<String>::new());
    });
}
