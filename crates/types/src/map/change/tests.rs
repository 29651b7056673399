use std::time::Duration;

use super::super::tests::three_datacenters;
use super::*;
use crate::{BucketTable, GroupId};

const VOTER: NodeId = NodeId(1);
const STORE: NodeId = NodeId(3);

/// Returns a node with a new ID and the other attributes of `old`.
fn like(old: NodeId, id: u64) -> Node {
    Node { id: NodeId(id), ..three_datacenters().node(old).unwrap().clone() }
}

/// Returns a placement that has the datacenter lax (nodes 121 to 123) in place of sea (nodes 21 to 23).
pub(in crate::map) fn moving_target() -> Placement {
    let mut target = three_datacenters().placement().to_placement();
    target.remove_datacenter(&"sea".into());
    let round_trip_ms = [("nyc".into(), 90), ("mci".into(), 40)].into();
    target.datacenters.push(Datacenter { name: "lax".into(), round_trip_ms, lost: false, buckets: None });
    for id in 21..=23 {
        let name = format!("lax-{id}");
        target.nodes.push(Node { datacenter: "lax".into(), name, ..like(NodeId(id), id + 100) });
    }
    target
}

/// Returns a map in `Copy` on its way to [`moving_target`].
fn moving() -> ClusterMap {
    three_datacenters().start(moving_target(), 5, 1_000).unwrap()
}

fn advanced(map: &ClusterMap, steps: usize) -> ClusterMap {
    (0..steps).fold(map.clone(), |map, _| map.advance().unwrap())
}

fn retired(map: &ClusterMap) -> Vec<(u64, Option<u64>)> {
    map.replaced.iter().map(|replaced| (replaced.node.0, replaced.by.map(|by| by.0))).collect()
}

#[test]
fn change_passes_through_four_phases() {
    use NodeStatus::{Joining, Leaving, Member};
    let expected = [
        (Phase::Copy, Member, Joining, false),
        (Phase::Vote, Member, Joining, true),
        (Phase::Drain, Leaving, Member, true),
        (Phase::Verify, Leaving, Member, true),
    ];
    let (old, new, mut map) = (NodeId(21), NodeId(121), moving());
    for (version, (phase, old_status, new_status, new_votes)) in (2..).zip(expected) {
        assert_eq!(
            (map.phase(), map.version, map.cutover, map.validate()),
            (Some(phase), version, version, Ok(()))
        );
        assert_eq!((map.node_status(old), map.node_status(new)), (old_status, new_status), "{phase}");
        assert_eq!(map.voter_placement().node(new).is_some(), new_votes, "{phase}");
        assert_eq!(map.change.as_ref().unwrap().switched_in, phase.is_switched().then_some(4));
        assert_eq!(map.target(), moving().target());
        assert!(map.should_run(old, Role::MessageId) && map.should_run(new, Role::MessageId));
        assert_eq!((map.members().count(), map.all_datacenters().count()), (12, 4));
        assert_eq!(serde_json::from_slice::<ClusterMap>(&serde_json::to_vec(&map).unwrap()).unwrap(), map);
        map = map.advance().unwrap();
    }
    assert_eq!((map.phase(), map.cutover, map.last_cancelled, map.validate()), (None, 6, 0, Ok(())));
    assert_eq!(retired(&map), [(21, None), (22, None), (23, None)]);
    assert!(!map.should_run(old, Role::MessageId));
    assert_eq!([VOTER, old, new].map(|id| map.is_founder(id)), [true, false, false]);
    assert_eq!(map.advance(), None);
}

#[test]
fn round_trips_cover_both_placements() {
    let map = moving();
    let millis = |a: &str, b: &str| map.round_trip(&a.into(), &b.into()).as_millis();
    assert_eq!(
        [millis("mci", "lax"), millis("mci", "sea"), millis("sea", "lax"), millis("nyc", "x")],
        [40, 72, 90, 0]
    );
    assert_eq!(map.round_trip_worst(), Duration::from_millis(90));
    assert_eq!(map.groups().collect::<Vec<_>>()[..2], [GroupId::MAP, GroupId::ordering(0)]);
}

#[test]
fn switch_follows_only_from_the_preceding_map() {
    let vote = advanced(&moving(), 1);
    assert_eq!(vote.after_switch(4), vote.advance());
    assert_eq!((vote.after_switch(5), moving().after_switch(3)), (None, None));
}

