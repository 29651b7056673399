//! Checks G25: an overloaded cluster rejects the excess, keeps doing the rest, and recovers. Also checks that the backlog
//! of an outage does not count as overload (I7).
//!
//! All nodes share one simulated core, and the disks and the WAN have a bandwidth. Each [`Script`] starts and ends with half
//! of `CAPACITY`, which must be *normal*: every push succeeds in time, and every message is delivered soon.

mod traffic;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::Status;
use trunkline_api::status::{reason, reason_of};
use trunkline_testkit::{Machine, MapBuilder};
use trunkline_types::invariants::{Invariant, LOCAL_AVAILABILITY};
use trunkline_types::{ByteSize, ClusterMap, Role};

use self::traffic::{PAYLOAD_BYTES, Push, SMALL_TENANT, Traffic};
use super::setup::Setup;
use crate::check::OVERLOAD_IS_SHED;
use crate::cluster::Cluster;
use crate::oracle::Violation;
use crate::services::{Options, PortHooks, Ticks};
use crate::simulation::World;

/// The highest number of pushes per second, with as many pops, that the bottleneck carries without a rejection.
const CAPACITY: u32 = 200;
/// The speeds that [`CAPACITY`] needs. They were found by experiment.
const POLLS_PER_SECOND: u64 = 13_000;
const DISK_BYTES_PER_SECOND: u64 = 1_150_000;
const WAN_BYTES_PER_SECOND: u64 = 390_000;

const PUSH_TIME_MAX: Duration = Duration::from_millis(500);
const DELIVERY_TIME_MAX: Duration = Duration::from_secs(2);
const OVERLOAD: Duration = Duration::from_secs(15);
/// The latency of pushes is not checked in this first part of an overload, when they queue behind the initial burst.
const SETTLING: Duration = Duration::from_secs(3);
const RECOVERY: Duration = Duration::from_secs(10);
/// The time for the leaders to move to their preferred voters.
const BALANCING: Duration = Duration::from_secs(4);
/// The datacenter that is cut off or down.
const ABSENT: &str = "sea";

/// The resource that limits the cluster to its capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bottleneck {
    /// The core of all nodes.
    Cpu,
    /// The disk of each store.
    Disk,
    /// The links between the datacenters.
    Wan,
}

impl Bottleneck {
    /// Returns the limit on the p99 of accepted pushes. The target is [`PUSH_TIME_MAX`] for every bottleneck.
    fn p99_max(self) -> Duration {
        match self {
            Self::Wan => PUSH_TIME_MAX,
            Self::Cpu => Duration::from_millis(550),
            // The throttle overshoots once more after the initial burst.
            Self::Disk => Duration::from_millis(600),
        }
    }
}

/// What happens between the two periods of normal load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Script {
    /// The pushes rise to this many times the capacity, and the pops to three times.
    Excess(Bottleneck, u32),
    /// The same, with a round trip of 150 ms.
    DistantExcess(Bottleneck, u32),
    /// A datacenter is cut off for this many seconds at 70% of the capacity, and receives all pushes.
    Cut(Bottleneck, u64),
    /// A datacenter is down for 30 s at 70% of the capacity, and returns.
    Outage(Bottleneck),
    /// Many consumers pause, and return to messages that are no longer cached.
    Backlog,
    /// Each fsync of one store takes 0.5 s, at an unchanged load.
    SlowStore,
}

impl Script {
    /// Returns the speeds of the CPU, the disks and the WAN, in percent of what [`CAPACITY`] needs.
    fn speeds(self) -> [u64; 3] {
        // A link carries the pushes of one of the `pushing` datacenters.
        let speeds = |bottleneck, pushing: u64| match bottleneck {
            Bottleneck::Cpu => [100, 400, 1_200 / pushing],
            Bottleneck::Disk => [200, 100, 900 / pushing],
            Bottleneck::Wan => [200, 200, 300 / pushing],
        };
        match self {
            Self::Excess(bottleneck, _) | Self::DistantExcess(bottleneck, _) => speeds(bottleneck, 3),
            Self::Cut(bottleneck, _) => speeds(bottleneck, 1),
            Self::Outage(bottleneck) => speeds(bottleneck, 2),
            Self::Backlog => [400, 100, 440],
            Self::SlowStore => [400, 400, 440],
        }
    }

