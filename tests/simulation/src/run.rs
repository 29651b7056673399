//! Runs one seed: a cluster under load goes through a phase with faults, a phase without new faults, a full
//! recovery, and the checks.

mod archive;
mod liveness;
mod placement;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::future::{LocalBoxFuture, OptionFuture};
use tokio::time::Instant;
use tracing::Level;
use trunkline_testkit::network::Side;
use trunkline_testkit::{Random, fixture};
use trunkline_types::{ClusterMap, MutexExt as _, Role, TopicName};

use crate::cluster::Cluster;
use crate::faults::{FaultKind, Injector, LocationFault, LocationInjector, Operation, Operator};
use crate::load::{FIRST_EPHEMERAL_MESSAGE, Load, initial_policy};
use crate::log_capture::LogEvent;
use crate::oracle::{
    Archive, Copies, Deployment, Fault, Feature, MessageNumber, Oracle, PushAttempt, PushOutcome, RunRecord,
};
use crate::plan::{Archiving, LastingFailure, OBJECT_ERASURE_DEADLINE, Plan, Profile, index};
use crate::rare::{RareState, RareStates};
use crate::services::PortHooks;
use crate::simulation::World;
use crate::{check, features};

/// Interval for polling log events and pushes in flight.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the checks run, so that a run ends soon after its first violation.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time to wait for pushes in flight after pushing stops, so that their results are recorded.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for the last faults to be undone, and for the last change or replacement to end.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// The first datacenter has at most this many message-id nodes. Their addresses are the seeds of a resized cluster.
const SEEDS: u16 = 4;
/// How long the load continues after the last fault.
const AFTER_FAULTS: Duration = Duration::from_secs(4);
/// The load is extended, by at most `MORE_LOAD_MAX`, until this many messages are acknowledged.
pub(crate) const ACKED_MIN: usize = 500;
const MORE_LOAD_MAX: Duration = Duration::from_secs(180);

/// Time for abandoned pushes to get their IDs.
const QUIESCE_TIME: Duration = Duration::from_secs(8);
/// Maximum time for expired messages to be removed from all disks.
const PURGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The results of one seed.
#[derive(Clone, Debug, Default)]
pub struct RunResults {
    /// A description of the run's plan.
    pub plan: String,
    /// The total simulated time.
    pub simulated: Duration,
    /// The simulated time at which the faults had ended, or zero if a violation stopped the run early.
    pub fault_duration: Duration,
    /// Number of acknowledged pushes.
    pub acked: usize,
    /// Number of pushes with an unknown outcome.
    pub unknown: usize,
    /// Number of pushes that were rejected as not stored.
    pub failed: usize,
    /// Number of injected faults by kind.
    pub faults: BTreeMap<FaultKind, u64>,
    /// The same for the faults of locations.
    pub location_faults: BTreeMap<LocationFault, u64>,
    /// Number of completed changes of the placement by kind.
    pub changes: BTreeMap<Operation, u64>,
    /// How often each rare state was reached.
    pub rare: BTreeMap<RareState, u64>,
    /// The features that the run has exercised.
    pub features: BTreeSet<Feature>,
    /// The longest wait for all messages to be ordered and delivered.
    pub settled_in: Duration,
    /// The invariant violations and logged errors. Empty if the seed passed.
    pub failures: Vec<String>,
}

/// Runs the plan that the seed and `profile` select, with `hooks` applied to every node. Violations are returned in the
/// result. The future is boxed so that it is compiled only in this crate.
pub fn explore(
    world: World,
    profile: Profile,
    hooks: Arc<dyn PortHooks>,
) -> LocalBoxFuture<'static, RunResults> {
    Box::pin(async move {
        let plan = Arc::new(Plan::new(&world.random, profile));
        world.log(&*plan);
        let run = Run::start(&world, &plan, hooks).await;
        let fault_duration = tokio::select! {
            biased;
            () = run.follow_maps() => Duration::ZERO,
            fault_duration = run.phases() => fault_duration,
            () = run.first_violation() => Duration::ZERO,
        };
        run.outcomes(fault_duration)
    })
}