#[test]
fn cancellation_retires_the_added_nodes() {
    for steps in [0, 1] {
        let cancelled = advanced(&moving(), steps).cancel().unwrap().unwrap();
        assert_eq!((cancelled.phase(), cancelled.cutover), (Some(Phase::Cancel), cancelled.version));
        assert_eq!(
            (cancelled.target(), cancelled.voter_placement()),
            (cancelled.placement(), cancelled.placement())
        );
        assert_eq!(cancelled.cancel(), Ok(None));
        let ended = cancelled.advance().unwrap();
        assert_eq!(ended.placement(), three_datacenters().placement());
        assert_eq!(retired(&ended), [(121, None), (122, None), (123, None)]);
        assert_eq!((ended.last_cancelled, ended.added.len(), ended.validate()), (2, 0, Ok(())));
        assert_eq!(ended.cancel(), Err(ChangeError::NoChange));
        let again = ended.start(moving().target().to_placement(), 0, 1);
        assert_eq!(again, Err(ChangeError::NewIsReplaced(NodeId(121))));
    }
    assert_eq!(advanced(&moving(), 2).cancel(), Err(ChangeError::AlreadySwitched(2)));
}

#[test]
fn rate_changes_without_a_cutover() {
    let slower = moving().set_rate(10).unwrap().unwrap();
    assert_eq!((slower.version, slower.cutover, slower.change.as_ref().unwrap().rate_limit), (3, 2, 10));
    assert_eq!((slower.set_rate(10), slower.set_rate(0)), (Ok(None), Err(ChangeError::ZeroRate)));
    assert_eq!(three_datacenters().set_rate(10), Err(ChangeError::NoChange));
}

#[test]
fn store_is_replaced_at_once_in_both_placements() {
    for map in (0..=4).map(|steps| advanced(&moving(), steps)) {
        let next = map.replace(STORE, like(STORE, 77)).unwrap().unwrap();
        assert_eq!((next.phase(), next.cutover), (map.phase(), map.version + 1));
        for placement in [next.placement(), next.other().unwrap_or(next.placement())] {
            assert_eq!(placement.node_in_slot(STORE).map(|node| node.id), Some(NodeId(77)));
        }
        assert_eq!(next.retired_nodes(Role::MessageStore).last(), Some((STORE, next.version)));
        assert_eq!(next.replace(STORE, like(STORE, 77)), Ok(None));
        let again = next.replace(NodeId(77), like(STORE, 78)).unwrap().unwrap();
        assert_eq!(again.node(NodeId(78)).map(Node::slot), Some(STORE));
    }
}

#[test]
fn voter_is_replaced_by_a_change() {
    let started = three_datacenters().replace(VOTER, like(VOTER, 77)).unwrap().unwrap();
    assert_eq!(
        (started.node_status(VOTER), started.node_status(NodeId(77))),
        (NodeStatus::Member, NodeStatus::Joining)
    );
    for steps in 0..=4 {
        assert_eq!(advanced(&started, steps).replace(VOTER, like(VOTER, 77)), Ok(None));
    }
    assert_eq!(retired(&advanced(&started, 4)), [(1, Some(77))]);
    let corrected = started.replace(VOTER, like(VOTER, 78)).unwrap().unwrap();
    assert_eq!(retired(&advanced(&corrected, 4)), [(77, Some(78)), (1, Some(78))]);
    let during_other_change = moving().replace(VOTER, like(VOTER, 77)).unwrap().unwrap();
    assert_eq!(retired(&during_other_change), [(1, Some(77))]);
    assert!(!during_other_change.is_founder(NodeId(77)));
}

#[test]
fn lost_datacenter_is_removed_from_both_placements() {
    let mci = DatacenterName::from("mci");
    assert_eq!(moving().remove_lost(&mci), Err(ChangeError::DatacenterNotLost(mci.clone())));
    let lost = moving().set_lost(&mci, true).unwrap().unwrap();
    assert_eq!(lost.set_lost(&mci, true), Ok(None));
    assert!(advanced(&lost, 2).datacenter(&mci).unwrap().lost, "the switch keeps the flag");
    let removed = lost.remove_lost(&mci).unwrap().unwrap();
    assert_eq!((removed.any_datacenter(&mci), removed.cutover), (None, removed.version));
    assert_eq!(retired(&removed), [(11, None), (12, None), (13, None)]);
    assert_eq!(removed.remove_lost(&mci), Ok(None));
    let remove =
        |map: ClusterMap, name: &str| map.set_lost(&name.into(), true)?.unwrap().remove_lost(&name.into());
    assert_eq!(remove(remove(removed, "nyc").unwrap().unwrap(), "lax"), Err(ChangeError::NoDatacenterKept));
}

