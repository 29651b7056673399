//! Turns a request for a placement into a checked target, in which each store holds bytes in proportion to its disk.

mod report;

use std::collections::BTreeMap;

use trunkline_types::limits::{CHANGE_RATE_LIMIT_DEFAULT, DISK_FILL_PERCENT_MAX};
use trunkline_types::map::InvalidMap;
use trunkline_types::{
    Bucket, BucketTable, ChangeError, ClusterMap, DatacenterName, Node, NodeId, Placement, PlacementRef, Role,
};

pub use self::report::{Imbalance, ImbalanceCause, Plan, StorePlan, Warning};
use crate::balance::{Problem, with_tolerance};
use crate::buckets::{stores, stores_in};
use crate::groups::voters_of;

/// The size and the use of the filesystem that holds a store's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    /// The size of the filesystem in bytes.
    pub capacity_bytes: u64,
    /// The bytes that are not available, including those of other programs.
    pub used_bytes: u64,
}

/// The measurements from which a change is planned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The bytes of one copy of each bucket, by bucket number. Buckets beyond the end are empty.
    pub bucket_bytes: Vec<u64>,
    /// The disk of each store that has reported one.
    pub disks: BTreeMap<NodeId, Disk>,
}

impl Usage {
    fn bytes(&self, bucket: Bucket) -> u64 {
        self.bucket_bytes.get(usize::from(bucket.0)).copied().unwrap_or(0)
    }

    fn disk(&self, store: NodeId) -> Disk {
        self.disks.get(&store).copied().unwrap_or_default()
    }
}

/// Plans the change from `map` to the datacenters, nodes and numbers of `wanted`. Returns `None` if the map's
/// [target](ClusterMap::target) already satisfies the request.
///
/// Nodes are matched by ID. The bucket tables, `lost` flags and inherited slots of `wanted` are ignored. Buckets move
/// only in datacenters whose stores or number of replicas change, and in those that `rebalance` names.
///
/// # Errors
/// Returns a [`ChangeError`] for every rejection that follows from the map and from `usage`. If the result is a plan,
/// [`ClusterMap::start`] accepts its target.
pub fn plan(
    map: &ClusterMap,
    wanted: &Placement,
    rebalance: &[DatacenterName],
    usage: &Usage,
) -> Result<Option<Plan>, ChangeError> {
    let mut target = normalized(map, wanted);
    target.view().validate(map.buckets).map_err(|invalid| explain(map, target.view(), invalid))?;
    if let Some(unknown) = rebalance.iter().find(|name| target.view().datacenter(name).is_none()) {
        return Err(ChangeError::UnknownDatacenter(unknown.clone()));
    }
    let is_satisfied = has_same_members(map.target(), target.view());
    if is_satisfied && (rebalance.is_empty() || is_rebalancing(map, rebalance)) {
        return Ok(None);
    }
    map.start(target.clone(), 0, CHANGE_RATE_LIMIT_DEFAULT)?;
    if let Some(lost) = map.datacenters.iter().find(|datacenter| datacenter.lost) {
        return Err(ChangeError::DatacenterLost(lost.name.clone()));
    }
    check_node_counts(map.placement(), target.view())?;
    check_voters(map, target.view())?;
    let (minimum, imbalances) = assign_buckets(map, &mut target, rebalance, usage)?;
    let mut plan = compare(map, target.view(), usage);
    if is_satisfied && plan.moving_buckets == 0 {
        return Ok(None);
    }
    check_fill(&plan, usage)?;
    map.start(target, plan.bytes, CHANGE_RATE_LIMIT_DEFAULT)?;
    plan.minimum_bytes = saturate(minimum).min(plan.bytes);
    if i128::from(plan.bytes) > with_tolerance(minimum) {
        plan.warnings.push(Warning::AboveMinimum { bytes: plan.bytes, minimum_bytes: plan.minimum_bytes });
    }
    plan.warnings.extend(imbalances.into_iter().map(Warning::Imbalance));
    Ok(Some(plan))
}

