//! The conditions under which a change may enter its next phase, as a pure function of the map and one poll.
//!
//! A node's response counts only if it refers to exactly the polled map version.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_api::admin_v1::ChangeWait;
use trunkline_placement::{BucketRole, all_voters, holders, is_moving};
use trunkline_types::limits::DISK_FILL_PERCENT_MAX;
use trunkline_types::{Bucket, ClusterMap, GroupId, Node, NodeId, NodeStatus, Phase, Role};
use trunkline_wire::internal::PollStoreResponse;

use super::poll::Responses;

/// Maximum number of new records that a store may lack in the buckets that it gains when a change leaves a phase. A store
/// that receives more in one second may lack that many.
const CHANGE_LAG_RECORDS_MAX: u64 = 10_000;
/// Maximum number of those records that have large payloads: as many as a store fetches at a time. After the switch,
/// pushes wait until they have been fetched.
const CHANGE_LAG_LARGE_RECORDS_MAX: u64 = 4;

/// The holders of a map's moving buckets, with the roles that each has in those buckets.
#[derive(Debug)]
pub(super) struct Participants(BTreeMap<NodeId, BTreeSet<BucketRole>>);

impl Participants {
    /// Takes time in proportion to the number of buckets.
    pub(super) fn of(map: &ClusterMap) -> Self {
        let mut roles: BTreeMap<NodeId, BTreeSet<BucketRole>> = BTreeMap::new();
        let buckets = (0..=u16::MAX).take(map.buckets as usize).map(Bucket);
        for bucket in buckets.filter(|bucket| is_moving(map, *bucket)) {
            for (store, role) in holders(map, bucket) {
                roles.entry(store.id).or_default().insert(role);
            }
        }
        Self(roles)
    }

    pub(super) fn contains(&self, store: NodeId) -> bool {
        self.0.contains_key(&store)
    }

    fn has_role(&self, store: NodeId, role: BucketRole) -> bool {
        self.0.get(&store).is_some_and(|roles| roles.contains(&role))
    }
}

/// Detects whether a phase gets closer to its end from one poll to the next.
///
/// The copied bytes do not show that, because they also grow with new messages while a store is stuck in an old log.
#[derive(Debug, Default)]
pub(super) struct ProgressDetector {
    /// The latest `progress` that each store has reported.
    stores: BTreeMap<NodeId, u64>,
    /// The fewest unmet conditions of any poll.
    unmet_min: Option<usize>,
}

impl ProgressDetector {
    /// Records a poll that has left `unmet` conditions. Returns whether it shows progress.
    pub(super) fn record(&mut self, responses: &Responses, unmet: usize) -> bool {
        let mut has_progressed = self.unmet_min.is_none_or(|min| unmet < min);
        if has_progressed {
            self.unmet_min = Some(unmet);
        }
        for (node, store) in &responses.stores {
            has_progressed |= self.stores.insert(*node, store.progress) != Some(store.progress);
        }
        has_progressed
    }
}

/// The state that a phase requires of one store. Each includes having the current map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StoreCondition {
    HasMap,
    Complete,
    /// Complete, and close enough to the newest records to become a replica.
    CaughtUp,
    Drained,
}

/// Returns the conditions of the map's phase that `responses` do not meet. The phase is complete if there are none.
///
/// Without a change, these are the conditions that end an immediate edit: every store is complete, and every group has
/// settled.
pub(super) fn unmet_conditions(
    map: &ClusterMap,
    participants: &Participants,
    responses: &Responses,
) -> Vec<ChangeWait> {
    let mut unmet = Vec::new();
    for store in map.members_of(Role::MessageStore) {
        let condition = store_condition(map.phase(), participants, store.id);
        let reason = condition
            .and_then(|condition| check_store(map, store.id, condition, responses.stores.get(&store.id)));
        unmet.extend(reason.map(|reason| ChangeWait { name: store.name.clone(), reason }));
    }
    if map.phase() == Some(Phase::Copy) {
        unmet.extend(map.members().filter_map(|node| check_timing(map, node, responses)));
    }
    for group in map.groups() {
        let reason = check_group(map, group, responses);
        unmet.extend(reason.map(|reason| ChangeWait { name: group.to_string(), reason }));
    }
    unmet.extend(map.locations_delaying_change().map(|datacenter| ChangeWait {
        name: datacenter.0.clone(),
        reason: format!("is filling its archive location {}", map.archive[datacenter].url),
    }));
    unmet
}

