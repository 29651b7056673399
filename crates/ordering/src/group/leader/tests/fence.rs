//! Tests of fencing a store whose disk is lost, while its reports and the proposals based on them still
//! exist.

use super::*;

/// Returns the replicas of [`Group::new`], with store 3 being replaced since map version 2.
fn without_three() -> Replicas {
    let replica = |store| Replica { store: NodeId(store), datacenter: usize::from(store > 2) };
    let replicas = Replicas::new(2, BTreeMap::from([(BUCKET, STORES.map(replica).to_vec())]));
    replicas.without_stores([(NodeId(3), 2)])
}

/// Returns the replicas after store 5 has replaced store 3.
fn with_five() -> Replicas {
    let replica = |store| Replica { store: NodeId(store), datacenter: usize::from(store > 2) };
    let replicas = Replicas::new(2, BTreeMap::from([(BUCKET, [1, 2, 5, 4].map(replica).to_vec())]));
    replicas.without_stores([(NodeId(3), 2)])
}

/// Returns a group in which stores 1 and 3, in different datacenters, have reported the same three records.
fn reported() -> Group {
    let mut group = Group::new();
    for store in [1, 3] {
        group.first_report(store, 1, vec![log_report(log(1, 1, 1), 1, 4, &[(1, 3)])]);
    }
    group
}

#[test]
fn replaced_store_reports_are_ignored() {
    let mut group = reported();
    group.leader.set_replicas(without_three());
    assert_eq!(group.assign(), None);
    let again = Report { session: 2, first: true, logs: vec![log_report(log(1, 1, 1), 1, 4, &[(1, 3)])] };
    assert_eq!(group.leader.report(&group.state, source(3), again), ReportOutcome::Ignored);
    assert_eq!(group.leader.digest(&group.state, source(3), 2, 0), ReportOutcome::Ignored);
    assert_eq!(group.leader.progress(source(3), StoreProgress::default()), ReportOutcome::Ignored);
    group.first_report(4, 1, vec![log_report(log(1, 1, 1), 1, 3, &[(1, 2)])]);
    assert_eq!(parts(&group.assign()), [(1, 2)], "only the sibling's records count");
}

#[test]
fn fence_rejects_in_flight_proposal() {
    let mut group = reported();
    let in_flight = group.assign().expect("two datacenters have reported");
    group.leader.set_replicas(without_three());
    let fences = group.periodic_tasks();
    assert_eq!(fences, [Entry::Fence { store: NodeId(3), map_version: 2 }]);
    group.commit(&in_flight);
    assert_eq!(group.ordered(log(1, 1, 1)), 1, "it was applied after the fence");
    group.first_report(4, 1, vec![log_report(log(1, 1, 1), 1, 3, &[(1, 2)])]);
    let again = group.leader.assign(&group.state, 2, || None);
    assert_eq!(parts(&again), [(1, 2)]);
    group.commit(&again.expect("checked above"));
    assert_eq!(group.ordered(log(1, 1, 1)), 3);
}

#[test]
fn new_map_retries_rejected_assignment() {
    let mut group = reported();
    group.first_report(4, 1, vec![log_report(log(1, 1, 1), 1, 4, &[(1, 3)])]);
    group.apply(&Entry::Fence { store: NodeId(3), map_version: 2 });
    // This leader does not know that map yet.
    group.assign_all();
    assert_eq!((group.ordered(log(1, 1, 1)), group.assign()), (1, None), "it waits");
    group.leader.set_replicas(without_three());
    let proposal = group.leader.assign(&group.state, 2, || None).expect("the new map allows a retry");
    group.commit(&proposal);
    assert_eq!(group.ordered(log(1, 1, 1)), 4);
}

#[test]
fn fence_is_retried_until_committed() {
    let mut group = reported();
    group.leader.set_replicas(without_three());
    let lost = group.leader.periodic_tasks(&group.state, 2, || None);
    assert_eq!(lost.len(), 1);
    assert_eq!(group.leader.periodic_tasks(&group.state, 2, || None), [], "the fence is in flight");
    group.leader.completed(&group.state, lost[0].id, false);
    assert_eq!(group.periodic_tasks(), [Entry::Fence { store: NodeId(3), map_version: 2 }]);
    assert_eq!(group.periodic_tasks(), []);
    let mut next = Leader::new(without_three());
    assert_eq!(next.periodic_tasks(&group.state, 2, || None), []);
}

#[test]
fn closing_waits_for_replacement_store() {
    let mut group = Group::new();
    let own = log(3, 1, 1);
    for store in [3, 4, 1] {
        group.first_report(store, 1, vec![log_report(own, 1, 3, &[(1, 2)])]);
    }
    group.assign_all();
    group.leader.set_replicas(without_three());
    group.periodic_tasks();
    let fenced = group.index;
    let report_end =
        |group: &mut Group, store, durable_end| group.progress(store, fenced, &[(own, durable_end)]);
    let closes = |group: &mut Group| {
        group.periodic_tasks().into_iter().any(|entry| matches!(entry, Entry::CloseLogs { .. }))
    };
    for store in [1, 2, 4] {
        report_end(&mut group, store, 3);
    }
    assert!(!closes(&mut group), "the replacement has not joined");
    group.leader.set_replicas(with_five());
    assert!(!closes(&mut group), "the replacement has not reported");
    report_end(&mut group, 5, 2);
    assert!(!closes(&mut group), "the replacement lacks a record");
    report_end(&mut group, 5, 3);
    assert!(closes(&mut group));
    assert!(group.state.logs().is_closed(&own));
}
