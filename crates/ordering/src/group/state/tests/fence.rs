//! Tests of fences in the group's state.

use trunkline_types::EXPANSION_FENCE;

use super::*;

fn assign_under_map(map_version: u64, logs: Vec<LogPart>) -> Entry {
    Entry::Assign(Assignment { map_version, time: Some(EntryTime::at(70)), events_trim: 0, logs })
}

fn fence(store: u64, map_version: u64) -> Entry {
    Entry::Fence { store: NodeId(store), map_version }
}

#[test]
fn fence_rejects_older_assignments() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 2)]));
    assert_eq!(group.apply(&fence(1, 5)), ApplyResult::Changed(1));
    assert_eq!((group.state.fence_version(), group.state.fences().get(&NodeId(1))), (5, Some(&5)));
    let before = group.state.clone();
    for (name, part) in [
        ("more of a log", part_by_number(1, 3, &[(1, 1)])),
        ("another store's log", part_by_id(log(2, 1, 1), 1, &[(1, 1)])),
        ("a trim only", part(LogReference::Number(1), 3, &[])),
    ] {
        assert_eq!(
            group.apply(&assign_under_map(4, vec![part])),
            ApplyResult::Assigned { records: 0 },
            "{name}"
        );
        let applied = group.state.applied();
        assert_eq!(GroupState { applied, ..before.clone() }, group.state, "{name}: the state is unchanged");
    }
    let trim = Assignment { map_version: 4, time: None, events_trim: group.index, logs: Vec::new() };
    group.apply(&Entry::Assign(trim));
    assert_eq!(group.state.history(), before.history(), "the event trim may rely on the fenced store");
    let part = || vec![part_by_number(1, 3, &[(1, 1)])];
    assert_eq!(
        group.apply(&assign_under_map(5, part())),
        ApplyResult::Assigned { records: 1 },
        "other replicas may have the record"
    );
    assert_eq!(group.ordered(), [(1, 3, 1)]);
}

/// Each expansion fence produces an event that carries its map version.
#[test]
fn expansion_fence_rejects_older_assignments() {
    let mut group = Group::new();
    for version in [5, 8] {
        group.apply(&fence(EXPANSION_FENCE.0, version));
        let counter = u32::try_from(version).unwrap();
        assert_eq!(group.last_events(), [OrderEvent::IncarnationsEnded { node: EXPANSION_FENCE, counter }]);
        let one = || vec![part_by_id(log(1, 1, 1), 1, &[(1, 1)])];
        assert_eq!(group.apply(&assign_under_map(version - 1, one())), ApplyResult::Assigned { records: 0 });
    }
    assert_eq!(
        group.apply(&assign_under_map(8, vec![part_by_id(log(1, 1, 1), 1, &[(1, 1)])])),
        ApplyResult::Assigned { records: 1 }
    );
}

#[test]
fn fence_ends_all_incarnations_once() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 3, 1), 1, &[(1, 2)]));
    group.apply(&Entry::EndIncarnations { node: NodeId(1), counter: 3 });
    assert_eq!(group.state.logs().closable_from(&log(1, 3, 1)), None, "this incarnation is the newest");
    group.apply(&fence(1, 5));
    assert_eq!(group.last_events(), [OrderEvent::IncarnationsEnded { node: NodeId(1), counter: u32::MAX }]);
    assert_eq!(group.state.logs().closable_from(&log(1, 3, 1)), Some(group.index));
    assert_eq!(group.apply(&Entry::CloseLogs { logs: vec![(1, Sequence(3))] }), ApplyResult::Changed(1));
    assert_eq!(group.apply(&fence(1, 5)), ApplyResult::Changed(0), "again");
    assert_eq!(group.last_events(), []);
    assert_eq!(group.apply(&fence(1, 4)), ApplyResult::Changed(0), "a late one");
    assert_eq!(group.state.fence_version(), 5);
    group.apply(&fence(2, 3));
    assert_eq!((group.state.fence_version(), group.state.fences().len()), (5, 2), "it never goes back");
    assert_eq!(GroupState::restore(LAYOUT, &group.state.snapshot()), Ok(group.state));
}