/// Returns the bytes that the stores have copied, as far as they have responded.
///
/// A store whose map has no change reports all its bytes. These count only while it is a replacement that catches up.
pub(super) fn copied_bytes(map: &ClusterMap, responses: &Responses) -> u64 {
    let is_copying = |store: &&PollStoreResponse| match &map.change {
        Some(change) => (change.id..=map.version).contains(&store.map_version),
        None => !store.complete && map.replaced.iter().any(|old| old.by == Some(NodeId(store.node))),
    };
    responses.stores.values().filter(is_copying).map(|store| store.copied_bytes).fold(0, u64::saturating_add)
}

fn store_condition(
    phase: Option<Phase>,
    participants: &Participants,
    store: NodeId,
) -> Option<StoreCondition> {
    let is = |role| participants.has_role(store, role);
    match phase {
        None => Some(StoreCondition::Complete),
        Some(Phase::Copy | Phase::Vote) if is(BucketRole::Learner) => Some(StoreCondition::CaughtUp),
        Some(Phase::Vote) if participants.contains(store) => Some(StoreCondition::HasMap),
        Some(Phase::Drain) if is(BucketRole::Leaver) => Some(StoreCondition::Drained),
        Some(Phase::Verify) if is(BucketRole::Replica) => Some(StoreCondition::Complete),
        Some(_) => None,
    }
}

/// Returns the reason why a store does not meet `condition`.
fn check_store(
    map: &ClusterMap,
    node: NodeId,
    condition: StoreCondition,
    response: Option<&PollStoreResponse>,
) -> Option<String> {
    let Some(store) = response else {
        // A new store serves only once it has received the map that lists it.
        let is_joining = map.node_status(node) == NodeStatus::Joining;
        return Some(if is_joining { "is starting, or is unreachable" } else { "is unreachable" }.to_owned());
    };
    if store.map_version != map.version {
        return Some(format!("has map version {}, not {}", store.map_version, map.version));
    }
    let is_met = match condition {
        StoreCondition::HasMap => true,
        StoreCondition::Complete => store.complete,
        StoreCondition::CaughtUp => {
            // A busy store always lacks the records that are in flight.
            store.complete
                && store.records_missing <= CHANGE_LAG_RECORDS_MAX.max(store.records_per_second)
                && store.large_records_missing <= CHANGE_LAG_LARGE_RECORDS_MAX
        }
        StoreCondition::Drained => store.drained,
    };
    if is_met {
        None
    } else if condition == StoreCondition::Drained {
        Some("has records that are not ordered yet".to_owned())
    } else if store.disk_full {
        Some("has paused its copy, because its disk is full".to_owned())
    } else if store.copy_paused {
        Some(format!("has paused its copy, because its disk is more than {DISK_FILL_PERCENT_MAX} % full"))
    } else if store.large_records_missing > 0 {
        let (all, large) = (store.records_missing, store.large_records_missing);
        Some(format!("is copying, and lacks {all} records, {large} of them large"))
    } else if store.records_missing > 0 {
        Some(format!("is copying, and lacks {} records", store.records_missing))
    } else {
        Some("is copying".to_owned())
    }
}

/// Returns a wait for `node` if it is a voter whose heartbeat interval is, or may be, too short for the target.
fn check_timing(map: &ClusterMap, node: &Node, responses: &Responses) -> Option<ChangeWait> {
    let voter = responses.groups.values().flatten().find(|voter| voter.node == node.id.0)?;
    let reason = if voter.needs_restart {
        "must be restarted, because its Raft timeouts are too short for the new datacenter".to_owned()
    } else if voter.map_version != map.version {
        format!("has map version {}, not {}", voter.map_version, map.version)
    } else {
        return None;
    };
    Some(ChangeWait { name: node.name.clone(), reason })
}

