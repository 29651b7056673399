//! Tests of the choice of a leader's datacenter. The group's voters rank nyc, mci, sea.

use std::collections::BTreeSet;

use trunkline_types::DatacenterName;

use super::*;

const ALL: [&str; 3] = ["nyc", "mci", "sea"];
const FROM_NYC: [u64; 3] = [100, 0, 0];
const EVEN: [u64; 3] = [100, 100, 100];

fn equidistant(round_trip_ms: u32) -> ClusterMap {
    let mut map = map(2);
    let trips = map.datacenters.iter_mut().flat_map(|datacenter| datacenter.round_trip_ms.values_mut());
    trips.for_each(|trip| *trip = round_trip_ms);
    map
}

/// Observes 30 windows that cycle through `loads`, the pushes from nyc, mci and sea. Returns the number of the window that
/// moves the leader, with the new preference or "none".
fn first_move(
    map: &ClusterMap,
    preferred: Option<&str>,
    loads: &[[u64; 3]],
    reachable: &[&str],
) -> Option<(u32, String)> {
    let (mut chooser, preferred) = (LeaderChooser::default(), preferred.map(DatacenterName::from));
    let reachable: BTreeSet<_> = reachable.iter().copied().map(DatacenterName::from).collect();
    (1..=30).zip(loads.iter().cycle()).find_map(|(window, load)| {
        let pushes = ALL.map(DatacenterName::from).into_iter().zip(*load).collect();
        let chosen = chooser.observe(map, GroupId::ordering(0), preferred.as_ref(), &pushes, &reachable)?;
        Some((window, chosen.preferred.map_or("none".to_owned(), |name| name.0)))
    })
}

fn moves(window: u32, to: &str) -> Option<(u32, String)> {
    Some((window, to.to_owned()))
}

#[test]
fn leader_avoids_the_writers() {
    let (real, far, near) = (map(2), equidistant(150), equidistant(0));
    let cases = [
        ("even load", &far, None, EVEN, None),
        ("even load, real WAN", &real, None, EVEN, None),
        ("slightly uneven load", &far, None, [45, 30, 25], None),
        ("one writer", &far, None, FROM_NYC, moves(3, "mci")),
        ("one writer, real WAN", &real, None, FROM_NYC, moves(3, "mci")),
        ("the writer is elsewhere", &far, None, [0, 100, 0], None),
        ("two writers", &far, None, [100, 100, 0], moves(3, "sea")),
        ("two writers, and the third datacenter is far", &real, None, [100, 100, 0], None),
        ("no WAN", &near, None, FROM_NYC, None),
        ("the preference is still the best", &far, Some("mci"), FROM_NYC, None),
        ("the load has become even", &far, Some("mci"), EVEN, moves(12, "none")),
        ("a second writer has started", &far, Some("mci"), [100, 100, 0], moves(12, "sea")),
    ];
    for (name, map, preferred, load, expected) in cases {
        assert_eq!(first_move(map, preferred, &[load], &ALL), expected, "{name}");
    }
}

#[test]
fn move_needs_consecutive_windows() {
    let first = |loads: &[[u64; 3]]| first_move(&equidistant(150), None, loads, &ALL);
    assert_eq!(first(&[FROM_NYC, FROM_NYC, EVEN]), None);
    assert_eq!(first(&[FROM_NYC, [100, 100, 0]]), None, "the windows select different datacenters");
    assert_eq!(first(&[[5, 0, 0]]), moves(12, "mci"), "small windows add up");
    assert_eq!(first(&[FROM_NYC, [0, 0, 0]]), moves(5, "mci"), "idle windows do not count");
}

#[test]
fn leader_avoids_an_unreachable_datacenter() {
    let far = equidistant(150);
    assert_eq!(first_move(&far, None, &[FROM_NYC], &["nyc", "sea"]), moves(3, "sea"));
    assert_eq!(first_move(&far, Some("mci"), &[FROM_NYC], &["nyc", "sea"]), moves(12, "sea"));
    assert_eq!(first_move(&far, None, &[[0, 100, 100]], &["mci", "sea"]), None, "it returns to nyc later");
    assert_eq!(first_move(&far, None, &[[0, 100, 0]], &["mci", "sea"]), moves(3, "sea"), "mci may lead");
}

#[test]
fn leader_stays_during_a_change() {
    let before = equidistant(150);
    let new = Node { id: NodeId(999), ..before.node(NodeId(1)).cloned().expect("the voter of nyc") };
    let changing = before.replace(NodeId(1), new).unwrap().unwrap();
    assert_eq!(first_move(&changing, None, &[FROM_NYC], &ALL), None);
}

#[test]
fn nine_voters_move_like_three() {
    let (mut map, group) = (equidistant(150), GroupId::ordering(0));
    assert!(may_prefer(&map, group, &"mci".into()));
    assert!(!may_prefer(&map, group, &"lax".into()));
    map.nodes.iter_mut().for_each(|node| node.role = Role::MessageId);
    map.voters_per_datacenter = 3;
    assert_eq!(first_move(&map, None, &[FROM_NYC], &ALL), moves(3, "mci"));
}