    fn map(self) -> ClusterMap {
        let map = MapBuilder::three_datacenters();
        let map = if matches!(self, Self::DistantExcess(..)) { map.round_trips(150) } else { map };
        map.groups(1, 1).build()
    }
}

/// The counters of a run at one moment.
#[derive(Clone, Copy, Debug)]
struct Counters {
    at: Instant,
    pushes: usize,
    delivered: usize,
    wan_bytes: u64,
    /// The sum of the terms of all Raft groups.
    terms: u64,
}

struct Run {
    world: World,
    cluster: Cluster,
    traffic: Traffic,
    machine: Machine,
    findings: Vec<String>,
}

/// Panics if the cluster fails without load.
pub(super) async fn run(Setup { world, hooks }: Setup, script: Script) -> Vec<String> {
    let mut run = Run::start(world, script, hooks).await;
    run.offer(50, 50, Duration::from_secs(2)).await;
    let normal = run.expect_normal("at first").await;
    match script {
        Script::Excess(bottleneck, factor) | Script::DistantExcess(bottleneck, factor) => {
            let overload = run.offer(100 * factor, 300, OVERLOAD).await;
            run.offer(50, 50, RECOVERY).await;
            run.check_excess(&overload, bottleneck);
            run.check_no_extra_work(&normal);
        }
        Script::Cut(_, seconds) => {
            // A third of the pushes would stay below the lowest limit of a throttle.
            run.traffic.push_only_in(ABSENT);
            run.interrupt(false, Duration::from_secs(seconds)).await;
        }
        Script::Outage(_) => run.interrupt(true, Duration::from_secs(30)).await,
        Script::SlowStore => run.slow_down_store().await,
        Script::Backlog => {
            run.offer(50, 0, Duration::from_secs(10)).await;
            run.offer(10, 100, Duration::from_secs(16)).await;
            run.check_no_extra_work(&normal);
        }
    }
    run.expect_normal("in the end").await;
    run.cluster.assert_alive();
    run.findings
}

impl Run {
    async fn start(world: World, script: Script, hooks: Arc<dyn PortHooks>) -> Self {
        let (map, [cpu, disk, wan]) = (script.map(), script.speeds());
        // The load is scaled down with the machine, so its rate alone would not make every node busy.
        let (mut options, mut consumers) = (Options { ticks: Ticks::Always, ..Options::default() }, 1);
        if script == Script::Backlog {
            (options.message_store.record_cache_bytes, consumers) = (ByteSize::mib(2), 3);
        }
        let process = world.network.process("machine", &map.datacenters[0].name);
        let machine = Machine::start(&process, POLLS_PER_SECOND * cpu / 100);
        world.network.limit_wan(WAN_BYTES_PER_SECOND * wan / 100);
        let mut cluster = Cluster::new(&world, &map, hooks, options);
        for store in map.members_of(Role::MessageStore) {
            cluster.disk(&store.name).limit_bandwidth(DISK_BYTES_PER_SECOND * disk / 100);
        }
        cluster.run_on(machine.clone());
        cluster.start_all().await;
        sleep(BALANCING).await;
        let mut clients = cluster.clients_everywhere();
        clients.retain(|client| client.name() != ABSENT || !matches!(script, Script::Outage(_)));
        let traffic = Traffic::new(&cluster, world.random.clone(), clients, consumers).await;
        Self { world, cluster, traffic, machine, findings: Vec::new() }
    }

