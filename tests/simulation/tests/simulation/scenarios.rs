//! Runs each scenario with the correct build. `make sim` runs the randomized one with many more seeds.

use std::sync::Arc;

use trunkline_simulation::Simulation;
use trunkline_simulation::plan::Profile;
use trunkline_simulation::run::explore;
use trunkline_simulation::scenarios::overload::Bottleneck::{Cpu, Disk, Wan};
use trunkline_simulation::scenarios::overload::Script;
use trunkline_simulation::scenarios::stranded_writes::Stranded;
use trunkline_simulation::scenarios::{Scenario, early_commits, failed_writes, resending, transactions};
use trunkline_simulation::services::NoHooks;

fn check(seeds: u64, scenario: Scenario) {
    Simulation::check(seeds, |world| async move {
        assert_eq!(scenario.run(world, Arc::new(NoHooks)).await, Vec::<String>::new(), "{scenario:?}");
    });
}

#[test]
fn guarantees_hold_under_random_faults() {
    Simulation::check(4, |world| async {
        let results = explore(world, Profile::Mixed, Arc::new(NoHooks)).await;
        assert_eq!(results.failures, Vec::<String>::new());
        assert!(results.acked > 0 && !results.faults.is_empty() && !results.features.is_empty());
    });
}

#[test]
fn scrubbing_repairs_unread_records() {
    check(2, Scenario::BitRot);
}

#[test]
fn buffered_keys_stay_in_order_and_unread_messages_keep_their_attempts() {
    check(1, Scenario::BufferingClients);
}

#[test]
fn waiting_readers_learn_only_of_their_own_cut() {
    check(3, Scenario::CutOff);
}

#[test]
fn crashed_workers_and_lost_responses_acknowledge_nothing() {
    check(2, Scenario::ImplicitAcks);
}

#[test]
fn replaced_dispatcher_repeats_no_confirmed_ack() {
    check(3, Scenario::ConfirmedAcks);
}

#[test]
fn followers_delete_their_part_of_a_lost_payload() {
    check(3, Scenario::LostPayload);
}

#[test]
fn commit_in_a_paused_gateway_does_not_undo_a_later_one() {
    check(2, Scenario::PausedGateway);
}

#[test]
fn partition_has_one_owner_through_cuts() {
    check(20, Scenario::ConsumerProtocol);
}

#[test]
fn share_group_loses_no_record_through_cuts() {
    check(20, Scenario::ShareGroup);
}

#[test]
fn revocation_reaches_every_server_and_survives_pruning() {
    check(2, Scenario::RevokedCredentials);
}

#[test]
fn dead_letters_move_only_while_their_owner_has_both_permissions() {
    check(1, Scenario::RevokedOwner);
}

#[test]
fn slow_clients_cannot_starve_others() {
    check(8, Scenario::SlowClients);
}

#[test]
fn one_of_three_datacenters_is_recovered_without_reusing_an_id() {
    check(4, Scenario::Recovery { datacenters: 3 });
}

#[test]
fn one_datacenter_is_recovered_with_its_archived_messages() {
    check(4, Scenario::RecoveryWithArchive);
}

#[test]
fn archived_messages_survive_the_faults_of_locations_and_leave_no_garbage() {
    check(4, Scenario::Archive);
}

#[test]
fn one_of_two_datacenters_is_recovered() {
    check(2, Scenario::Recovery { datacenters: 2 });
}

#[test]
fn old_binaries_run_only_until_an_upgrade_is_finalized() {
    check(12, Scenario::Upgrade);
}

#[test]
fn webhook_survives_failures_and_stops_at_a_revocation() {
    check(10, Scenario::Webhooks);
}

#[test]
fn wrong_clocks_of_one_datacenter_make_nothing_early() {
    check(3, Scenario::WrongClocks);
}

#[test]
fn stranded_write_replaces_neither_a_value_nor_a_tombstone() {
    check(3, Scenario::StrandedWrites(Stranded::InStore));
}