#[test]
fn invalid_replacement_is_rejected() {
    let map = three_datacenters();
    let done = map.replace(STORE, like(STORE, 77)).unwrap().unwrap();
    let mismatch =
        |attribute, has: &str, wanted: &str| ChangeError::Mismatch(attribute, has.into(), wanted.into());
    let name = "mci-message-store".to_owned();
    let cases = [
        (&map, 99, like(STORE, 77), ChangeError::UnknownNode(NodeId(99))),
        (&map, 3, like(STORE, 13), ChangeError::NotNew(NodeId(13))),
        (&done, 13, like(NodeId(13), 3), ChangeError::NewIsReplaced(STORE)),
        (&done, 3, like(STORE, 78), ChangeError::ReplacedByAnother(STORE, NodeId(77))),
        (&map, 3, like(VOTER, 77), mismatch("role", "message-id", "message-store")),
        (&map, 3, like(NodeId(23), 77), mismatch("datacenter", "sea", "nyc")),
        (&map, 3, Node { name: name.clone(), ..like(STORE, 77) }, ChangeError::NameTaken(name)),
    ];
    for (map, old, new, expected) in cases {
        assert_eq!(map.replace(NodeId(old), new), Err(expected));
    }
}

#[test]
fn invalid_start_is_rejected() {
    let (map, target) = (three_datacenters(), moving().target().to_placement());
    assert_eq!(moving().start(target.clone(), 0, 1), Err(ChangeError::ChangeRunning(2)));
    let mut edited = target.clone();
    edited.nodes[0].address = "elsewhere:1".to_owned();
    assert_eq!(map.start(edited, 0, 1), Err(ChangeError::NodeChanged("nyc-message-id".to_owned())));
    let mut disjoint = target.clone();
    ["nyc", "mci"].into_iter().for_each(|name| disjoint.remove_datacenter(&name.into()));
    assert_eq!(map.start(disjoint, 0, 1), Err(ChangeError::NoDatacenterKept));
    let mut large = target.clone();
    large.nodes[8].address = "x".repeat(CHANGE_MAP_BYTES_MAX);
    assert!(matches!(map.start(large, 0, 1), Err(ChangeError::MapTooLarge(_))));
    let (name, datacenter) = Default::default();
    let entry = Replaced { node: NodeId(999), role: Role::MessageId, name, datacenter, by: None, since: 1 };
    let with_room =
        |room| ClusterMap { replaced: vec![entry.clone(); REPLACED_NODES_MAX - room], ..map.clone() };
    assert_eq!(with_room(2).start(target.clone(), 0, 1), Err(ChangeError::TooManyReplaced));
    assert!(with_room(3).start(target, 0, 1).is_ok());
}

#[test]
fn inconsistent_map_is_invalid() {
    let error_of = |edit: &dyn Fn(&mut ClusterMap)| {
        let mut map = moving();
        edit(&mut map);
        map.validate().err().map(|error| error.to_string()).unwrap_or_default()
    };
    assert_eq!(
        error_of(&|map| map.change.as_mut().unwrap().phase = Phase::Drain),
        "change: switched-in does not match the phase"
    );
    assert_eq!(
        error_of(&|map| map.retire(&like(STORE, 3), None)),
        "nodes: \"nyc-message-store\" was replaced or removed"
    );
    let tables = [(STORE, vec![0], 256), (VOTER, vec![0], 256), (STORE, vec![0], 255), (STORE, vec![1], 256)];
    for (index, (slot, row, buckets)) in tables.into_iter().enumerate() {
        let table = BucketTable::new(vec![slot], &vec![row; buckets]);
        let error = error_of(&|map| map.datacenters[0].buckets = Some(table.clone()));
        assert_eq!(error.is_empty(), index == 0, "table {index}: {error}");
    }
}
