//! The operator, who changes the placement of the cluster while the injectors cause faults.

mod cases;
mod edits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::Status;
use trunkline_api::admin_v1::change_cluster_request::Operation as Request;
use trunkline_api::admin_v1::{ChangeOutcome, RemoveDatacenter};
use trunkline_testkit::network::Side;
use trunkline_testkit::objects::url_of;
use trunkline_types::{ClusterMap, DatacenterName, MutexExt as _, Node, Phase};

pub use self::cases::Case;
use self::edits::Edit;
pub use self::edits::Operation;
use super::locations::destroy_location;
use super::{FaultKind, Injector};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The lowest rate limit, in bytes per second. A store then needs several seconds to copy a bucket.
const SLOW_RATE: u64 = 30_000;

/// Requests one change after another, and waits for each to end.
#[derive(Debug)]
pub struct Operator {
    injector: Injector,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// How often each operation has been completed.
    completed: BTreeMap<Operation, u64>,
    /// A description of the request that is not accepted yet, and of its last error.
    rejected: Option<String>,
}

impl Operator {
    /// Creates the operator of the cluster of `injector`.
    pub fn new(injector: &Injector) -> Self {
        Self { injector: injector.fork("operator"), state: Mutex::default() }
    }

    /// Returns how often each operation has been completed.
    pub fn completed(&self) -> BTreeMap<Operation, u64> {
        self.state.locked().completed.clone()
    }

    /// Describes what the operator or the cluster is waiting for.
    pub async fn describe_wait(&self) -> String {
        let progress = match self.injector.admin.progress().await {
            Ok(progress) => {
                let waits = progress.waiting_for.iter().map(|wait| format!("{} {}", wait.name, wait.reason));
                waits.collect::<Vec<_>>().join(", ")
            }
            Err(status) => status.to_string(),
        };
        let state = match (&self.map().change, self.state.locked().rejected.clone()) {
            (Some(change), _) => format!("change {} is in {}", change.id, change.phase),
            (None, Some(rejected)) => rejected,
            (None, None) => "a replacement or a removal is unfinished".to_owned(),
        };
        format!("{state}: {progress}")
    }

    /// Starts changes until `until`, or runs the plan's script. When this returns, the operator's changes have ended.
    pub async fn run(&self, until: Instant) {
        let Some(resizing) = &self.injector.plan.resizing else { return };
        if let Some(case) = resizing.case {
            return self.run_case(case).await;
        }
        loop {
            self.injector.sleep_random(200, 2_000).await;
            if Instant::now() >= until {
                return;
            }
            match self.injector.random.pick(&resizing.operations).copied() {
                Some(Operation::RemoveLostDatacenter) => self.lose_any_datacenter().await,
                Some(operation) => self.try_operation(operation, resizing).await,
                None => {}
            }
        }
    }

    /// Performs `operation` with random parameters, unless the cluster does not allow it now.
    async fn try_operation(&self, operation: Operation, resizing: &crate::plan::Resizing) {
        let (injector, random) = (&self.injector, &self.injector.random);
        let Some(edit) = self.random_edit(operation, resizing.stores_max) else { return };
        // The target may be unable to survive the loss of a disk.
        let permit = edit.lowers_tolerance().then(|| injector.try_acquire_disk_loss());
        if matches!(permit, Some(None)) {
            return;
        }
        let rate_limit = if random.one_in(2) { 0 } else { SLOW_RATE * (1 + random.below(8)) };
        let change = self.start(&edit, rate_limit).await;
        let has = |wanted| resizing.operations.contains(&wanted);
        let phase = [Phase::Copy, Phase::Vote, Phase::Drain, Phase::Verify][crate::plan::index(random, 4)];
        match random.below(8) {
            0 | 1 if has(Operation::Cancel) => {
                self.wait_for_phase(change, if phase.is_switched() { Phase::Copy } else { phase }).await;
                injector.sleep_random(0, if rate_limit == 0 { 200 } else { 3_000 }).await;
                self.cancel(change).await;
            }
            2 => {
                self.wait_for_phase(change, phase).await;
                // A new limit is a new map version in the same phase. It fails if the change has ended.
                let _ = injector.admin.set_rate(change, SLOW_RATE * 4).await;
            }
            3 if has(Operation::RemoveLostDatacenter) => {
                self.wait_for_phase(change, phase).await;
                self.lose_any_datacenter().await;
            }
            _ => {}
        }
        self.finish(&edit, change).await;
    }