pub(crate) struct Run {
    pub(crate) world: World,
    pub(crate) plan: Arc<Plan>,
    pub(crate) cluster: Arc<Mutex<Cluster>>,
    pub(crate) oracle: Oracle,
    pub(crate) rare: RareStates,
    load: Load,
    injector: Injector,
    location_injector: Option<LocationInjector>,
    operator: Operator,
    errors: Arc<Mutex<Vec<String>>>,
}

impl Run {
    async fn start(world: &World, plan: &Arc<Plan>, hooks: Arc<dyn PortHooks>) -> Self {
        let map = ClusterMap { policy: initial_policy(), ..plan.map() };
        let mut cluster = Cluster::new(world, &map, hooks, plan.options());
        world.network.set_jitter(plan.topology.jitter);
        if plan.resizing.is_some() {
            world.network.apply_map(&plan.full_map());
            let seed = |number| fixture::node(Role::MessageId, &map.datacenters[0].name, number).address;
            cluster.set_seeds((1..=SEEDS).map(seed).collect());
        }
        cluster.objects().set_erasure_deadline(OBJECT_ERASURE_DEADLINE);
        let archive = plan.archiving.map(|_| Archive::observe(&mut cluster));
        cluster.start_all().await;
        let oracle = observe(world, plan, &cluster).with_archive(archive);
        let spared = plan.resizing.as_ref().map(|_| map.datacenters[0].name.clone());
        let location_injector =
            oracle.archive().map(|archive| LocationInjector::new(world, archive, cluster.admin(), spared));
        oracle.with(|record| {
            record.ephemeral.retention = plan.short_retention;
        });
        let load = Load::start(world, &cluster, plan, &oracle).await;
        let errors: Arc<Mutex<Vec<String>>> = Arc::default();
        let rare = RareStates::default();
        let clients = cluster.clients().process();
        let cluster = Arc::new(Mutex::new(cluster));
        let (rare_states, listener_world, listener_oracle) = (rare.clone(), world.clone(), oracle.clone());
        let (listener_cluster, listener_errors) = (cluster.clone(), errors.clone());
        clients.spawn("listener", async move {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let cluster = listener_cluster.locked();
                for event in listener_world.log_events.take() {
                    if event.level == Level::ERROR && !is_expected(&event, &listener_oracle) {
                        let line = format!(
                            "{} logged an error at {} ms: {}",
                            event.node,
                            event.at.as_millis(),
                            event.message
                        );
                        listener_errors.locked().push(line);
                    }
                    rare_states.observe(&event, &cluster, &listener_oracle);
                }
            }
        });
        let injector = Injector::new(world, &cluster, &oracle, &rare, plan);
        let operator = Operator::new(&injector);
        Self {
            world: world.clone(),
            plan: plan.clone(),
            cluster,
            oracle,
            rare,
            load,
            injector,
            location_injector,
            operator,
            errors,
        }
    }

    pub(crate) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.locked()
    }

    /// Resolves when a check fails on the unfinished record, which stays marked as unfinished.
    async fn first_violation(&self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let now = self.oracle.now();
            let is_violated = self.oracle.with(|record| {
                record.unfinished_at = Some(now);
                let is_violated = !check::all(record).is_empty();
                record.unfinished_at = is_violated.then_some(now);
                is_violated
            });
            if is_violated {
                return;
            }
        }
    }

    /// Runs all phases, and returns the time at which the faults ended.
    async fn phases(&self) -> Duration {
        let clients = features::Clients::new(&self.world, &self.cluster(), &self.oracle);
        let options = self.plan.options();
        let workloads =
            OptionFuture::from(self.plan.uses_features.then(|| features::start(&clients, &options))).await;
        let start_archiving =
            |archiving: Archiving| features::start_archiving(&clients, archiving.local_retention_max);
        let archiving = OptionFuture::from(self.plan.archiving.map(start_archiving)).await;
        let basic = async {
            let faults_ended = self.until_recovery(|| clients.recover()).await;
            self.settle("after recovery").await;
            tokio::join!(biased; self.load.read_by_time(QUIESCE_TIME), self.load.finish_access());
            self.wait_until_archived().await;
            self.load.read_everything(Duration::from_secs(60)).await;
            self.inspect_final_placement().await;
            let copies = self.wait_for_purge().await;
            self.oracle.with(|record| record.final_copies = copies);
            self.load.stop();
            faults_ended
        };
        let (faults_ended, ..) =
            tokio::join!(biased; basic, OptionFuture::from(workloads), OptionFuture::from(archiving));
        self.inspect_locations().await;
        self.cluster().assert_alive();
        faults_ended
    }

    /// Runs the phases with faults, and stops pushing. Calls `on_recovery` when the last failure is over. Returns the time
    /// at which the random faults ended.
    async fn until_recovery(&self, on_recovery: impl FnOnce()) -> Duration {
        self.faults().await;
        if self.plan.resizing.as_ref().is_none_or(|resizing| resizing.case.is_none()) {
            self.ensure_enough_acks().await;
        }
        let faults_ended = self.oracle.now();
        if let Some(dead) = self.inject_lasting_failure().await {
            self.stop_load().await;
            self.settle("during the lasting failure").await;
            self.revive(&dead);
            self.load.resume_pushing();
        }
        on_recovery();
        self.stop_load().await;
        faults_ended
    }

    /// Waits for expired messages to be removed and returns the copies of all messages. Records how many
    /// expired messages remain at the timeout.
    async fn wait_for_purge(&self) -> BTreeMap<MessageNumber, Copies> {
        let until = Instant::now() + self.plan.short_retention + PURGE_TIMEOUT;
        loop {
            let copies = self.read_copies().await;
            let mut left: Vec<String> = self.oracle.with(|record| {
                let describe = |(message, copies): (&MessageNumber, &Copies)| {
                    let push = record.ephemeral.push(*message).filter(|push| push.is_short_retention)?;
                    Some(format!(
                        "{message}, sent at {} ms, on the stores {:?}",
                        push.sent.as_millis(),
                        copies.0
                    ))
                };
                copies.range(MessageNumber(FIRST_EPHEMERAL_MESSAGE)..).filter_map(describe).collect()
            });
            left.extend(self.unexpired_archive());
            if left.is_empty() || Instant::now() >= until {
                self.oracle.with(|record| {
                    record.ephemeral.leftover = left;
                });
                return copies;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Runs the fault phase. At its end, all faults are undone and all changes have ended.
    async fn faults(&self) {
        let (first, other) = (&self.injector, self.injector.fork("second injector"));
        let until = Instant::now() + self.plan.fault_duration;
        if self.plan.skewed_clocks {
            self.injector.fork("skew").skew_clocks();
        }
        // A node that is down delays a change, so two random injectors would leave time for few changes.
        let second = async {
            match self.plan.resizing {
                Some(_) => other.run_at_transitions(until).await,
                None => other.run(until).await,
            }
        };
        let all = async {
            let locations =
                OptionFuture::from(self.location_injector.as_ref().map(|injector| injector.run(until)));
            let locations_and_end = async {
                locations.await;
                tokio::time::sleep_until(until).await;
            };
            tokio::join!(first.run(until), second, self.operator.run(until), locations_and_end);
            self.operator.remove_unused_nodes().await;
        };
        // A change or a replacement may wait forever for lost data. Continue the run, so that the checks can report
        // the loss.
        if tokio::time::timeout_at(until + RECOVERY_TIMEOUT, all).await.is_err() {
            let state = self.operator.describe_wait().await;
            self.oracle.with(|record| record.changes.overdue.push(state));
        }
        self.world.network.heal_all();
        self.injector.correct_clocks();
        self.world.log("no new faults");
    }

    /// Continues the load if faults left too few acknowledged messages for a meaningful test.
    async fn ensure_enough_acks(&self) {
        let until = Instant::now() + MORE_LOAD_MAX;
        let is_acked = |push: &PushAttempt| matches!(push.outcome, PushOutcome::Acked(_));
        let acked =
            || self.oracle.with(|record| record.messages().filter(|(_, push)| is_acked(push)).count());
        while acked() < ACKED_MIN && Instant::now() < until {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Injects the plan's lasting failure. Returns the crashed nodes (none for a bridge), or `None` if the
    /// plan has no such failure.
    async fn inject_lasting_failure(&self) -> Option<Vec<String>> {
        let random = self.world.random.fork("who stays dead");
        let map = self.cluster().map();
        let datacenters: Vec<&str> =
            map.datacenters.iter().map(|datacenter| datacenter.name.0.as_str()).collect();
        let (kind, dead) = match self.plan.lasting_failure {
            LastingFailure::Nothing => return None,
            LastingFailure::Bridge if datacenters.len() < 3 => return None,
            LastingFailure::Bridge => {
                self.bridge(&random, datacenters);
                return Some(Vec::new());
            }
            LastingFailure::Store => {
                let store = random
                    .pick(&self.cluster().names_where(|node| node.role == Role::MessageStore))
                    .cloned()?;
                if datacenters.len() > 1 && random.one_in(2) {
                    self.isolate_before_crash(&random, &store).await;
                }
                (FaultKind::Crash, vec![store])
            }
            LastingFailure::Datacenter => {
                let datacenter = random.pick(&datacenters).copied().unwrap_or_default();
                (FaultKind::Outage, self.cluster().names_where(|node| node.datacenter.0 == datacenter))
            }
        };
        let mut cluster = self.cluster();
        dead.iter().for_each(|name| cluster.crash(name));
        self.world.network.heal_all();
        let datacenters = dead.iter().map(|name| cluster.node(name).datacenter.0.clone()).collect();
        self.record_fault(kind, dead.iter().cloned().collect(), datacenters);
        Some(dead)
    }

    /// Isolates the store's datacenter for a while, so that only its sibling has its latest messages when it
    /// crashes.
    async fn isolate_before_crash(&self, random: &Random, store: &str) {
        let datacenter = self.cluster().node(store).datacenter.0.clone();
        self.world.network.cut(&Side::datacenter(datacenter.as_str()), &Side::Others);
        self.world.log(format_args!("{datacenter} is cut off until {store} dies"));
        let at = self.record_fault(FaultKind::CutDatacenters, BTreeSet::new(), BTreeSet::from([datacenter]));
        tokio::time::sleep(Duration::from_millis(1_000 + random.below(5_000))).await;
        let now = self.oracle.now();
        self.oracle.with(|record| record.faults[at].until = Some(now));
    }

    /// Cuts the link between two datacenters that can both still reach the third.
    fn bridge(&self, random: &Random, mut datacenters: Vec<&str>) {
        datacenters.remove(index(random, datacenters.len()));
        let [one, other] = [0, 1].map(|at| Side::datacenter(datacenters[at]));
        self.world.network.cut(&one, &other);
        self.world.log(format_args!("{one:?} and {other:?} are disconnected from each other"));
        self.record_fault(
            FaultKind::Bridge,
            BTreeSet::new(),
            datacenters.into_iter().map(str::to_owned).collect(),
        );
    }

    /// Records the start of a fault and returns its index in the record.
    fn record_fault(&self, kind: FaultKind, nodes: BTreeSet<String>, datacenters: BTreeSet<String>) -> usize {
        let fault = Fault { kind, from: self.oracle.now(), until: None, nodes, datacenters };
        self.oracle.with(|record| {
            record.faults.push(fault);
            record.faults.len() - 1
        })
    }

    fn revive(&self, dead: &[String]) {
        self.world.network.heal_all();
        let mut cluster = self.cluster();
        dead.iter().for_each(|name| cluster.start_node(name));
        let now = self.oracle.now();
        self.oracle.with(|record| record.faults.last_mut().map(|fault| fault.until = Some(now)));
        self.world.log("all nodes recover");
    }

    async fn stop_load(&self) {
        tokio::time::sleep(AFTER_FAULTS).await;
        self.load.stop_pushing();
        let until = Instant::now() + DRAIN_TIMEOUT;
        let is_in_flight = |push: &PushAttempt| matches!(push.outcome, PushOutcome::InFlight);
        while Instant::now() < until && self.oracle.with(|record| record.pushes.iter().any(is_in_flight)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.world.log("pushing ends");
    }

    fn outcomes(&self, faults_ended: Duration) -> RunResults {
        self.oracle.with(|record| {
            self.rare.observe_record(record);
            let mut failures: Vec<String> = check::all(record).iter().map(ToString::to_string).collect();
            failures.extend(self.errors.locked().iter().cloned());
            let count = |predicate: fn(&PushOutcome) -> bool| {
                record.pushes.iter().filter(|push| predicate(&push.outcome)).count()
            };
            RunResults {
                plan: self.plan.to_string(),
                simulated: self.oracle.now(),
                fault_duration: faults_ended,
                acked: count(|outcome| matches!(outcome, PushOutcome::Acked(_))),
                unknown: count(|outcome| matches!(outcome, PushOutcome::Unknown(_) | PushOutcome::InFlight)),
                failed: count(|outcome| matches!(outcome, PushOutcome::Rejected(_))),
                faults: faults(record),
                location_faults: self.location_injector.iter().flat_map(LocationInjector::counts).collect(),
                changes: self.operator.completed(),
                rare: self.rare.counts(),
                features: record.features.clone(),
                settled_in: record.settled.iter().map(|settled| settled.took).max().unwrap_or_default(),
                failures,
            }
        })
    }
}

/// Returns whether a logged error is not a fault of its node.
fn is_expected(error: &LogEvent, oracle: &Oracle) -> bool {
    // The tasks of a node that has just exited, for example because it is retired, can still see their disk fail.
    let has_exited =
        error.fields.get("error").is_some_and(|cause| cause.ends_with("the process has crashed"));
    // A restored store may have the roles of an old map, under which it must keep a bucket (I10).
    let keeps_bucket = error.message.ends_with("it was never drained");
    // A store cannot distinguish a corrupt response from a corrupt object. It repeats the repair.
    let seems_damaged = error.message == "an archived object cannot be repaired"
        && oracle.archive().is_some_and(Archive::may_seem_damaged);
    has_exited || seems_damaged || (keeps_bucket && oracle.with(|record| record.was_restored(&error.node)))
}

fn faults(record: &RunRecord) -> BTreeMap<FaultKind, u64> {
    let mut times = BTreeMap::new();
    for fault in &record.faults {
        *times.entry(fault.kind).or_default() += 1;
    }
    times
}

/// Creates the oracle of a cluster that has just started, and makes it observe the disks.
fn observe(world: &World, plan: &Plan, cluster: &Cluster) -> Oracle {
    let map = cluster.map();
    let names = plan.datacenters().iter().map(|&name| name.to_owned()).collect();
    let deployment = Deployment::new(names, &map);
    let bucket = |topic| TopicName::new(plan.topic(topic)).expect("a valid name").bucket(map.buckets);
    let oracle =
        Oracle::new(world, deployment.clone(), cluster.maps(), (0..plan.topics).map(bucket).collect());
    for node in &map.nodes {
        if let Some(store) = deployment.store_index(node) {
            oracle.disks().watch(store, cluster.disk(&node.name).clone());
        }
    }
    oracle
}