/// Returns what it takes to get from the map's own placement to `after`. It checks nothing, so it also describes an
/// immediate edit.
pub fn compare(before: &ClusterMap, after: PlacementRef<'_>, usage: &Usage) -> Plan {
    let added = after.nodes_of(Role::MessageStore).filter(|node| before.node(node.id).is_none());
    let nodes = before.nodes_of(Role::MessageStore).chain(added);
    let mut plans: Vec<_> =
        nodes.map(|node| StorePlan::new(node, usage.disk(node.id).capacity_bytes)).collect();
    let mut moving_buckets = 0;
    for bucket in buckets(before) {
        let (old, new) = (stores(before.placement(), bucket), stores(after, bucket));
        let mut is_moving = false;
        for plan in &mut plans {
            let [had, has] = [&old, &new].map(|stores| stores.iter().any(|store| store.id == plan.node));
            plan.count(usage.bytes(bucket), had, has);
            is_moving |= had != has;
        }
        moving_buckets += u32::from(is_moving);
    }
    let bytes = plans.iter().map(|plan| plan.bytes_gained).fold(0, u64::saturating_add);
    let warnings = report::topology_warnings(before.placement(), after);
    Plan {
        target: after.to_placement(),
        bytes,
        minimum_bytes: bytes,
        moving_buckets,
        stores: plans,
        lowers_redundancy: warnings.iter().any(Warning::lowers_redundancy),
        warnings,
    }
}

/// Returns the stores of the map's own placement that are more than 10 % above the mean fill of their datacenter, each
/// with the cause. A datacenter is skipped if `usage` lacks one of its disks.
pub fn imbalances(map: &ClusterMap, usage: &Usage) -> Vec<Imbalance> {
    let mut found = Vec::new();
    for datacenter in &map.datacenters {
        let Ok(local) = LocalProblem::new(map, map.placement(), &datacenter.name, usage) else { continue };
        let mut current = local.imbalances(&local.problem.rows);
        if current.is_empty() {
            continue;
        }
        let remaining = local.imbalances(&local.problem.solve());
        for imbalance in &mut current {
            if remaining.iter().all(|other| other.store != imbalance.store) {
                imbalance.cause = ImbalanceCause::NeedsRebalance;
            }
        }
        found.extend(current);
    }
    found
}

/// The balancing problem of one datacenter, with the nodes that its store indexes stand for.
struct LocalProblem<'a> {
    stores: Vec<&'a Node>,
    problem: Problem,
}

impl<'a> LocalProblem<'a> {
    fn new(
        map: &ClusterMap,
        target: PlacementRef<'a>,
        datacenter: &DatacenterName,
        usage: &Usage,
    ) -> Result<Self, ChangeError> {
        let stores: Vec<_> = target.nodes_in(Role::MessageStore, datacenter).collect();
        if let Some(store) = stores.iter().find(|store| usage.disk(store.id).capacity_bytes == 0) {
            return Err(ChangeError::UnknownCapacity(store.name.clone()));
        }
        let row = |bucket| {
            let current = stores_in(map.placement(), bucket, datacenter).into_iter();
            current.filter_map(|replica| stores.iter().position(|store| store.id == replica.id)).collect()
        };
        let problem = Problem {
            capacities: stores.iter().map(|store| usage.disk(store.id).capacity_bytes.into()).collect(),
            bytes: buckets(map).map(|bucket| usage.bytes(bucket).into()).collect(),
            rows: buckets(map).map(row).collect(),
            width: stores.len().min(target.replicas_per_datacenter.into()),
        };
        Ok(Self { stores, problem })
    }

