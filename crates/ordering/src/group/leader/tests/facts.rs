//! Tests of dropping events from the history once stores have them.

use super::*;

#[test]
fn facts_are_trimmed_once_stores_of_two_datacenters_have_them() {
    let mut group = Group::new();
    let trims = |entries: Vec<Entry>| -> Vec<u64> {
        let trim = |entry| match entry {
            Entry::Assign(assignment) => assignment.facts_trim,
            other => panic!("{other:?}"),
        };
        entries.into_iter().map(trim).collect()
    };
    for _ in 0..FACT_RUNS_KEPT {
        group.index += 1;
        let entry = Entry::EndBoots { node: NodeId(9), counter: u32::try_from(group.index).unwrap() };
        group.state.apply(group.index, &entry);
    }
    let last = group.index;
    group.held(1, last, &[]);
    group.held(2, last, &[]);
    assert_eq!(group.duties(), [], "one datacenter");
    group.held(3, 5, &[]);
    assert_eq!(trims(group.duties()), [1], "the reserve for lagging stores is kept");
    assert_eq!(group.duties(), []);
    group.held(3, last, &[]);
    group.held(4, last - 1, &[]);
    assert_eq!(trims(group.duties()), [last - 1], "every replica");
    assert_eq!(group.state.history().runs(), 1);
}

#[test]
fn a_trim_whose_proposal_was_lost_is_proposed_again() {
    let mut group = Group::new();
    group.index += 1;
    group.state.apply(group.index, &Entry::EndBoots { node: NodeId(9), counter: 1 });
    (1..=4).for_each(|store| group.held(store, 1, &[]));
    let lost = group.leader.duties(&group.state, 1, || None);
    assert_eq!(lost.len(), 1, "{lost:?}");
    assert_eq!(group.duties(), [], "the trim is in flight");
    group.leader.completed(&group.state, lost[0].id, false);
    assert_eq!(group.duties(), [lost[0].entry.clone()]);
}