/// Returns the reason why `group` delays the phase.
fn check_group(map: &ClusterMap, group: GroupId, responses: &Responses) -> Option<String> {
    let is_ordering = group == GroupId::ordering(group.number);
    if is_ordering && responses.cutovers.get(&group).copied().unwrap_or(0) < map.cutover {
        return Some(format!("has not committed the cutover of map version {}", map.cutover));
    }
    let voters = responses.voters(group);
    let must_settle = matches!(map.phase(), None | Some(Phase::Vote | Phase::Cancel));
    if !must_settle || voters.iter().any(|voter| voter.settled && voter.map_version == map.version) {
        return None;
    }
    let has_leader = voters.iter().any(|voter| voter.is_leader);
    let state = if has_leader { "has not confirmed its voters yet" } else { "has no leader" };
    let silent = all_voters(map, group).into_iter().filter(|node| !responses.has_responded(node.id));
    let silent: Vec<&str> = silent.map(|node| node.name.as_str()).collect();
    Some(if silent.is_empty() {
        state.to_owned()
    } else {
        format!("{state} (unreachable: {})", silent.join(", "))
    })
}

#[cfg(test)]
pub(super) mod tests {
    use trunkline_placement::required_voters;
    use trunkline_testkit::{MapBuilder, fixture};
    use trunkline_wire::internal::{RaftGetMembershipResponse, RaftVoters};

    use super::*;

    /// Returns the responses of a cluster that meets every condition of `map`.
    pub(in crate::map) fn healthy(map: &ClusterMap) -> Responses {
        let store = |node: &Node| PollStoreResponse {
            node: node.id.0,
            map_version: map.version,
            complete: true,
            drained: true,
            capacity_bytes: 1 << 40,
            ..PollStoreResponse::default()
        };
        let group = |group: GroupId| {
            let nodes: Vec<u64> = required_voters(map, group).iter().map(|node| node.id.0).collect();
            let voter = |node: &Node| RaftGetMembershipResponse {
                initialized: true,
                node: node.id.0,
                map_version: map.version,
                settled: node.id.0 == nodes[0],
                is_leader: node.id.0 == nodes[0],
                latest_voters: vec![RaftVoters { nodes: nodes.clone() }],
                needs_restart: false,
            };
            (group, all_voters(map, group).into_iter().map(voter).collect())
        };
        Responses {
            stores: map.members_of(Role::MessageStore).map(|node| (node.id, store(node))).collect(),
            groups: map.groups().map(group).collect(),
            cutovers: (0..map.ordering_groups)
                .map(|number| (GroupId::ordering(number), map.cutover))
                .collect(),
            new_nodes: BTreeMap::new(),
        }
    }

    fn store(datacenter: &str, number: u16) -> Node {
        fixture::node(Role::MessageStore, &datacenter.into(), number)
    }

    /// Returns a map in `phase` of a change in which nyc's store 3 takes all buckets of its store 2.
    fn map_in(phase: Phase) -> ClusterMap {
        let map =
            MapBuilder::three_datacenters().nodes(Role::MessageStore, 2).buckets(8).groups(2, 1).build();
        let mut target = map.placement().to_placement();
        target.nodes.retain(|node| node.id != store("nyc", 2).id);
        target.nodes.push(store("nyc", 3));
        let started = map.start(target, 0, 1).unwrap();
        if phase == Phase::Cancel {
            return started.cancel().unwrap().unwrap();
        }
        std::iter::successors(Some(started), ClusterMap::advance)
            .find(|map| map.phase() == Some(phase))
            .unwrap()
    }

    /// Returns the phases that `fault` delays.
    fn delayed_phases(fault: impl Fn(&mut Responses)) -> Vec<Phase> {
        let is_delayed = |phase: &Phase| {
            let map = map_in(*phase);
            let (participants, mut responses) = (Participants::of(&map), healthy(&map));
            assert_eq!(unmet_conditions(&map, &participants, &responses), []);
            fault(&mut responses);
            !unmet_conditions(&map, &participants, &responses).is_empty()
        };
        [Phase::Copy, Phase::Vote, Phase::Drain, Phase::Verify, Phase::Cancel]
            .into_iter()
            .filter(is_delayed)
            .collect()
    }