    /// Returns the stores that `rows` puts too far above the mean fill, assuming that no move can relieve them.
    fn imbalances(&self, rows: &[Vec<usize>]) -> Vec<Imbalance> {
        let Problem { capacities, bytes, .. } = &self.problem;
        let (loads, shares) = (self.problem.loads(bytes, rows), self.problem.shares(bytes));
        let (load, capacity) = (loads.iter().sum::<i128>(), capacities.iter().sum::<i128>());
        let imbalance = |(index, store): (usize, &&Node)| {
            let at_mean = (load.saturating_mul(capacities[index]) / capacity).max(1);
            let held = (0..=u16::MAX).zip(rows).filter(|(_, row)| row.contains(&index));
            let (largest, bucket) =
                held.map(|(number, _)| (bytes[usize::from(number)], Bucket(number))).max()?;
            let cause = if loads[index] <= with_tolerance(shares[index]) {
                ImbalanceCause::TooFewStores
            } else {
                ImbalanceCause::LargeBucket { bucket, bytes: saturate(largest) }
            };
            (loads[index] > with_tolerance(at_mean)).then(|| Imbalance {
                store: store.id,
                name: store.name.clone(),
                percent_above_mean: u32::try_from((loads[index] - at_mean) * 100 / at_mean)
                    .unwrap_or(u32::MAX),
                excess_bytes: saturate(loads[index] - at_mean),
                cause,
            })
        };
        self.stores.iter().enumerate().filter_map(imbalance).collect()
    }
}

/// Gives each datacenter of `target` its bucket table. Returns the minimum of the bytes to copy, and the stores that
/// remain too full.
fn assign_buckets(
    map: &ClusterMap,
    target: &mut Placement,
    rebalance: &[DatacenterName],
    usage: &Usage,
) -> Result<(i128, Vec<Imbalance>), ChangeError> {
    let (mut minimum, mut imbalances) = (0, Vec::new());
    for index in 0..target.datacenters.len() {
        let name = &target.datacenters[index].name;
        let shape = |placement: PlacementRef<'_>| {
            let mut stores: Vec<_> =
                placement.nodes_in(Role::MessageStore, name).map(|node| node.id).collect();
            stores.sort_unstable();
            (stores.len().min(placement.replicas_per_datacenter.into()), stores)
        };
        let mut table = map.datacenter(name).and_then(|datacenter| datacenter.buckets.clone());
        if rebalance.contains(name) || shape(map.placement()) != shape(target.view()) {
            let local = LocalProblem::new(map, target.view(), name, usage)?;
            let rows = local.problem.solve();
            minimum += local.problem.minimum(&local.problem.bytes);
            imbalances.extend(local.imbalances(&rows));
            table = Some(BucketTable::new(local.stores.iter().map(|store| store.slot()).collect(), &rows));
        }
        target.datacenters[index].buckets = table;
    }
    Ok((minimum, imbalances))
}

/// Returns `wanted` without bucket tables, with the map's slots and `lost` flags, and in the map's order.
fn normalized(map: &ClusterMap, wanted: &Placement) -> Placement {
    let mut target = wanted.clone();
    for node in &mut target.nodes {
        node.inherited_slot = map.member(node.id).and_then(|member| member.inherited_slot);
    }
    for datacenter in &mut target.datacenters {
        datacenter.buckets = None;
        datacenter.lost = map.any_datacenter(&datacenter.name).is_some_and(|known| known.lost);
    }
    target
        .nodes
        .sort_by_key(|node| map.nodes.iter().position(|known| known.id == node.id).unwrap_or(usize::MAX));
    target.datacenters.sort_by_key(|datacenter| {
        map.datacenters.iter().position(|known| known.name == datacenter.name).unwrap_or(usize::MAX)
    });
    target
}

/// Returns the error for an invalid `target`. The mistakes that a command can make get an error with a next step.
fn explain(map: &ClusterMap, target: PlacementRef<'_>, invalid: InvalidMap) -> ChangeError {
    let has_namesake = |name: &str| target.nodes.iter().filter(|node| node.name == name).count() > 1;
    match invalid {
        InvalidMap::NoDatacenter => ChangeError::NoDatacenterKept,
        InvalidMap::DuplicateNode(name) if has_namesake(&name) => ChangeError::NameTaken(name),
        InvalidMap::RoleMissing(datacenter, Role::MessageStore)
            if map.datacenter(&datacenter.as_str().into()).is_some() =>
        {
            ChangeError::LastStore(DatacenterName(datacenter))
        }
        invalid => invalid.into(),
    }
}

