//! Checks G12 with a backlog that would be too expensive in every seed of `make sim`.

use std::time::Duration;

use tokio::time::sleep;
use trunkline_simulation::Simulation;
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::features::{Clients, JobQueue};
use trunkline_testkit::MapBuilder;

/// More than the limit on unacknowledged messages, so that a limit on their span would stop delivery.
const JOBS: u32 = 60_000;
/// Long enough that a subscription whose use did not count would be deleted while it has clients.
const USED_FOR: Duration = Duration::from_secs(120);

#[test]
fn delayed_jobs_stop_no_others_and_return_after_a_takeover() {
    Simulation::check(2, |world| async move {
        let map = MapBuilder::three_datacenters().round_trips(70).groups(1, 1).build();
        let mut cluster = Cluster::start(&world, &map).await;
        let clients = Clients::standalone(&world, &cluster);
        let queue = JobQueue::start(&clients, JOBS).await;
        let restart_with_wrong_clocks = async {
            for (name, offset_ms) in
                [("nyc-pop-1", 3_600_000), ("mci-pop-1", -3_600_000), ("sea-pop-1", 3_600_000)]
            {
                sleep(Duration::from_secs(5)).await;
                cluster.crash(name);
                cluster.set_clock_offset_ms(name, offset_ms);
                cluster.start_node(name);
            }
        };
        assert_eq!(
            clients.run_during(queue.run(USED_FOR), restart_with_wrong_clocks).await,
            Vec::<String>::new()
        );
        cluster.assert_alive();
    });
}