    #[test]
    fn each_phase_waits_for_its_stores() {
        use Phase::{Copy, Drain, Verify, Vote};
        type Row = (&'static str, Node, fn(&mut PollStoreResponse), &'static [Phase]);
        let (stays, leaves, gains) = (store("sea", 1), store("nyc", 2), store("nyc", 3));
        let table: [Row; 10] = [
            ("incomplete learner", gains.clone(), |store| store.complete = false, &[Copy, Vote, Verify]),
            ("lagging learner", gains.clone(), |store| store.records_missing = 10_001, &[Copy, Vote]),
            (
                "learner without payloads",
                gains.clone(),
                |store| store.large_records_missing = 5,
                &[Copy, Vote],
            ),
            (
                "busy learner",
                gains.clone(),
                |store| (store.records_missing, store.records_per_second) = (30_000, 200_000),
                &[],
            ),
            ("learner with an old map", gains, |store| store.map_version -= 1, &[Copy, Vote, Verify]),
            ("leaver with unordered records", leaves.clone(), |store| store.drained = false, &[Drain]),
            ("incomplete leaver", leaves.clone(), |store| store.complete = false, &[]),
            ("leaver with an old map", leaves, |store| store.map_version -= 1, &[Vote, Drain]),
            ("incomplete replica", stays.clone(), |store| store.complete = false, &[Verify]),
            ("replica with an old map", stays, |store| store.map_version -= 1, &[Vote, Verify]),
        ];
        for (name, node, fault, expected) in table {
            let delayed = delayed_phases(|responses| fault(responses.stores.get_mut(&node.id).unwrap()));
            assert_eq!(delayed, expected, "{name}");
        }
        assert_eq!(delayed_phases(|responses| responses.stores.clear()), [Copy, Vote, Drain, Verify]);
    }

    #[test]
    fn copied_bytes_ignore_stores_before_and_after_the_change() {
        let map = map_in(Phase::Verify);
        let mut responses = healthy(&map);
        let started = map.change.as_ref().unwrap().id;
        let reports = [(started - 1, 1), (started, 20), (map.version, 300), (map.version + 1, 4_000)];
        for (store, report) in responses.stores.values_mut().zip(reports) {
            (store.map_version, store.copied_bytes) = report;
        }
        assert_eq!(copied_bytes(&map, &responses), 320);
        assert_eq!(copied_bytes(&map.advance().unwrap(), &responses), 0);
    }

    #[test]
    fn copied_bytes_count_a_replacement_until_it_is_complete() {
        let map = MapBuilder::three_datacenters().nodes(Role::MessageStore, 2).build();
        let map = map.replace(store("nyc", 2).id, store("nyc", 3)).unwrap().unwrap();
        let mut responses = healthy(&map);
        responses.stores.values_mut().for_each(|store| store.copied_bytes = 100);
        assert_eq!(copied_bytes(&map, &responses), 0);
        responses.stores.values_mut().for_each(|store| store.complete = false);
        assert_eq!(copied_bytes(&map, &responses), 100);
    }

    #[test]
    fn new_messages_and_flapping_stores_are_not_progress() {
        let (mut responses, mut detector) = (healthy(&map_in(Phase::Copy)), ProgressDetector::default());
        assert!(detector.record(&responses, 2));
        responses.stores.values_mut().for_each(|store| store.copied_bytes += 100);
        assert!(!detector.record(&responses, 2));
        assert!(!detector.record(&Responses::default(), 5));
        assert!(!detector.record(&responses, 2));
        assert!(detector.record(&responses, 1));
        responses.stores.get_mut(&store("nyc", 3).id).unwrap().progress += 1;
        assert!(detector.record(&responses, 1));
    }

    #[test]
    fn every_phase_waits_for_the_cutover() {
        let delayed =
            delayed_phases(|responses| *responses.cutovers.get_mut(&GroupId::ordering(1)).unwrap() -= 1);
        assert_eq!(delayed.len(), 5);
    }

    #[test]
    fn groups_must_settle_under_the_polled_map() {
        let delayed = |fault: fn(&mut RaftGetMembershipResponse)| {
            delayed_phases(|responses| {
                responses.groups.get_mut(&GroupId::position(0)).unwrap().iter_mut().for_each(fault)
            })
        };
        assert_eq!(delayed(|voter| voter.settled = false), [Phase::Vote, Phase::Cancel]);
        assert_eq!(delayed(|voter| voter.map_version -= 1), [Phase::Copy, Phase::Vote, Phase::Cancel]);
        assert_eq!(delayed(|voter| voter.needs_restart = true), [Phase::Copy]);
    }
}