#[test]
fn write_in_transit_replaces_neither_a_value_nor_a_tombstone() {
    check(3, Scenario::StrandedWrites(Stranded::InTransit));
}

#[test]
fn third_replica_keeps_the_order_of_pushes() {
    check(3, Scenario::ThirdReplica);
}

#[test]
fn failed_write_never_follows_a_later_one() {
    for fault in failed_writes::Fault::ALL {
        check(3, Scenario::FailedWrites(fault));
    }
}

#[test]
fn client_keeps_its_messages_and_their_order_through_an_outage() {
    for outage in resending::Outage::ALL {
        check(3, Scenario::Resending(outage));
    }
}

#[test]
fn followers_commit_early_only_where_it_is_safe() {
    for script in early_commits::Script::ALL {
        check(10, Scenario::EarlyCommits(script));
    }
}

#[test]
fn excess_is_shed_if_the_cpu_is_short() {
    check(2, Scenario::Overload(Script::Excess(Cpu, 10)));
}

#[test]
fn stranded_record_joins_no_transaction() {
    check(6, Scenario::Transactions(transactions::Script::StrandedRecord));
}

#[test]
fn compaction_keeps_the_values_of_committed_transactions() {
    check(6, Scenario::Transactions(transactions::Script::Compaction));
}

#[test]
fn trim_inside_a_transaction_uncovers_no_record() {
    check(6, Scenario::Transactions(transactions::Script::Trims));
}

#[test]
fn restore_has_whole_transactions_and_no_aborted_backlog() {
    check(2, Scenario::Transactions(transactions::Script::Backups));
}

mod slow {
    use super::*;

    #[test]
    fn ttl_does_not_run_while_a_transaction_is_open() {
        check(3, Scenario::Transactions(transactions::Script::Ttl));
    }

    #[test]
    fn request_in_a_paused_gateway_leaves_the_next_transaction_alone() {
        check(6, Scenario::Transactions(transactions::Script::PausedGateway));
    }

    #[test]
    fn late_requests_between_nodes_change_no_transaction() {
        check(6, Scenario::Transactions(transactions::Script::LateRequests));
    }

    #[test]
    fn fenced_producer_cannot_continue_its_transaction() {
        check(6, Scenario::Transactions(transactions::Script::Fencing));
    }

    #[test]
    fn transaction_stays_open_through_index_copies_and_restarts() {
        check(6, Scenario::Transactions(transactions::Script::Resizing));
    }

    #[test]
    fn backlog_of_a_cut_rejects_no_push() {
        check(2, Scenario::Overload(Script::Cut(Cpu, 4)));
    }

    #[test]
    fn duplicates_stay_within_commit_window() {
        check(2, Scenario::ReplacedDispatcher);
    }

    #[test]
    fn excess_is_shed_at_any_bottleneck() {
        for (bottleneck, factor) in [(Cpu, 3), (Disk, 3), (Disk, 10), (Wan, 3), (Wan, 10)] {
            check(2, Scenario::Overload(Script::Excess(bottleneck, factor)));
        }
    }

    #[test]
    fn excess_is_shed_at_150_ms() {
        for (bottleneck, factor) in [(Cpu, 10), (Wan, 3)] {
            check(2, Scenario::Overload(Script::DistantExcess(bottleneck, factor)));
        }
    }

    #[test]
    fn returning_datacenter_rejects_no_push() {
        for bottleneck in [Cpu, Disk, Wan] {
            check(2, Scenario::Overload(Script::Cut(bottleneck, 4)));
            check(2, Scenario::Overload(Script::Cut(bottleneck, 15)));
            check(2, Scenario::Overload(Script::Outage(bottleneck)));
        }
    }

    #[test]
    fn slow_store_fails_no_push() {
        check(2, Scenario::Overload(Script::SlowStore));
    }

    #[test]
    fn backlog_is_read_from_the_local_stores() {
        check(2, Scenario::Overload(Script::Backlog));
    }
}