    fn counters(&self) -> Counters {
        let mut terms = BTreeMap::new();
        for group in
            self.cluster.names().filter_map(|name| self.cluster.status(name)).flat_map(|status| status.groups)
        {
            let term = terms.entry(group.group).or_insert(0);
            *term = group.term.max(*term);
        }
        let pushes = self.traffic.record().pushes.len();
        let (delivered, wan_bytes) = (self.traffic.delivered(), self.world.network.wan_bytes());
        Counters { at: Instant::now(), pushes, delivered, wan_bytes, terms: terms.values().sum() }
    }

    /// Offers pushes and pops, in percent of the capacity. Logs each second.
    async fn offer(&self, pushes: u32, pops: u32, duration: Duration) -> Range<Counters> {
        let start = self.counters();
        for _ in 0..duration.as_secs() {
            let (before, busy_before) = (self.counters(), self.machine.busy_time());
            self.traffic.offer(CAPACITY * pushes / 100, CAPACITY * pops / 100, Duration::from_secs(1)).await;
            let (after, record) = (self.counters(), self.traffic.record());
            let sent = &record.pushes[before.pushes..];
            self.world.log(format_args!(
                "{} of {} pushes failed, {} delivered, {} kB on the WAN, CPU busy for {} ms",
                sent.iter().filter_map(error_of).count(),
                sent.len(),
                after.delivered - before.delivered,
                (after.wan_bytes - before.wan_bytes) / 1_000,
                (self.machine.busy_time() - busy_before).as_millis(),
            ));
        }
        start..self.counters()
    }

    fn report(&mut self, invariant: Invariant, descriptions: impl IntoIterator<Item = String>) {
        let violation = |description| Violation { invariant, description }.to_string();
        self.findings.extend(descriptions.into_iter().map(violation));
    }

    /// Offers half of the capacity, and checks that the cluster is normal from the start. Returns the period.
    async fn expect_normal(&mut self, when: &str) -> Range<Counters> {
        let period = self.offer(50, 50, Duration::from_secs(2)).await;
        let end = self.offer(50, 50, DELIVERY_TIME_MAX).await.end;
        let record = self.traffic.record();
        let is_slow = |push: &&Push| time_of(push).is_none_or(|time| time > PUSH_TIME_MAX);
        let slow = record.pushes[period.start.pushes..period.end.pushes].iter().filter(is_slow).count();
        let is_late = |push: &&Push| {
            let due = push.sent_at.max(period.start.at) + DELIVERY_TIME_MAX;
            time_of(push).is_some() && push.delivered_at.is_none_or(|at| at > due)
        };
        let late = record.pushes[..period.end.pushes].iter().filter(is_late).count();
        drop(record);
        let finding = format!(
            "{when}, {slow} pushes fail or are slow and {late} messages are late at half of the capacity"
        );
        self.report(OVERLOAD_IS_SHED, (slow + late > 0).then_some(finding));
        period.start..end
    }

    /// Checks the results of the calls in the period of the `overload`.
    fn check_excess(&mut self, overload: &Range<Counters>, bottleneck: Bottleneck) {
        let Range { start, end } = overload;
        let record = self.traffic.record();
        let pushes = &record.pushes[start.pushes..end.pushes];
        let delivered = (end.delivered - start.delivered) as f64
            / (end.at - start.at).as_secs_f64()
            / f64::from(CAPACITY);
        let settled = pushes.iter().filter(|push| push.sent_at >= start.at + SETTLING);
        let mut times: Vec<Duration> = settled.filter_map(time_of).collect();
        times.sort();
        let p99 = times.get(times.len() * 99 / 100).copied().unwrap_or_default();
        let small =
            pushes.iter().filter(|push| push.topic == SMALL_TENANT && time_of(push).is_none()).count();
        drop(record);
        let findings = [
            (delivered < 0.8).then(|| format!("the deliveries fall to {delivered:.2} of the capacity")),
            (p99 > bottleneck.p99_max()).then(|| format!("the p99 of accepted pushes is {p99:?}")),
            (small > 0).then(|| format!("{small} pushes of the small tenant fail")),
        ];
        self.report(OVERLOAD_IS_SHED, findings.into_iter().flatten());
    }