/// Returns `true` if two valid placements differ at most in their bucket tables and in the order of their lists.
fn has_same_members(a: PlacementRef<'_>, b: PlacementRef<'_>) -> bool {
    let names = || a.datacenters.iter().map(|datacenter| &datacenter.name);
    (a.replicas_per_datacenter, a.voters_per_datacenter, a.nodes.len())
        == (b.replicas_per_datacenter, b.voters_per_datacenter, b.nodes.len())
        && a.nodes.iter().all(|node| b.node(node.id) == Some(node))
        && names().all(|from| names().all(|to| a.round_trip(from, to) == b.round_trip(from, to)))
}

/// Returns `true` if the running change only moves buckets, and does so in one of `datacenters`.
fn is_rebalancing(map: &ClusterMap, datacenters: &[DatacenterName]) -> bool {
    let is_cancelled = map.change.as_ref().is_some_and(|change| change.id == map.last_cancelled);
    map.other().is_some_and(|other| {
        let is_moved = |name: &DatacenterName| map.datacenter(name) != other.datacenter(name);
        !is_cancelled && has_same_members(map.placement(), other) && datacenters.iter().any(is_moved)
    })
}

/// Rejects a datacenter with fewer nodes than the settings ask for. A cluster may have been created that way, so a
/// shortage is accepted if the change does not make it worse.
fn check_node_counts(current: PlacementRef<'_>, target: PlacementRef<'_>) -> Result<(), ChangeError> {
    let replicas =
        ("replicas-per-datacenter", current.replicas_per_datacenter, target.replicas_per_datacenter);
    let voters = ("voters-per-datacenter", current.voters_per_datacenter, target.voters_per_datacenter);
    let rules =
        [(Role::MessageStore, replicas), (Role::MessageId, voters), (Role::SubscriptionPosition, voters)];
    for (role, (setting, needed_before, needed)) in rules {
        let count_before = |name: &DatacenterName| current.nodes_in(role, name).count();
        let fewest_before =
            current.datacenters.iter().map(|known| count_before(&known.name)).min().unwrap_or(0);
        for datacenter in target.datacenters {
            let nodes = target.nodes_in(role, &datacenter.name).count();
            let nodes_before = count_before(&datacenter.name).max(fewest_before);
            if nodes < usize::from(needed) && (nodes < nodes_before || needed > needed_before) {
                let datacenter = datacenter.name.clone();
                return Err(ChangeError::TooFewNodes { datacenter, role, nodes, setting, needed });
            }
        }
    }
    Ok(())
}

/// Rejects a target in which a remaining node gains or loses a Raft group, because a node opens its groups at startup.
fn check_voters(map: &ClusterMap, target: PlacementRef<'_>) -> Result<(), ChangeError> {
    for group in map.groups() {
        let (before, after) = (voters_of(map.placement(), group), voters_of(target, group));
        let remains = |node: &Node| map.node(node.id).is_some() && target.node(node.id).is_some();
        let mut voters = before.iter().chain(&after);
        if let Some(node) = voters.find(|node| remains(node) && before.contains(node) != after.contains(node))
        {
            return Err(ChangeError::VoterReassigned(node.name.clone()));
        }
    }
    Ok(())
}

/// Rejects a plan that fills a disk beyond the limit. A store keeps its old buckets until the change ends, so they count
/// too. A gain of less than 1 % of the disk is accepted, because other data then causes the fill.
fn check_fill(plan: &Plan, usage: &Usage) -> Result<(), ChangeError> {
    for store in plan.stores.iter().filter(|store| store.bytes_gained > store.capacity_bytes / 100) {
        let used = usage.disk(store.node).used_bytes.max(store.bytes_before);
        let peak = u128::from(used) + u128::from(store.bytes_gained);
        let percent = (peak * 100).div_ceil(u128::from(store.capacity_bytes.max(1)));
        if percent > u128::from(DISK_FILL_PERCENT_MAX) {
            return Err(ChangeError::DiskTooFull(
                store.name.clone(),
                u64::try_from(percent).unwrap_or(u64::MAX),
            ));
        }
    }
    Ok(())
}

fn buckets(map: &ClusterMap) -> impl Iterator<Item = Bucket> + use<> {
    (0..=u16::MAX).take(map.buckets as usize).map(Bucket)
}

fn saturate(bytes: i128) -> u64 {
    u64::try_from(bytes.max(0)).unwrap_or(u64::MAX)
}
