//! Runs the workloads of the optional features under faults that excuse nothing. In `make sim`, their checks of times
//! must allow for faults such as pauses and jumps of all clocks.

use std::time::Duration;

use tokio::time::sleep;
use trunkline_simulation::cluster::Cluster;
use trunkline_simulation::features::{self, Backup, Clients, JobQueue, Kafka};
use trunkline_simulation::services::Options;
use trunkline_simulation::{Simulation, World};
use trunkline_testkit::{MapBuilder, Random};
use trunkline_types::Role;

const FAULTS: usize = 8;
/// Lets a server that has restarted get its first estimate of the commit time.
const BETWEEN_FAULTS: Duration = Duration::from_secs(3);
const HOUR_MS: i64 = 3_600_000;
/// More than the limit on unacknowledged messages, so that a limit on their span would stop delivery.
const JOBS: u32 = 60_000;
/// Long enough that a subscription whose use did not count would be deleted while it has clients.
const USED_FOR: Duration = Duration::from_secs(120);

/// Starts a cluster with this many Raft groups of each kind.
async fn start(world: &World, groups: u16) -> (Cluster, Clients) {
    let map = MapBuilder::three_datacenters().round_trips(70).groups(groups, groups).build();
    let cluster = Cluster::start(world, &map).await;
    let clients = Clients::standalone(world, &cluster);
    (cluster, clients)
}

/// Injects one fault at a time: a crash, a datacenter that is cut off, or one wrong clock.
async fn inject_faults(cluster: &mut Cluster, random: &Random) {
    let names: Vec<String> = cluster.names().map(str::to_owned).collect();
    let pops = cluster.names_where(|node| node.role == Role::Pop);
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

mod slow {
    use super::*;

    #[test]
    fn times_are_exact_despite_crashes_cuts_and_one_wrong_clock() {
        Simulation::check(4, |world| async move {
            let (mut cluster, clients) = start(&world, 2).await;
            let random = world.random.fork("faults");
            let workloads = features::start(&clients, &Options::default()).await;
            clients.run_during(workloads, inject_faults(&mut cluster, &random)).await;
            cluster.assert_alive();
        });
    }

    /// Checks G12 with a backlog that would be too expensive in every seed of `make sim`.
    #[test]
    fn delayed_jobs_stop_no_others_and_return_after_a_takeover() {
        Simulation::check(2, |world| async move {
            let (mut cluster, clients) = start(&world, 1).await;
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
            clients.run_during(queue.run(USED_FOR), restart_with_wrong_clocks).await;
            cluster.assert_alive();
        });
    }

    /// The large payload of `make sim` fits in one chunk of a restore.
    #[test]
    fn restore_with_a_payload_of_several_chunks_matches_backup() {
        Simulation::check(3, |world| async move {
            let (mut cluster, clients) = start(&world, 1).await;
            let backup = Backup::start(&clients, &trunkline_push::Options::default()).await;
            let restarts = async {
                let names: Vec<String> = cluster.names().map(str::to_owned).collect();
                for name in std::iter::repeat_with(|| world.random.pick(&names)).take(8).flatten() {
                    cluster.crash(name);
                    sleep(Duration::from_secs(4)).await;
                    cluster.start_node(name);
                }
            };
            clients.run_during(backup.run(), restarts).await;
        });
    }

    #[test]
    fn kafka_clients_leave_a_cut_off_datacenter() {
        Simulation::check(4, |world| async move {
            let (cluster, clients) = start(&world, 2).await;
            let kafka = Kafka::start(&clients).await;
            let faults = async {
                kafka.wait_for_new_record(Duration::from_secs(15)).await;
                cluster.cut_off("nyc");
                // The producer and the reader each pause for up to 3 s.
                kafka.wait_for_new_record(Duration::from_secs(15 + 6)).await;
                cluster.heal();
            };
            clients.run_during(clients.with_gateways(kafka.run()), faults).await;
        });
    }
}