    /// Starts the new nodes of `edit`, and repeats its request until it is accepted. Returns the ID of the change, or 0
    /// if none is needed.
    async fn start(&self, edit: &Edit, rate_limit: u64) -> u64 {
        let injector = &self.injector;
        injector.world.log(format_args!("the operator wants to {edit}, at {rate_limit} B/s"));
        for node in &edit.added {
            injector.cluster().add_node(node.clone());
            injector.disk_changed(&node.name);
        }
        if edit.operation == Operation::AddDatacenter && injector.oracle.archive().is_some() {
            self.set_location(&edit.added[0].datacenter).await;
        }
        let change = self.request(&edit.to_string(), || self.request_of(edit), rate_limit).await;
        // The voter that has responded may itself have an old map.
        self.wait_until(|map| map.version >= change).await;
        change
    }

    /// Gives a location to a datacenter that is about to be added. It may still have objects from an earlier membership.
    async fn set_location(&self, datacenter: &DatacenterName) {
        let url = url_of(&datacenter.0);
        self.injector.cluster().objects().location(&url).heal();
        while let Err(status) = self.injector.admin.set_locations(&[(&datacenter.0, &url)]).await {
            self.reject(&format!("set the location of {datacenter}"), &status);
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn reject(&self, description: &str, status: &Status) {
        let rejected = format!("the request to {description} fails with \"{}\"", status.message());
        self.injector.world.log(&rejected);
        self.state.locked().rejected = Some(rejected);
    }

    async fn request(&self, description: &str, request: impl Fn() -> Request, rate_limit: u64) -> u64 {
        loop {
            match self.injector.admin.change(request(), rate_limit).await {
                Ok(response) => {
                    assert_ne!(response.outcome(), ChangeOutcome::Planned, "the request is not a dry run");
                    self.state.locked().rejected = None;
                    return response.change_id;
                }
                Err(status) => self.reject(description, &status),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Repeats the cancellation of `change` until it is cancelled or has switched.
    async fn cancel(&self, change: u64) {
        while matches!(phase_of(&self.map(), change), Some(Phase::Copy | Phase::Vote)) {
            if let Err(status) = self.injector.admin.cancel(change).await {
                self.injector.world.log(format_args!("change {change} is not cancelled: {status}"));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits until `change` has ended, verifies its result, and removes the nodes that the cluster no longer needs.
    async fn finish(&self, edit: &Edit, change: u64) {
        self.wait_until(|map| phase_of(map, change).is_none()).await;
        let map = self.map();
        if change != 0 && map.last_cancelled == change {
            self.count(Operation::Cancel);
        } else if edit.is_satisfied_by(&map) {
            self.count(edit.operation);
        } else {
            self.injector.oracle.with(|record| record.changes.unsatisfied.push(edit.to_string()));
        }
        // The retired nodes keep running for a while, possibly with an old map.
        self.injector.sleep_random(0, 1_500).await;
        self.remove_unused_nodes().await;
    }

    /// Removes the machines that the map does not list, after the faults that use them have ended.
    pub async fn remove_unused_nodes(&self) {
        loop {
            let map = self.map();
            let unused = self.names(|node| match node.role.is_stateful() {
                true => map.member(node.id).is_none(),
                false => map.any_datacenter(&node.datacenter).is_none(),
            });
            // A replacement that has not joined yet is busy too. It becomes a member, or its fault removes it.
            let (busy, idle): (Vec<_>, Vec<_>) = unused.into_iter().partition(|name| self.is_busy(name));
            idle.iter().for_each(|name| self.injector.remove_node(name));
            if busy.is_empty() {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Destroys and removes a random datacenter, if the other two can continue without it.
    async fn lose_any_datacenter(&self) {
        let datacenters = self.injector.topology().datacenters;
        let Some(_permit) = self.injector.try_acquire_disk_loss().filter(|_| datacenters.len() > 2) else {
            return;
        };
        self.lose_datacenter(datacenters[1 + crate::plan::index(&self.injector.random, 2)]).await;
    }

    /// Isolates a datacenter, so that it has messages that no other has. Then destroys it with its location, and removes it from the map.
    async fn lose_datacenter(&self, name: &str) {
        let (injector, datacenter) = (&self.injector, DatacenterName::from(name));
        let nodes = self.names(|node| node.datacenter == datacenter);
        let fault = injector.record_start(FaultKind::DatacenterLost, nodes.clone(), [name.to_owned()], name);
        injector.cluster().cut_off(name);
        injector.sleep_random(0, 2_000).await;
        self.record_lost_messages(name);
        let stores: Vec<_> = {
            let nodes: Vec<Node> = nodes.iter().map(|name| injector.cluster().node(name).clone()).collect();
            nodes.iter().filter_map(|node| injector.store_index(node)).collect()
        };
        nodes.iter().for_each(|name| injector.remove_node(name));
        injector.oracle.archive().inspect(|archive| destroy_location(archive, &datacenter));
        injector.world.network.heal(&Side::datacenter(name), &Side::Others);
        injector.cluster().objects().reconnect();
        while self.map().any_datacenter(&datacenter).is_some_and(|datacenter| !datacenter.lost) {
            if let Err(status) = injector.admin.declare_lost(&datacenter).await {
                injector.world.log(format_args!("{name} is not declared lost yet: {status}"));
            }
            sleep(RETRY_INTERVAL).await;
        }
        let removal = || {
            Request::RemoveDatacenter(RemoveDatacenter {
                datacenter: name.to_owned(),
                accept_data_loss: true,
            })
        };
        self.request(&format!("remove the lost datacenter {name}"), removal, 0).await;
        self.wait_until(|map| map.any_datacenter(&datacenter).is_none()).await;
        injector.admin.wait_for_cutover(self.map().cutover).await;
        stores
            .into_iter()
            .for_each(|store| injector.oracle.disks().mark_replaced(store, injector.oracle.now()));
        while !injector.admin.is_settled().await {
            sleep(RETRY_INTERVAL).await;
        }
        injector.record_end(fault);
        self.count(Operation::RemoveLostDatacenter);
    }

    /// Records the messages whose counted copies are all in the datacenter `name`.
    fn record_lost_messages(&self, name: &str) {
        let oracle = &self.injector.oracle;
        oracle.with(|record| {
            let messages =
                record.messages().map(|(message, _)| message).chain(record.other_messages.keys().copied());
            let messages = messages.filter(|message| {
                let copies = oracle.counted_copies(record, *message).0;
                !copies.is_empty() && copies.iter().all(|(at, _)| record.deployment.names[*at] == name)
            });
            let lost: BTreeSet<_> = messages.collect();
            record.lost_with_datacenter.extend(lost);
        });
    }

    /// Waits until `change` has reached `phase`, has passed it, or is cancelled.
    async fn wait_for_phase(&self, change: u64, phase: Phase) {
        let rank = |phase| {
            [Phase::Copy, Phase::Vote, Phase::Drain, Phase::Verify, Phase::Cancel]
                .iter()
                .position(|other| *other == phase)
        };
        self.wait_until(|map| phase_of(map, change).is_none_or(|current| rank(current) >= rank(phase))).await;
    }

    async fn wait_until(&self, condition: impl Fn(&ClusterMap) -> bool) {
        let mut maps = self.injector.cluster().maps();
        maps.wait_for(|map| condition(map)).await.expect("the cluster outlives its operator");
    }

    fn map(&self) -> Arc<ClusterMap> {
        self.injector.map()
    }

    /// Returns the names of the machines that match `predicate`, running or not.
    fn names(&self, predicate: impl Fn(&Node) -> bool) -> Vec<String> {
        let cluster = self.injector.cluster();
        cluster.names().filter(|name| predicate(cluster.node(name))).map(str::to_owned).collect()
    }

    fn is_busy(&self, name: &str) -> bool {
        self.injector.busy().contains(name)
    }

    fn count(&self, operation: Operation) {
        *self.state.locked().completed.entry(operation).or_default() += 1;
    }
}

/// Returns the phase of the change with the ID `change`, or `None` if it is not running.
fn phase_of(map: &ClusterMap, change: u64) -> Option<Phase> {
    map.change.as_ref().filter(|running| running.id == change).map(|running| running.phase)
}
