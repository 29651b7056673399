//! Tests of changing a bucket's replicas, while reports and proposals from before the change still exist.

use super::*;

fn replicas(stores: [u64; 4]) -> Replicas {
    let replica = |store| Replica { store: NodeId(store), datacenter: usize::from(store > 2) };
    Replicas::new(2, BTreeMap::from([(BUCKET, stores.map(replica).to_vec())]))
}

fn cutover() -> Cutover {
    Cutover { map_version: 2, retired: vec![NodeId(3)], drained: Vec::new() }
}

/// Returns the replicas of map version 2, in which store 5 has replaced store 3.
fn without_three() -> Replicas {
    replicas([1, 2, 5, 4]).with_cutover(cutover())
}

impl Group {
    /// Commits the cutover that is due, if any, and returns it.
    fn cutover(&mut self) -> Option<Entry> {
        let proposal = self.leader.propose_cutover(&self.state)?;
        self.commit(&proposal);
        Some(proposal.entry)
    }
}

/// Returns a group in which stores 1 and 3, in different datacenters, have reported the same three records.
fn reported() -> Group {
    let mut group = Group::new();
    group.first_reports(&[log_report(log(1, 1, 1), 1, 4, &[(1, 3)])]);
    group
}

#[test]
fn replaced_store_reports_are_ignored() {
    let mut group = reported();
    group.leader.set_replicas(without_three());
    assert_eq!(group.assign(), None);
    let again = Report { session: 2, first: true, logs: vec![log_report(log(1, 1, 1), 1, 4, &[(1, 3)])] };
    assert_eq!(group.leader.report(&group.state, source(3), again), ReportOutcome::Ignored);
    assert_eq!(group.leader.check_digest(&group.state, source(3), 2, 0), ReportOutcome::Ignored);
    assert_eq!(group.leader.progress(source(3), StoreProgress::default()), ReportOutcome::Ignored);
    group.first_report(4, 1, vec![log_report(log(1, 1, 1), 1, 3, &[(1, 2)])]);
    assert_eq!(parts(&group.assign()), [(1, 2)], "only the sibling's records count");
}

#[test]
fn cutover_rejects_in_flight_proposal() {
    let mut group = reported();
    let in_flight = group.assign().expect("two datacenters have reported");
    group.leader.set_replicas(without_three());
    assert_eq!(group.cutover(), Some(Entry::Cutover(cutover())));
    group.commit(&in_flight);
    assert_eq!(group.ordered(log(1, 1, 1)), 1, "it was applied after the cutover");
    group.first_report(4, 1, vec![log_report(log(1, 1, 1), 1, 3, &[(1, 2)])]);
    let again = group.leader.assign(&group.state, 2, None);
    assert_eq!(parts(&again), [(1, 2)]);
    group.commit(&again.expect("checked above"));
    assert_eq!(group.ordered(log(1, 1, 1)), 3);
}

#[test]
fn new_map_retries_rejected_assignment() {
    let mut group = reported();
    group.first_report(4, 1, vec![log_report(log(1, 1, 1), 1, 4, &[(1, 3)])]);
    group.apply(&Entry::Cutover(cutover()));
    // This leader does not know that map yet.
    group.assign_all();
    assert_eq!((group.ordered(log(1, 1, 1)), group.assign()), (1, None), "it waits");
    group.leader.set_replicas(without_three());
    let proposal = group.leader.assign(&group.state, 2, None).expect("the new map allows a retry");
    group.commit(&proposal);
    assert_eq!(group.ordered(log(1, 1, 1)), 4);
}

#[test]
fn cutover_is_retried_until_committed() {
    let mut group = reported();
    group.leader.set_replicas(without_three());
    let lost = group.leader.propose_cutover(&group.state).expect("the map requires a cutover");
    assert_eq!(group.cutover(), None, "the cutover is in flight");
    group.leader.completed(&group.state, lost.id, false);
    assert_eq!(group.cutover(), Some(Entry::Cutover(cutover())));
    assert_eq!(group.cutover(), None);
    assert_eq!(Leader::new(without_three()).propose_cutover(&group.state), None);
    group.leader.set_replicas(without_three().with_cutover(Cutover { map_version: 3, ..cutover() }));
    let next = Cutover { map_version: 3, ..Cutover::default() };
    assert_eq!(group.cutover(), Some(Entry::Cutover(next)), "a store is retired only once");
}

#[test]
fn learner_counts_from_the_switch() {
    let others = |store| BTreeMap::from([(BUCKET, vec![NodeId(store)])]);
    let mut group = Group::new();
    group.leader.set_replicas(replicas(STORES).with_other_holders(others(5)));
    let report = |group: &mut Group, store, durable_end: u64| {
        let logs = vec![log_report(log(1, 1, 1), 1, durable_end, &[(1, durable_end - 1)])];
        assert_eq!(group.first_report(store, 1, logs), ReportOutcome::Accepted);
    };
    report(&mut group, 1, 9);
    report(&mut group, 5, 4);
    assert_eq!(group.assign(), None, "a learner's copy does not count");
    group.leader.set_replicas(replicas([1, 2, 5, 4]).with_other_holders(others(3)));
    report(&mut group, 3, 9);
    assert_eq!(parts(&group.assign()), [(1, 3)], "the earlier report counts now, but a leaver's does not");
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
    group.cutover();
    let cutover = group.index;
    let report_end =
        |group: &mut Group, store, durable_end| group.progress(store, cutover, &[(own, durable_end)]);
    let closes = |group: &mut Group| {
        let proposals = group.leader.periodic_tasks(&group.state, 2, None);
        proposals.iter().for_each(|proposal| group.commit(proposal));
        proposals.iter().any(|proposal| matches!(proposal.entry, Entry::CloseLogs { .. }))
    };
    for store in [1, 2, 4] {
        report_end(&mut group, store, 3);
    }
    assert!(!closes(&mut group), "the replacement has not reported");
    report_end(&mut group, 5, 2);
    assert!(!closes(&mut group), "the replacement lacks a record");
    report_end(&mut group, 5, 3);
    assert!(closes(&mut group));
    assert!(group.state.logs().is_closed(&own));
}