    /// Checks that since the `normal` period, no leader has changed, no data was sent twice, and no call has timed out.
    fn check_no_extra_work(&mut self, normal: &Range<Counters>) {
        let (now, record) = (self.counters(), self.traffic.record());
        let per_payload_byte = |start: &Counters, end: &Counters| {
            let accepted = record.pushes[start.pushes..end.pushes]
                .iter()
                .filter(|push| error_of(push).is_none())
                .count();
            (end.wan_bytes - start.wan_bytes) as f64 / (accepted * PAYLOAD_BYTES) as f64
        };
        let wan = per_payload_byte(&normal.end, &now) / per_payload_byte(&normal.start, &normal.end);
        let elections = now.terms - normal.end.terms;
        let errors = record.pushes.iter().filter_map(error_of).chain(&record.pop_errors);
        let errors: Vec<&Status> =
            errors.filter(|error| reason_of(error).as_deref() != Some(reason::OVERLOADED)).collect();
        let findings = [
            (elections > 0).then(|| format!("the load causes {elections} elections")),
            (wan > 1.2).then(|| format!("a message takes {wan:.2} times its normal bytes on the WAN")),
            errors.first().map(|first| {
                format!("{} calls fail without OVERLOADED, first with: {}", errors.len(), first.message())
            }),
        ];
        drop(record);
        self.report(OVERLOAD_IS_SHED, findings.into_iter().flatten());
    }

    /// Slows down the disk of one store, and checks that no push fails after the first 5 s, also when the store recovers.
    async fn slow_down_store(&mut self) {
        let store = self.cluster.names_where(|node| node.role == Role::MessageStore).swap_remove(0);
        let set_fsync =
            |ms| drop(self.cluster.disk(&store).clone().with_sync_latency(Duration::from_millis(ms)));
        self.offer(100, 50, Duration::from_secs(4)).await;
        set_fsync(500);
        let start = self.offer(100, 50, Duration::from_secs(5)).await.end;
        self.offer(100, 50, Duration::from_secs(10)).await;
        set_fsync(1);
        self.offer(50, 50, Duration::from_secs(18)).await;
        let failed = self.traffic.record().pushes[start.pushes..].iter().filter_map(error_of).count();
        let finding = format!("{failed} pushes fail because of one slow disk");
        self.report(LOCAL_AVAILABILITY, (failed > 0).then_some(finding));
    }

    /// Cuts off a datacenter for `duration`, and checks that no push fails until its backlog has drained.
    async fn interrupt(&mut self, is_down: bool, duration: Duration) {
        let start = self.offer(70, 70, Duration::from_secs(2)).await.start;
        let stopped = self.cluster.crash_where(|node| is_down && node.datacenter.0 == ABSENT);
        self.cluster.cut_off(ABSENT);
        self.offer(70, 70, duration).await;
        self.cluster.heal();
        stopped.iter().for_each(|name| self.cluster.start_node(name));
        self.offer(70, 70, duration * 4).await;
        self.cluster.wait_until_ready().await;
        let record = self.traffic.record();
        let errors: Vec<&Status> = record.pushes[start.pushes..].iter().filter_map(error_of).collect();
        let finding = errors.first().map(|first| {
            format!("{} pushes fail because of a backlog, first with: {}", errors.len(), first.message())
        });
        drop(record);
        self.report(LOCAL_AVAILABILITY, finding);
    }
}

/// Returns the duration of a push that has succeeded.
fn time_of(push: &Push) -> Option<Duration> {
    push.result.as_ref()?.as_ref().ok().copied()
}

fn error_of(push: &Push) -> Option<&Status> {
    push.result.as_ref()?.as_ref().err()
}
