//! Tests of the deletion of idle subscriptions.

use super::administration::{seek, update};
use super::*;
use crate::position::idle::{GRACE_MS, IdleTimers};

const LIMIT_MS: u64 = 100_000;
/// The limit, the renewal interval and the grace period.
const DUE_MS: u64 = LIMIT_MS + 10_000 + GRACE_MS;

fn limited() -> Options {
    let delete_after_idle = std::time::Duration::from_millis(LIMIT_MS).try_into().ok();
    stored(SubscriptionOptions { delete_after_idle, ..Default::default() })
}

/// Returns a group with one subscription that has a limit, and timers that have started at time 0.
fn idle() -> (Positions, IdleTimers) {
    let (mut positions, mut timers) = (dispatched(), IdleTimers::default());
    positions.apply(11, update(9, options(LATEST), limited()));
    positions.apply(12, create("forever", LATEST, 1));
    assert_eq!(timers.check(0, &positions), []);
    (positions, timers)
}

#[test]
fn idle_subscription_is_deleted() {
    let (before, mut timers) = idle();
    let mut positions = Positions::default();
    positions.restore(&before.snapshot()).unwrap();
    assert_eq!(timers.check(DUE_MS - 1, &positions), []);
    let [due] = &timers.check(DUE_MS, &positions)[..] else { panic!("one deletion is due") };
    let deleted = positions.apply(13, Entry::DeleteIdle(due.clone()));
    assert_eq!(deleted, ApplyResult::Deleted { previous_dispatcher: Some(node(1)) });
    assert_eq!((positions.len(), positions.with_idle_limit.len()), (1, 0));
}

#[test]
fn any_use_prevents_a_proposed_deletion() {
    let Entry::Create(again) = create("c", LATEST, 5) else { unreachable!() };
    for entry in [
        Entry::Create(Create { options: limited(), ..again }),
        acquire(1, 2),
        commit(9, 0, 1, &[]),
        seek(9, 0, 77, 3),
        update(9, limited(), limited()),
        update(9, limited(), options(LATEST)),
    ] {
        let (mut positions, mut timers) = idle();
        let due = timers.check(DUE_MS, &positions).remove(0);
        positions.apply(13, entry.clone());
        assert!(matches!(positions.apply(14, Entry::DeleteIdle(due)), ApplyResult::Conflict(_)), "{entry:?}");
        assert_eq!(timers.check(DUE_MS + 1, &positions), [], "{entry:?}");
        assert_eq!(timers.check(2 * DUE_MS, &positions), [], "{entry:?}");
    }
}

#[test]
fn deletion_spares_a_recreated_subscription() {
    let (mut positions, mut timers) = idle();
    let due = timers.check(DUE_MS, &positions).remove(0);
    positions.apply(13, administration::delete(9));
    positions.apply(14, create("c", LATEST, 5));
    assert_eq!(found(&positions).activity, due.activity_seen);
    assert_eq!(positions.apply(15, Entry::DeleteIdle(due)), ApplyResult::NotFound);
}
