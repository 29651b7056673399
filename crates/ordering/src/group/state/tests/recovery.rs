//! Tests of the IDs that a recovery skips (I3).

use trunkline_types::recovery::{RecoveryNumber, SKIPPED_IDS};

use super::*;

fn recover(group: &mut Group, number: u32) {
    group.apply(&Entry::Recover {
        number: RecoveryNumber(number),
        lost_stores: Vec::new(),
        has_archive: false,
    });
    assert_eq!(GroupState::restore(LAYOUT, &group.state.snapshot()).as_ref(), Ok(&group.state));
}

#[test]
fn each_recovery_skips_ids_once() {
    let mut group = Group::new();
    group.assign(part_by_id(log(1, 1, 1), 1, &[(1, 3)]));
    recover(&mut group, 1);
    recover(&mut group, 1);
    assert_eq!(group.next_id(1), 4 + SKIPPED_IDS);
    // The second recovery has reached only datacenters that are now lost.
    recover(&mut group, 3);
    assert_eq!(group.next_id(1), 4 + 3 * SKIPPED_IDS);
    assert_eq!(group.assign(part_by_id(log(1, 1, 1), 4, &[(1, 1)])), 1);
    assert_eq!(group.next_id(1), 5 + 3 * SKIPPED_IDS);
}
