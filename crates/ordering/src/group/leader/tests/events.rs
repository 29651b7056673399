//! Tests of dropping events from the history once stores have them.

use super::*;

#[test]
fn event_trim_requires_two_datacenters() {
    const RUNS_KEPT: usize = 100;
    let mut group = Group::new();
    group.leader = group.leader.with_event_runs_kept(RUNS_KEPT);
    let trims = |entries: Vec<Entry>| -> Vec<u64> {
        let trim = |entry| match entry {
            Entry::Assign(assignment) => assignment.drop_events_through,
            other => panic!("{other:?}"),
        };
        entries.into_iter().map(trim).collect()
    };
    for _ in 0..RUNS_KEPT {
        group.index += 1;
        let entry = Entry::EndIncarnations { node: NodeId(9), counter: u32::try_from(group.index).unwrap() };
        group.state.apply(group.index, &entry);
    }
    let last = group.index;
    group.progress(1, last, &[]);
    group.progress(2, last, &[]);
    assert_eq!(group.periodic_tasks(), [], "one datacenter");
    group.progress(3, 5, &[]);
    assert_eq!(trims(group.periodic_tasks()), [1], "the reserve for lagging stores is kept");
    assert_eq!(group.periodic_tasks(), []);
    group.progress(3, last, &[]);
    group.progress(4, last - 1, &[]);
    assert_eq!(trims(group.periodic_tasks()), [last - 1], "every replica");
    assert_eq!(group.state.history().size_in_runs(), 1);
}

#[test]
fn lost_event_trim_is_retried() {
    let mut group = Group::new();
    group.index += 1;
    group.state.apply(group.index, &Entry::EndIncarnations { node: NodeId(9), counter: 1 });
    (1..=4).for_each(|store| group.progress(store, 1, &[]));
    let lost = group.leader.periodic_tasks(&group.state, 1, None);
    assert_eq!(lost.len(), 1, "{lost:?}");
    assert_eq!(group.periodic_tasks(), [], "the trim is in flight");
    group.leader.completed(&group.state, lost[0].id, false);
    assert_eq!(group.periodic_tasks(), [lost[0].entry.clone()]);
}
