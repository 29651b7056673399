//! Runs the workloads of the optional features under faults that excuse nothing. In `make sim`, their checks of times
//! must allow for faults such as pauses and jumps of all clocks.

use std::time::Duration;

use tokio::time::sleep;
use trunkline_simulation::Simulation;
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::features::{self, Clients};
use trunkline_simulation::services::Options;
use trunkline_testkit::{MapBuilder, Random};
use trunkline_types::Role;

const FAULTS: usize = 8;
/// Lets a server that has restarted get its first estimate of the commit time.
const BETWEEN_FAULTS: Duration = Duration::from_secs(3);
const HOUR_MS: i64 = 3_600_000;

/// Injects one fault at a time: a crash, a datacenter that is cut off, or one wrong clock.
async fn inject_faults(cluster: &mut Cluster, random: &Random) {
    let names: Vec<String> = cluster.names().map(str::to_owned).collect();
    let pops: Vec<String> =
        names.iter().filter(|name| cluster.node(name).role == Role::Pop).cloned().collect();
    for _ in 0..FAULTS {
        sleep(BETWEEN_FAULTS).await;
        let name = random.pick(if random.one_in(3) { &pops } else { &names }).expect("the cluster has nodes");
        let duration = Duration::from_millis(500 + random.below(6_000));
        match random.below(5) {
            0 | 1 => {
                cluster.cut_off(&cluster.node(name).datacenter.0);
                sleep(duration).await;
                cluster.heal();
            }
            2 => {
                cluster.set_clock_offset_ms(name, if random.one_in(2) { HOUR_MS } else { -HOUR_MS });
                sleep(duration).await;
                cluster.set_clock_offset_ms(name, 0);
            }
            _ => {
                cluster.crash(name);
                sleep(duration).await;
                cluster.start_node(name);
            }
        }
    }
}

#[test]
fn times_are_exact_despite_crashes_partitions_and_one_wrong_clock() {
    Simulation::check(4, |world| async move {
        let map = MapBuilder::three_datacenters().round_trips(70).groups(2, 2).build();
        let mut cluster = Cluster::start(&world, &map).await;
        let (clients, random) = (Clients::standalone(&world, &cluster), world.random.fork("faults"));
        let workloads = features::start(&clients, &Options::default()).await;
        let findings = clients.run_during(workloads, inject_faults(&mut cluster, &random)).await;
        assert_eq!(findings, Vec::<String>::new());
        cluster.assert_alive();
    });
}
