//! Tests of the snapshot format.

use trunkline_types::stored::FORMAT;

use super::*;

const LAYOUT: GroupLayout = GroupLayout { group: 0, groups: 1, buckets: 4 };

#[test]
fn golden_bytes() {
    let mut state = GroupState::new(LAYOUT);
    let retention =
        Retention { age_ms: 7, bytes: 6, until_acknowledged_ms: 0, is_size_strict: true, compaction: None };
    state.apply(3, &Entry::CreateTopic { name: "a".to_owned(), options: vec![vec![8]], retention });
    state.apply(4, &Entry::EndIncarnations { node: NodeId(9), counter: 2 });
    state
        .apply(5, &Entry::Cutover(Cutover { map_version: 6, retired: vec![NodeId(7)], drained: Vec::new() }));
    let bucket = u8::try_from(hash64(b"a") % 4).unwrap();
    let expected: Vec<u8> = [
        vec![12, 0, 1, 4, 5, 0, 0, 0, 1, 1],
        vec![0x80 | bucket, 0x80, 4, 1, b'a', 1, 8, 1, 7, 6, 0, 1, 0, 3, 1, 0, 0, 0, 1, 0, 0, 0],
        vec![0, 0, 0, 2, 7, 0xff, 0xff, 0xff, 0xff, 15, 5, 9, 2, 4, 0, 3],
        vec![3, 0, 1, 0, 0x80 | bucket, 0x80, 4, 1, b'a', 1, 8, 7, 6, 0, 1, 0, 4, 0, 1, 4, 9, 2],
        vec![5, 0, 2, 4, 7, 0xff, 0xff, 0xff, 0xff, 15, 10, 6, 0, 0, 0, 6, 5, 0],
    ]
    .concat();
    assert_eq!(ORDERING.snapshot.to_version_1(&state.snapshot()).as_ref(), Ok(&expected));
    assert_eq!(GroupState::restore(LAYOUT, &ORDERING.snapshot.to_current(&expected).unwrap()), Ok(state));
}

#[test]
fn preferred_datacenter_survives_a_snapshot() {
    let mut state = GroupState::new(LAYOUT);
    for (index, datacenter, changes) in [(1, Some("a"), 1), (2, Some("a"), 0), (3, None, 1)] {
        let datacenter = datacenter.map(DatacenterName::from);
        let entry = Entry::PreferLeader { datacenter: datacenter.clone() };
        assert_eq!(state.apply(index, &entry), ApplyResult::Changed(changes));
        let restored = GroupState::restore(LAYOUT, &state.snapshot()).unwrap();
        assert_eq!(restored.preferred_datacenter(), datacenter.as_ref());
    }
}

#[test]
fn restore_rejects_foreign_snapshots() {
    let mut snapshot = GroupState::new(LAYOUT).snapshot();
    let other = GroupLayout { groups: 2, ..LAYOUT };
    assert_eq!(GroupState::restore(other, &snapshot), Err(InvalidSnapshot::OtherGroup(LAYOUT, other)));
    snapshot[0] = FORMAT + 1;
    assert_eq!(GroupState::restore(LAYOUT, &snapshot), Err(DecodeError::Format(FORMAT + 1).into()));
    assert!(matches!(GroupState::restore(LAYOUT, &[FORMAT, 7]), Err(InvalidSnapshot::Decode(_))));
}

#[test]
fn index_that_would_overflow_is_refused() {
    let mut state = GroupState::new(LAYOUT);
    state.apply(u64::MAX, &Entry::EndIncarnations { node: NodeId(9), counter: 2 });
    let restored = GroupState::restore(LAYOUT, &state.snapshot());
    assert_eq!(restored, Err(DecodeError::malformed("history.index is out of range").into()));
}
