//! Runs the scripted cases of resizing with one seed each. `make sim RESIZE=1` resizes under random faults.

use std::sync::Arc;

use trunkline_simulation::Simulation;
use trunkline_simulation::faults::Case;
use trunkline_simulation::plan::Profile;
use trunkline_simulation::run::explore;
use trunkline_simulation::services::NoHooks;

/// Asserts that `case` completes `changes` changes without a violation.
fn check(case: Case, changes: u64) {
    Simulation::check(1, |world| async move {
        let results = explore(world, Profile::Case(case), Arc::new(NoHooks)).await;
        assert_eq!(results.failures, Vec::<String>::new());
        assert_eq!(results.changes.values().sum::<u64>(), changes, "{:?}", results.changes);
    });
}

#[test]
fn isolated_datacenter_accepts_pushes_across_the_switch() {
    check(Case::CutOffAtSwitch, 1);
}

mod slow {
    use super::*;

    #[test]
    fn stores_regain_dropped_buckets() {
        check(Case::RegainBuckets, 4);
    }

    #[test]
    fn vote_can_be_cancelled_without_the_new_datacenter() {
        check(Case::CancelInVote, 1);
    }

    #[test]
    fn one_process_grows_to_three_datacenters() {
        check(Case::GrowFromOneProcess, 4);
    }

    #[test]
    fn datacenters_are_removed_lost_and_alive() {
        check(Case::RemoveDatacenters, 4);
    }

    #[test]
    fn nodes_can_be_replaced_in_verify() {
        check(Case::ReplaceInVerify, 1);
    }

    #[test]
    fn records_only_on_leavers_survive() {
        check(Case::RecordsOnlyOnLeavers, 1);
    }

    #[test]
    fn learner_does_not_count_for_local() {
        check(Case::LearnerIsOnlyFollower, 1);
    }

    #[test]
    fn voters_grow_and_shrink() {
        check(Case::VotersGrowAndShrink, 2);
    }

    #[test]
    fn push_server_with_an_old_map_finds_the_replicas() {
        check(Case::PushServerMissesSwitch, 1);
    }
}
